"""The start of a run at real sites: it begins only when all sites are ready at the same time.

1. Sites publish their entries until all of them are present. Each then compiles its step.
2. A site that has compiled and is connected to all of its neighbours publishes a random token. It
   withdraws or replaces the token whenever one of its connections changes.
3. A site that sees a token of every site confirms these tokens.
4. A site that sees the same confirmation from every site fixes the roster, which begins the run.

A site that has left cannot confirm a token that was drawn later, and its neighbours withdraw theirs.
Until the last step, any site may therefore leave and return, even with other data.
"""

import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from ccl_jax.sites._transport import comparison, diagnosis, failures, frames
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.roster import Status
from ccl_jax.sites.driver.neighbors import Neighbors

_POLL_SECONDS = 0.05

# A site that returns must first prepare the previous run again, before it connects.
_RETURN_SECONDS = 10.0

Entries = Sequence[Mapping[str, Any]]


def facts_checksum(entries: Entries) -> str:
    """Returns a checksum of the facts on which the compiled step and its timing depend."""
    return frames.checksum([(entry["facts"], entry.get("balances")) for entry in entries])


class Start:
    """One site's part in the start of a run.

    Args:
      node: The open node of this site.
      neighbors: Its exchange, which detects failures.
      entry: Its entry for the roster.
      note: Shows a line to the user.
      join: Is called with the entries of a roster before this site confirms it.
      absent: The sites that have left the previous run. The wait for them ends with the patience.
    """

    def __init__(
        self,
        node: Node,
        neighbors: Neighbors,
        entry: dict[str, Any],
        note: Callable[[str], None],
        join: Callable[[Entries], None] = lambda entries: None,
        absent: Collection[str] = (),
    ) -> None:
        self._join, self._absent = join, absent
        self._others_missing_at = time.monotonic()
        self._node, self._neighbors, self._note = node, neighbors, note
        self._process, self._roster = node.process, node.process.roster
        self._status = first_status(node, entry)
        self._connections: list[Any] = []

    def wait_for_entries(self) -> Entries:
        """Returns the entries of all sites once they are present, or those of a run that has begun."""
        self._status = self._status._replace(prepared_for="", values={}, token="", confirms="")
        self._neighbors.wait.begin()
        while not self._roster.agreed:
            present = self._publish()
            if len(present) == len(self._node.entries):
                return [status.entry for status in present.values()]
            self._wait(present)
        return self._roster.agreed

    def replace_entry(self, entry: dict[str, Any]) -> None:
        """Changes this site's entry, but not its facts, before `wait_until_ready`."""
        self._status = self._status._replace(entry=entry)

    def wait_until_ready(self, entries: Entries, values: dict[str, Any]) -> bool:
        """Waits until the run begins, and returns True; or False if the facts of a site have changed.

        Args:
          entries: The entries for which this site has compiled its step.
          values: The settings that it has derived from them, which must be equal at all sites.
        """
        prepared_for = facts_checksum(entries)
        self._status = self._status._replace(prepared_for=prepared_for, values=values)
        self._connections = []
        self._neighbors.wait.begin()
        while not self._roster.agreed:
            present = self._publish()
            if len(present) == len(self._node.entries):
                if facts_checksum([status.entry for status in present.values()]) != prepared_for:
                    return False
                if self._are_ready(present) and self._confirm(present):
                    break
            self._wait(present)
        return facts_checksum(self._roster.agreed) == prepared_for

    def _publish(self) -> dict[int, Status]:
        """Publishes this site's status, and returns those of the sites that are present, in order."""
        connections = self._process.connections()
        if connections != self._connections:
            self._connections = connections
            is_ready = self._status.prepared_for and len(connections) == len(self._process.links)
            self._status = self._status._replace(
                connected=[connection.peer_instance or "" for connection in connections],
                token=secrets.token_hex(8) if is_ready else "",
                confirms="",
            )
        if self._roster.publish(self._node.site, self._status):
            self._process.announce_roster()
        statuses = self._roster.statuses() | {self._node.site: self._status}
        by_instance = {status.instance: site for site, status in statuses.items()}
        present = [self._node.site]
        for site in present:  # A breadth-first search along the connections that are reported.
            found = {by_instance[x] for x in statuses[site].connected if x in by_instance}
            present.extend(found.difference(present))
        return {site: statuses[site] for site in sorted(present)}

    def _are_ready(self, statuses: Mapping[int, Status]) -> bool:
        own, names = self._status, [entry.name for entry in self._node.entries]
        are_ready = True
        for site, status in statuses.items():
            if not status.token or status.prepared_for != own.prepared_for:
                are_ready = False
            elif difference := comparison.describe_difference(
                self._process.name, own.values, names[site], status.values
            ):
                # As in the handshake, only the site that was started later exits.
                if (own.started_ms, own.instance) > (status.started_ms, status.instance):
                    raise ValueError(difference)
                self._process.warn(f"warning: {difference}")
                are_ready = False
        return are_ready

    def _confirm(self, statuses: Mapping[int, Status]) -> bool:
        """Confirms the tokens of all sites, and begins the run if all others have confirmed them."""
        proposal = frames.checksum([(status.entry, status.token) for status in statuses.values()])
        self._join([status.entry for status in statuses.values()])
        self._status = self._status._replace(confirms=proposal)
        latest = self._publish()
        if [status.confirms for status in latest.values()] != [proposal] * len(statuses):
            return False
        if self._roster.agree([status.entry for status in statuses.values()]):
            self._process.announce_roster()
        return True

    def _wait(self, present: Mapping[int, Status]) -> None:
        try:
            self._neighbors.check_before_start()
        except failures.Refusal:
            # This site may find the same problem in the roster. Otherwise, its first step raises this.
            if not self._roster.agreed:
                raise
        if not self._roster.agreed:  # A run that has begun may continue without a site.
            self._neighbors.check_for_failures()
            self._check_absent_sites(present)
        if self._neighbors.wait.is_time_for_note() and not self._roster.agreed:
            self._note(self._describe_wait(present))
        time.sleep(_POLL_SECONDS)

    def _check_absent_sites(self, present: Mapping[int, Status]) -> None:
        """Gives up on an absent neighbour once all other sites are there, and can be told so."""
        names = [x.name for site, x in enumerate(self._node.entries) if site not in present]
        if not all(name in self._absent for name in names):
            self._others_missing_at = time.monotonic()
        seconds = time.monotonic() - self._others_missing_at
        if seconds <= self._neighbors.patience_seconds + _RETURN_SECONDS:
            return
        for link in self._process.links.values():
            if link.name in names and link.name not in self._process.handover.peers:
                self._neighbors.leave(failures.of_absence(link.name))

    def _describe_wait(self, present: Mapping[int, Status]) -> str:
        names = dict(enumerate(entry.name for entry in self._node.entries))
        lost = [site for site, link in self._process.links.items() if link.connection is None]
        reasons = [diagnosis.explain(self._node, site) for site in lost]
        if missing := [name for site, name in names.items() if site not in present]:
            return " ".join([f"Waiting for {', '.join(missing)} to start.", *reasons])
        unready = ", ".join(names[site] for site, status in present.items() if not status.token)
        return " ".join(
            [f"Waiting for {unready or 'all sites'} to compile and reach all neighbours.", *reasons]
        )


def first_status(node: Node, entry: dict[str, Any]) -> Status:
    """Returns the status of a site that has just started."""
    return Status(entry, node.process.instance, time.time_ns() // 1_000_000, [], "", {}, "", "")
