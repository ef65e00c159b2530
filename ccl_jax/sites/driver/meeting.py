"""The meeting, by which sites start a call, recover from a failure, drop a site and readmit one.

1. A site abandons its work, and writes a new token and its offer on the board.
2. It proposes a view: the checksum of the tokens that it can reach, and of their sites' links.
3. When all these sites propose the same view, they are a group, and the view is their channel.

A site is in one group at a time, and two majorities share a site, so only one group can advance. Within
a group, no message is lost and nobody is absent. If a site waits for a neighbour that has left the
group, it raises `Broken` and comes to the next meeting. Code that uses a group handles no other failure.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import networkx as nx

from ccl_jax.sites._transport import failures, frames
from ccl_jax.sites._transport.board import Row, random_number
from ccl_jax.sites._transport.formats import Arrays, Format, Spec
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver import handover, key_agreement, waiting
from ccl_jax.sites.driver.call import POLL_SECONDS, Call, Finished
from ccl_jax.sites.driver.outcomes import Result
from ccl_jax.sites.driver.points import Offer
from ccl_jax.sites.driver.step.exchange import Exchange

# A site that returns must first prepare the previous run again, before it connects.
_RETURN_SECONDS = 10.0
# A site that leaves a group stops delivering its messages if none has moved for this long.
_STALLED_SECONDS, _SIGN_OF_LIFE_BYTES = 3.0, 1000


class Broken(Exception):
    """The group cannot continue, so its members meet again."""


class Group(Exchange):
    """The exchange of a real site, with the members of its last meeting.

    Attributes:
      call: The open call.
      view: The view of the group.
      may_drop: Whether the method could continue without a site.
      tolerates: Returns whether a message of this name may have values that are not finite.
    """

    def __init__(self, call: Call) -> None:
        super().__init__(call.graph, call.connection.site)
        self.call, self._board = call, call.board
        self.is_secure, self.is_private = call.connection.secure_sums, call.disclosure.is_private
        self.view, self.may_drop = 0, False
        self.tolerates: Callable[[str], bool] = lambda name: False
        self._instances: dict[int, int] = {}
        self._rows_at_meeting: dict[int, Row] = {}
        self._checked_run: str | None = None

    @property
    def rows(self) -> dict[int, Row]:
        """The current row of each member, by the number of its site."""
        rows = self._board.rows
        return {site: rows[instance] for site, instance in self._instances.items()}

    def complete(
        self,
        offer: Callable[[], Offer],
        work: Callable[[Mapping[int, Offer]], Result],
        specs: Sequence[Spec],
    ) -> tuple[Result, str | None]:
        """Meets and works until the call has a result.

        Args:
          offer: Returns this site's offer for the next meeting.
          work: Computes the result, given the offers of all members. It may raise `Broken`.
          specs: The shapes and dtypes of the result's arrays.

        Returns:
          The result, and the name of the neighbour that has sent it, if this site has missed the end.
        """
        while True:
            try:
                offers = self.meet(offer())
                with contextlib.suppress(Broken), self._delivering():
                    return work(offers), None
            except Finished as finished:
                if (result := handover.fetch(self.call, finished.neighbor, specs)) is not None:
                    return result, self.call.links[finished.neighbor].name

    def meet(self, offer: Offer) -> dict[int, Offer]:
        """Waits for a group that may continue, and returns the offers of its members."""
        call, board = self.call, self._board
        colluders = self.privacy.colluders if self.privacy and self.is_secure else None
        min_sites = call.connection.min_sites or len(self.graph)
        offer = offer._replace(min_sites=int(min_sites), colluders=int(colluders or 0))
        requests = dict.fromkeys(("save_at", "meet_at", "stop_at"), 0)
        board.publish(token=random_number(), offer=offer._asdict(), view=0, saved=[], **requests)
        self.masks, view, began = None, 0, time.monotonic()
        members, rows = nx.empty_graph([self.site]), dict[int, Row]()
        call.begin_wait()
        while True:
            call.poll()
            with board.changed:
                if view and all(board.rows[instance].view == view for instance in rows):
                    break
                call.review()
                members, rows = self._reachable_members()
                view = self._view_of(members, rows)
                board.publish(view=view)
                seen = board.rows
                if view and all(seen[instance].view == view for instance in rows):
                    break
            self._check_absent_sites(members, time.monotonic() - began)
            call.report_wait(self._describe_wait(members))
            board.wait(seen, POLL_SECONDS)
        self._enter(view, members, rows)
        return {row.site: Offer(**row.offer) for row in sorted(rows.values(), key=lambda x: x.site)}

    def entries(self) -> list[dict[str, Any]]:
        """Returns the roster that the members of a first meeting have agreed on."""
        return [row.entry for _, row in sorted(self._rows_at_meeting.items())]

    def agree_on_masks(self) -> None:
        """Draws new keys if sums are secure, so that no mask is ever used for two values."""
        if self.is_secure:
            self.masks = key_agreement.with_new_keys(self, self.call.connection)

    def could_grow(self) -> bool:
        """Whether a site or a link that the group lacks is available again."""
        if self.is_whole:
            return False
        return not self._reachable_members()[0].edges <= self.members.edges

    def note_progress(self) -> None:
        """Renews the patience for all members, after a step that none of them has completed before."""
        for neighbor in self.members[self.site]:
            if (link := self.call.links[neighbor]).connection is not None:
                link.outages.reset()

    def send(
        self, neighbor: int, name: str, format: Format, value: Any, protection: Protection
    ) -> None:
        self.call.links[neighbor].send(name, format, value, protection, self.call.consents)

    def receive(self, neighbor: int, name: str, format: Format) -> Any:
        call, link = self.call, self.call.links[neighbor]

        def wait() -> None:
            call.poll()
            # A neighbour delivers its messages before it leaves, so this order loses none of them.
            if self._is_lost(neighbor) and not link.has_unread:
                raise Broken
            call.report_wait(
                f"Waiting for {link.name} at step {link.step + 1}.{self._advice(link)}"
            )

        if isinstance(format, Arrays) and not format.allows_non_finite:
            format = dataclasses.replace(format, allows_non_finite=lambda: self.tolerates(name))
        call.begin_wait()
        try:
            return link.receive(name, format, wait)
        except frames.Refused as refused:
            # A request to stop can arrive too late if the method lets some sites run ahead.
            if not any(row.stop_at for row in self.rows.values()):
                failure = failures.of_invalid_message(link.name, str(refused))
                expelled = {str(self._instances[neighbor]): list(failure)}
                self._board.publish(expelled=self._board.own.expelled | expelled)
            raise Broken from None

    def _enter(self, view: int, members: nx.Graph, rows: Mapping[int, Row]) -> None:
        self.view, self._rows_at_meeting = view, {row.site: row for row in rows.values()}
        self._instances = {row.site: instance for instance, row in rows.items()}
        self._board.members = list(rows)
        self._board.publish(has_met=True)
        self.set_members(members)
        self.colluders = max(row.offer["colluders"] for row in rows.values()) or None
        for neighbor in members[self.site]:
            self.call.links[neighbor].open(view)

    @contextlib.contextmanager
    def _delivering(self) -> Iterator[None]:
        """Sends the remaining messages before this site leaves, so that the others reach its step."""
        try:
            yield
        except Exception:
            links = {neighbor: self.call.links[neighbor] for neighbor in self.members[self.site]}
            for neighbor, link in links.items():
                sent, moved_at = link.bytes_sent, time.monotonic()
                while link.has_unsent and link.connection and not self._has_left(neighbor):
                    if link.bytes_sent > sent + _SIGN_OF_LIFE_BYTES:
                        sent, moved_at = link.bytes_sent, time.monotonic()
                    if time.monotonic() - moved_at > _STALLED_SECONDS:
                        break
                    time.sleep(POLL_SECONDS / 10)
            raise

    def _has_left(self, site: int) -> bool:
        return self._board.rows[self._instances[site]].view != self.view

    def _is_lost(self, neighbor: int) -> bool:
        """Whether there is no point in waiting for a message of a member."""
        link = self.call.links[neighbor]
        if self._has_left(neighbor) or link.outages.instance != self._instances[neighbor]:
            return True
        if link.connection is not None:
            return False
        if self.call.connection.min_sites is not None and self._is_overdue(link):
            return True
        # The link may never return, so this site must notice what the other members do.
        links, own_mark = self.call.links, self._board.own.mark
        return (
            any(links[x].outages.instance != self._instances[x] for x in self.members[self.site])
            or any(map(self._has_left, self._instances))
            or any(own_mark in row.ended for row in self.rows.values())
        )

    def _candidates(self) -> dict[int, Row]:
        """Returns the peers. If they are enough for this site, it ignores any that insist on more."""
        peers = self.call.peers()
        if not self.call.roster or len(peers) < (self.call.connection.min_sites or len(self.graph)):
            return peers
        return {x: row for x, row in peers.items() if row.offer.get("min_sites", 0) <= len(peers)}

    def _is_overdue(self, link: Link) -> bool:
        return link.outages.exceed(self.call.connection.patience_seconds)

    def _reachable_members(self) -> tuple[nx.Graph, dict[int, Row]]:
        """Returns the connected sites that are ready to meet this one, and their rows by process."""
        run = self._board.own.run
        expelled = {x for row in self._board.rows.values() for x in row.expelled}
        rows = {
            k: x
            for k, x in self._candidates().items()
            if x.token and x.run == run and str(k) not in expelled
        }
        processes = nx.empty_graph(rows)
        processes.add_edges_from(
            (one, other)
            for one, row in rows.items()
            for other in row.links
            if other in rows
            and one in rows[other].links
            and self.graph.has_edge(row.site, rows[other].site)
        )
        rows = {x: rows[x] for x in nx.node_connected_component(processes, self._board.instance)}
        links = {frozenset((rows[a].site, rows[b].site)) for a, b in processes.subgraph(rows).edges}
        # The order of the nodes and edges decides the trees, so it must not depend on the processes.
        members = nx.empty_graph(sorted({row.site for row in rows.values()}))
        members.add_edges_from(edge for edge in self.graph.edges if frozenset(edge) in links)
        return members, rows

    def _view_of(self, members: nx.Graph, rows: Mapping[int, Row]) -> int:
        """Returns the view of these members, or 0 if they may not form a group yet."""
        is_whole = members.size() == self.graph.size()
        # A site that was started twice can be reached through two neighbours.
        if len(rows) > len(members) or not (is_whole or self._may_shrink(members, rows)):
            return 0
        if (run := self._board.own.run) != self._checked_run:
            # Only now is it clear whether this site rejoins a run, whose cost its ledger already has.
            if refusal := self.call.recording.refusal(self.call.disclosure, run or None):
                raise refusal
            self._checked_run = run
        tokens = sorted(row.token for row in rows.values())
        return int(frames.checksum([run, tokens, list(members.edges)]), 16)

    def _may_shrink(self, members: nx.Graph, rows: Mapping[int, Row]) -> bool:
        """Whether a run that has begun may continue without the other sites and links."""
        call = self.call
        if not call.roster or call.connection.min_sites is None:
            return False
        peers = self._candidates()
        for neighbor, link in call.links.items():
            # A connected neighbour may still be busy with an earlier call, or have other settings.
            is_elsewhere = link.connection is not None and link.outages.instance not in peers
            is_late = link.outages.seconds_since_first > call.connection.patience_seconds
            is_given_up = (
                self._is_overdue(link) or (is_elsewhere and is_late) or call.failure_of(link)
            )
            if not members.has_edge(self.site, neighbor) and not is_given_up:
                return False
        offers = [Offer(**row.offer) for row in rows.values()]
        counted = len(offers) if len(offers) == len(self.graph) else sum(x.counts for x in offers)
        return counted >= max(offer.min_sites for offer in offers)

    def _check_absent_sites(self, members: nx.Graph, waited_seconds: float) -> None:
        """Gives up on a site that has left the previous run, once all others are there to be told."""
        call = self.call
        missing = {name for site, name in enumerate(call.connection.names) if site not in members}
        is_late = waited_seconds > call.connection.patience_seconds + _RETURN_SECONDS
        if is_late and missing <= call.absent and not call.roster:
            for link in call.links.values():
                if link.name in missing and link.outages.instance is None:
                    call.leave(failures.of_absence(link.name))

    def _describe_wait(self, members: nx.Graph) -> str:
        call = self.call
        missing = [name for site, name in enumerate(call.connection.names) if site not in members]
        if not call.roster:
            return f"Waiting for {', '.join(missing) or 'all sites'} to start."
        text = f"Waiting for {', '.join(missing) or 'all links'} to continue.{self._advice()}"
        if call.connection.min_sites is not None and self.is_private:
            text += " In a private run, a site without a checkpoint does not count."
        return text

    def _advice(self, awaited: Link | None = None) -> str:
        """Returns further sentences for a wait in a run, if a neighbour is away."""
        if awaited is not None and awaited.connection is not None:
            is_alive = not waiting.is_silent(awaited)
            return " It is connected, but is computing, sending or waiting itself." * is_alive
        if self.call.disclosure.subject != "run":
            return ""
        advice = " If a neighbour has already finished the run, start its command with --serve."
        majority = len(self.graph) // 2 + 1
        if self.may_drop and self.call.connection.min_sites is not None:
            advice += (
                " To continue without a site, enough sites must be connected, all with --min_sites."
            )
        elif self.may_drop and majority < len(self.graph):
            advice += (
                f" To continue without a site, restart the others with --min_sites={majority}."
            )
        return advice
