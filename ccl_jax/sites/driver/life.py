"""The phases of a run at a real site: its start, training, and its end."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import networkx as nx

from ccl_jax.runs import signals
from ccl_jax.runs.directory import RunDirectory, writing_to
from ccl_jax.sites._transport import diagnosis, identity
from ccl_jax.sites._transport.frames import Key
from ccl_jax.sites._transport.handover import Handover
from ccl_jax.sites._transport.link import REJOIN, Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.roster import Roster
from ccl_jax.sites._transport.session import Process
from ccl_jax.sites._transport.timing import Reports
from ccl_jax.sites.driver import absences, checkpoints, run_identity, stored_sums
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.ending import Ending, Result, read_result
from ccl_jax.sites.driver.group import Group
from ccl_jax.sites.driver.neighbors import Neighbors
from ccl_jax.sites.driver.run_identity import Entries, IsValid, OwnData, SiteRecord
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.start import Start
from ccl_jax.sites.driver.task import Summary, Task
from ccl_jax.sites.driver.training import Driver, may_change_batches
from ccl_jax.version import __version__

# An entry of summary.json, which is added when the site leaves.
_UNCONFIRMED = "unconfirmed_neighbors"


class Site:
    """A real site. Nothing is written or sent until one of its methods is called.

    Args:
      connection: The information with which it connects.
      directory: Its run directory.
      log: Receives its notes.
      graph: All sites and their links.
      settings: The JSON values that must be equal at all sites, by the names that messages use.
      record: The content of its site.json, if it resumes a run.
      is_valid_facts: Checks the facts that another site has sent about its data.
      has_common_state: The result of `recovery.has_common_state`.

    Attributes:
      node: Its server and clients.
      neighbors: The exchange that its step must use.
    """

    def __init__(
        self,
        connection: Connection,
        directory: RunDirectory,
        log: SiteLog,
        *,
        graph: nx.Graph,
        settings: Mapping[str, Any],
        record: SiteRecord | None,
        is_valid_facts: IsValid,
        has_common_state: bool,
    ) -> None:
        if connection.min_sites is not None and not has_common_state:
            raise ValueError(
                "--min_sites requires a method with exact averages: tree-all-reduce, all-reduce or "
                "diloco. Remove --min_sites; most gossip methods continue without a lost site anyway."
            )
        self._connection, self._directory, self._log = connection, directory, log
        self._record = record
        handover = Handover(stored_sums.texts(directory))
        self.node = make_node(connection, graph, settings, log, is_valid_facts, handover)
        self._roster = self.node.process.roster
        if record is not None:
            self._roster.agree(record.roster)
        common = (self.node, graph, connection.patience_seconds, connection.is_temporary, log.note)
        self.neighbors = (
            Group(*common, connection.min_sites) if has_common_state else Neighbors(*common)
        )

    @contextlib.contextmanager
    def joined(self, own: OwnData, prepare: Callable[[Entries], Task]) -> Iterator[Any]:
        """Connects, waits until the run begins, and yields the task for `train`.

        Args:
          own: The record of this site's data.
          prepare: Returns the compiled task for the sites with these entries of the roster.
        """
        self._own = own
        diagnosis.check_proxy(self.node, has_begun=self._record is not None)
        self._directory.path.mkdir(parents=True, exist_ok=True)
        self._log_start()
        with self.node:
            if self._record is None:
                yield self._wait_for_start(prepare)
            else:
                self._log.write(f"Resuming the run {self._roster.run_id}.")
                yield prepare(self._record.roster)

    def wait_for_agreement(self) -> None:
        """Waits inside `joined` for all neighbours to have this site's settings, if all are required."""
        if self._connection.min_sites is None:
            self.neighbors.wait_until_connected()

    def train(self, task: Task) -> Summary:
        """Trains inside `joined`, waits until the neighbours have a result, and returns the summary."""
        directory, roster = self._directory, self._roster
        self._check_batch_size(task)
        record = SiteRecord(
            self._connection.flags, roster.agreed, self._own.digest, task.site_batch_size
        )
        # This file comes first, so that every directory that can be resumed has it.
        with writing_to(directory.path):
            directory.write_json(run_identity.SITE_FILE, record._asdict())
        _keep_common_checkpoints(SiteCheckpoints(directory.checkpoints), roster.agreed)
        self.neighbors.uses_old_messages = run_identity.began_before_format_7(roster.agreed)
        is_restarted = self._own.entry not in roster.agreed  # Each process draws a new salt.
        driver = Driver(task, self.neighbors, self._log, roster.run_id, is_restarted)
        with signals.stop_signals() as stop:
            summary = task.execute(driver.train)
            if (result := self._read_result(summary)) is None:
                return summary
            self._log.write("Saved the result.")
            ending = Ending(self.node.process, result, stop, self._log.note)
            return self._record_unconfirmed(summary, ending.stay(self._connection.patience_seconds))

    def finish_again(self, summary: Summary) -> Summary:
        """Completes the wait of a finished site if it was cut short; otherwise it stays offline."""
        # With --coordinator, all sites are restarted together, and the others may need the result.
        if _UNCONFIRMED in summary and not self._connection.is_temporary:
            return summary
        if (result := self._read_result(summary)) is None:
            return summary
        with self._after_end(summary, result) as ending:
            unconfirmed = ending.stay(self._connection.patience_seconds, is_restarted=True)
        return self._record_unconfirmed(summary, unconfirmed)

    def serve(self, summary: Summary | None) -> list[str]:
        """Offers the result of a finished site; returns the neighbours that are known to have one."""
        path = self._directory.path
        if summary is None or self._record is None:
            raise ValueError(
                f"{path} holds no finished run, so there is no result to serve. Pass the "
                "--workdir of a finished run, or remove --serve to continue training."
            )
        if (result := self._read_result(summary)) is None:
            raise ValueError(
                f"An earlier release finished {path}, and did not store the consensus model. "
                "Send the neighbour this site's own model instead, from experiments.export."
            )
        with self._after_end(summary, result) as ending:
            self._log.note(
                f"Serving the result of the run {self._roster.run_id} until a neighbour has saved "
                "it. Repeat the training command at that neighbour."
            )
            finished = ending.serve()
        unconfirmed = [name for name in summary.get(_UNCONFIRMED, ()) if name not in finished]
        self._record_unconfirmed(summary, unconfirmed)
        return finished

    def _wait_for_start(self, prepare: Callable[[Entries], Task]) -> Task:
        own, roster, note = self._own, self._roster, self._log.note
        start = Start(self.node, self.neighbors, own.entry, note)
        while True:
            entries = start.wait_for_entries()
            own.check_joined(entries)
            task = prepare(entries)
            if start.wait_until_ready(entries, task.shared):
                break
            note("A site has returned with other data. Preparing the run again.")
        own.check_joined(roster.agreed)
        if own.entry in roster.agreed:
            note(f"All sites are ready. The run {roster.run_id} begins.")
        else:
            note(
                f"Joining the run {roster.run_id}, which the other sites have already begun. To start "
                "a new run instead, stop all sites and pass a new --workdir at every site."
            )
        return task

    def _check_batch_size(self, task: Task) -> None:
        """Reports or refuses a change of the site's batch size since its last start."""
        if self._record is None:
            return
        before, now = self._record.site_batch_size or task.batch_size, task.site_batch_size
        if before == now:
            return
        if not may_change_batches(task, self.neighbors):
            raise ValueError(
                f"This site's batch size was {before} and is now {now}, but with this method and "
                "compression a resumed site must repeat its last steps exactly. Pass "
                f"--site_batch_size={before}, or start a new run with a new --workdir at every site."
            )
        self._log.note(f"This site's batch size changes from {before} to {now}.")

    def _read_result(self, summary: Summary) -> Result | None:
        """The result is None if an earlier release saved the last checkpoint."""
        saved = SiteCheckpoints(self._directory.checkpoints)
        return read_result(saved, saved.choose(summary["steps"]))

    @contextlib.contextmanager
    def _after_end(self, summary: Summary, result: Result) -> Iterator[Ending]:
        """Opens the node of a finished site, which needs no messages and has none logged."""
        diagnosis.check_proxy(self.node, has_begun=True)
        self._log_start()
        process, steps = self.node.process, summary["steps"]
        for link in process.links.values():
            link.start(steps, Key(steps, REJOIN))
        process.run = {name: summary[name] for name in ("epochs", "steps") if name in summary}
        if "planned_steps" in summary:
            process.run = {"steps": summary["planned_steps"]}
        with signals.stop_signals() as stop, self.node:
            yield Ending(process, result, stop, self._log.note)

    def _record_unconfirmed(self, summary: Summary, names: Sequence[str]) -> Summary:
        summary = summary | {_UNCONFIRMED: list(names)}
        self._log.write(absences.describe(summary))
        with writing_to(self._directory.path):
            self._directory.write_json("summary.json", summary)
        return summary

    def _log_start(self) -> None:
        own = self._connection.entries[self._connection.site]
        self._log.write(
            f"Starting {own.name} with ccl_jax {__version__}, at {own.address or 'no address'}, "
            f"fingerprint {identity.fingerprint(own.certificate)}."
        )
        for warning in self._connection.certificate_warnings():
            self._log.note(warning)


def make_node(
    connection: Connection,
    graph: nx.Graph,
    settings: Mapping[str, Any],
    log: SiteLog,
    is_valid_facts: IsValid,
    handover: Handover,
) -> Node:
    """Returns a site's node, which is not open yet. `Site` documents the arguments."""
    entries, site = connection.entries, connection.site
    names = [entry.name for entry in entries]
    settings = {**settings, "the list of sites": names, "agents": list(connection.agents)}
    links = {neighbor: Link(names[neighbor]) for neighbor in sorted(graph[site])}
    # A neighbour with a problem reconnects every second, so each warning is shown only once.
    warn = functools.lru_cache(maxsize=64)(log.note)
    is_valid_entry = functools.partial(run_identity.is_valid_entry, is_valid_facts=is_valid_facts)
    roster = Roster(len(entries), is_valid_entry)
    process = Process(
        names[site],
        settings,
        roster,
        links,
        warn,
        log=log.write,
        times=Reports(names),
        handover=handover,
    )
    process.limit_bytes = checkpoints.memory_for_logs() // max(1, len(links))
    return Node(entries, site, connection.key, process, connection.listen, connection.proxy)


def _keep_common_checkpoints(saved: SiteCheckpoints, roster: Entries) -> None:
    """Checkpoints without logs can only be resumed from the same step at all sites."""
    if not (own := saved.steps_without_logs()):
        return
    steps_by_site = [entry["old_checkpoints"] for entry in roster]
    if not (common := set(own).intersection(*steps_by_site)):
        raise ValueError(
            f"The sites have no checkpoint in common (steps by site: {steps_by_site}). Restore the "
            "missing run directory, or start every site with a new --workdir and without --resume."
        )
    for step in saved.steps():
        if step > max(common):
            saved.drop(step)
