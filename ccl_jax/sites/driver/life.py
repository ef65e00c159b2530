"""The phases of a run at a real site: its start, training, and its end."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import networkx as nx

from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.storage import formats, permissions, signals
from ccl_jax.runs.storage.directory import RunDirectory, writing_to
from ccl_jax.sites._transport import diagnosis, failures, frames, identity
from ccl_jax.sites._transport.frames import Key
from ccl_jax.sites._transport.handover import Handover
from ccl_jax.sites._transport.link import REJOIN, Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.roster import Roster
from ccl_jax.sites._transport.session import Process
from ccl_jax.sites._transport.timing import Reports
from ccl_jax.sites.driver import (
    absences,
    balancing,
    checkpoints,
    departure,
    earlier_results,
    history,
    run_identity,
    stored_failure,
    stored_sums,
)
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.ending import Ending, Result, read_result
from ccl_jax.sites.driver.group import Group
from ccl_jax.sites.driver.neighbors import Neighbors
from ccl_jax.sites.driver.recording import Recording
from ccl_jax.sites.driver.run_identity import Entries, IsValid, OwnData, SiteRecord
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.start import Start
from ccl_jax.sites.driver.task import Summary, Task
from ccl_jax.sites.driver.training import Driver, may_change_batches, may_drop_neighbors
from ccl_jax.training.divergence import Diverged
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
      disclosure: The run's messages, as far as they are known before the other sites are.
      call: The call of a program that may make several. A command makes only one.

    Attributes:
      connection: The argument of the same name, with the decision on masks.
      directory: The argument of the same name.
      node: Its server and clients.
      neighbors: The exchange that its step must use.
      disclosure: The argument of the same name, or its replacement by `declare`.
      recording: The run's entry in the ledger.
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
        disclosure: Disclosure,
        call: history.Call | None = None,
    ) -> None:
        connection = dataclasses.replace(connection, secure_sums=disclosure.is_masked)
        run_id = "" if record is None else frames.checksum(record.roster)
        self.recording = Recording(connection, directory.path, id=run_id, note=log.note)
        self.connection, self.directory, self._log = connection, directory, log
        self._record, self._call = record, call
        # A later call must be able to open this run again, without keeping its messages in memory.
        self._reopen = functools.partial(
            Site,
            connection,
            log=log,
            graph=graph,
            settings=settings,
            is_valid_facts=is_valid_facts,
            has_common_state=has_common_state,
        )
        handover = Handover(
            stored_sums.texts(call.directory if call else directory, connection.trusts_peers)
        )
        self.node = make_node(connection, graph, settings, log, is_valid_facts, handover)
        self.recording.watch(self.node)
        self._set_disclosure(disclosure)
        self._roster = self.node.process.roster
        if record is not None:
            self._roster.agree(record.roster)
            handover.id = self._id_of(record.roster)
        if call is not None:
            call.id = handover.id or call.id
            call.attach(self.node)
        self.neighbors: Neighbors
        if has_common_state:
            self.neighbors = Group(self.node, graph, connection, log.note)
        else:
            self.neighbors = Neighbors(
                self.node, graph, connection.patience_seconds, log.note, connection.min_sites
            )
        self.neighbors.is_private = disclosure.is_private

    def declare(self, disclosure: Disclosure) -> None:
        """Completes the disclosure once all sites are known. Raises Refusal if the site objects."""
        self._set_disclosure(disclosure)
        if (refusal := self.recording.refusal(disclosure, self._roster.run_id)) is not None:
            raise refusal

    @contextlib.contextmanager
    def joined(self, own: OwnData, prepare: Callable[[Entries], Task]) -> Iterator[Any]:
        """Connects, waits until the run begins, and yields the task for `train`.

        Args:
          own: The record of this site's data.
          prepare: Returns the compiled task for the sites with these entries of the roster.
        """
        self._own = own
        own.place_in(self.directory)
        if self.connection.balances and not self.disclosure.is_private:
            own.entry["balances"] = True
        diagnosis.check_proxy(self.node, has_begun=self._record is not None)
        permissions.protect(self.directory.path)
        self._log_start()
        # A site without a record may be rejoining a run, whose cost its ledger already has.
        known = self._without_cost if self._record is None else self.disclosure
        if (refusal := self.recording.refusal(known)) is not None:
            departure.refuse(self.node, self.neighbors, refusal)
        with (
            self.recording.open(self.disclosure),
            self.node,
            departure.delivering_failure(self.neighbors),
        ):
            if self._record is None:
                task = self._wait_for_start(prepare)
            else:
                self._log.write(f"Resuming the run {self._roster.run_id}.")
                task = prepare(self._record.roster)
                self._check_min_sites(task)
            with self._announcing_errors():
                self.recording.begin(self._roster.run_id or "", self.disclosure)
            if self.connection.balances:
                with self._announcing_errors():
                    self._balance(task)
            yield task

    def wait_for_agreement(self) -> None:
        """Waits inside `joined` until the neighbours that training needs have this site's settings."""
        if self.connection.min_sites is None:
            self.neighbors.wait_until_connected()

    def train(self, task: Task) -> Summary:
        """Trains inside `joined`, waits until the neighbours have a result, and returns the summary."""
        self._check_batch_size(task)
        if (failure := stored_failure.read(self.directory)) is not None:
            self.neighbors.recall(failure)
        recording = self._call.recording_failure() if self._call else contextlib.nullcontext()
        with recording, self._announcing_errors():
            summary = self._train(task)
        absent = set(summary.get("sites_without_result", ()))
        absent -= self.node.process.handover.confirmed
        self._record_result(absent)
        return summary

    def _train(self, task: Task) -> Summary:
        directory, roster = self.directory, self._roster
        record = SiteRecord(
            self.connection.flags, roster.agreed, self._own.digest, task.site_batch_size
        )
        # This file comes first, so that every directory that can be resumed has it.
        with writing_to(directory.path):
            directory.write_json(run_identity.SITE_FILE, record._asdict())
        _keep_common_checkpoints(SiteCheckpoints(directory.checkpoints), roster.agreed)
        self.neighbors.divides_means = formats.divides_means(roster.agreed)
        is_restarted = self._own.entry not in roster.agreed  # Each process draws a new salt.
        driver = Driver(
            task, self.neighbors, self._log, roster.run_id, is_restarted, self.recording
        )
        with signals.stop_signals() as stop:
            summary = task.execute(driver.train)
            if (result := self._read_result(summary)) is None:
                return summary
            self._log.write("Saved the result.")
            ending = self._ending(result, stop, self._log.note)
            return self._record_unconfirmed(summary, ending.stay(self.connection.patience_seconds))

    def finish_again(self, summary: Summary) -> Summary:
        """Completes the wait of a finished site if it was cut short; otherwise it stays offline."""
        self._record_result()
        if _UNCONFIRMED in summary or self.recording.refusal(self._without_cost) is not None:
            return summary
        if (result := self._read_result(summary)) is None:
            return summary
        with self._after_end(summary, result) as ending:
            unconfirmed = ending.stay(self.connection.patience_seconds, is_restarted=True)
        return self._record_unconfirmed(summary, unconfirmed)

    def serve(self, summary: Summary | None) -> list[str]:
        """Offers the result of a finished site; returns the neighbours that are known to have one."""
        path = self.directory.path
        if summary is None or self._record is None:
            raise ValueError(
                f"{path} holds no finished run, so there is no result to serve. Pass the "
                "--workdir of a finished run, or remove --serve to continue training."
            )
        if (refusal := self.recording.refusal(self._without_cost)) is not None:
            raise refusal.at_this_site()
        if (result := self._read_result(summary)) is None:
            raise ValueError(
                f"The last checkpoint of {path} has no consensus model. "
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
        self._record_result()
        return finished

    @contextlib.contextmanager
    def _announcing_errors(self) -> Iterator[None]:
        """Tells the neighbours about an error that ends the context, and stores a final one."""
        process = self.node.process
        try:
            yield
        except (Stopped, KeyboardInterrupt, failures.Refusal):
            raise
        except Diverged:
            departure.send_remaining_messages(self.neighbors)
            process.depart(failures.of_divergence(process.name))
            raise
        except BaseException as error:
            # A site that was refused, for example for its settings, must not stop the others.
            if error is not process.failure and process.departure is None:
                departure.send_remaining_messages(self.neighbors)
                process.depart(failures.of_exception(process.name, error))
            raise
        finally:
            if process.departure is not None and process.departure.is_final:
                stored_failure.write(self.directory, process.departure)

    def _id_of(self, roster: Entries) -> str:
        steps = self.node.process.settings.get("steps") if self._call else None
        return frames.checksum([list(roster), steps])

    def _join(self, roster: Entries) -> None:
        self.node.process.handover.id = id = self._id_of(roster)
        if self._call is not None:
            self._call.join(id)

    def _record_result(self, absent: Collection[str] = ()) -> None:
        if (call := self._call) is not None:
            steps = self.node.process.settings["steps"]
            reopen = functools.partial(self._reopen, disclosure=self.disclosure)
            call.record_result(functools.partial(_offer_result, reopen, call, steps), absent)

    def _offer_through(self, node: Node, neighbor: str, summary: Summary) -> None:
        """Like `serve`, for one neighbour, while `node` is open for a later call."""
        if (result := self._read_result(summary)) is None:
            raise ValueError("The last checkpoint has no consensus model.")
        process = self.node.process
        self._start_after_end(summary)
        with node.answering_as(process, neighbor):
            ending = self._ending(result, lambda: node.is_closing, self._log.write)
            self._log.write(f"Offering the result to {neighbor}, which has missed the end.")
            ending.stay(history.OFFER_SECONDS)

    def _set_disclosure(self, disclosure: Disclosure) -> None:
        self.disclosure = disclosure
        open_gate(self.node, self.connection, disclosure)

    @property
    def _without_cost(self) -> Disclosure:
        """The disclosure without its privacy cost, as for handing over the result of a finished run."""
        return self.disclosure._replace(spending=None)

    def _wait_for_start(self, prepare: Callable[[Entries], Task]) -> Task:
        own, roster, note = self._own, self._roster, self._log.note
        absent = self._call.absent if self._call else ()
        start = Start(self.node, self.neighbors, own.entry, note, self._join, absent)
        while True:
            entries = start.wait_for_entries()
            own.check_joined(entries)
            with self._announcing_errors():
                task = prepare(entries)
                self.declare(self.disclosure)
                if not roster.agreed and any(entry.get("balances") for entry in entries):
                    speed = balancing.measure(task)
                    own.entry = own.entry | {"speed": speed._asdict()}
                    start.replace_entry(own.entry)
            with failures.refusing():
                self._check_min_sites(task)
            if start.wait_until_ready(entries, task.shared):
                break
            note("A site has returned with other data or options. Preparing the run again.")
        own.check_joined(roster.agreed)
        self._join(roster.agreed)
        if own.entry in roster.agreed:
            note(f"All sites are ready. The run {roster.run_id} begins.")
        else:
            note(f"Joining the run {roster.run_id}, which the other sites have already begun.")
        return task

    def _balance(self, task: Task) -> None:
        """Applies --site_batch_size=auto, once the run has begun."""
        stored = self._record and (self._record.site_batch_size or task.batch_size)
        roster, site = self._roster.agreed, self.connection.site
        size, note = balancing.choose(task, roster, self.neighbors.graph, site, stored)
        self._log.note(note)
        if size != task.site_batch_size:
            task.resize(size)

    def _check_min_sites(self, task: Task) -> None:
        is_supported = isinstance(self.neighbors, Group) or may_drop_neighbors(task)
        if self.connection.min_sites is not None and not is_supported:
            raise ValueError(
                "This method cannot continue without a site, because a dropped message would bias its "
                "result. Remove --min_sites, or use exact averages or gossip without compression."
            )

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

    def _ending(
        self, result: Result, stop: Callable[[], int], note: Callable[[str], None]
    ) -> Ending:
        return Ending(self.node.process, result, stop, note, self.disclosure.of_results)

    def _read_result(self, summary: Summary) -> Result | None:
        """The result is None if the last checkpoint has no consensus model."""
        saved = SiteCheckpoints(self.directory.checkpoints)
        return read_result(saved, saved.choose(summary["steps"]))

    @contextlib.contextmanager
    def _after_end(self, summary: Summary, result: Result) -> Iterator[Ending]:
        """Opens the node of a finished site, which needs no messages and has none logged."""
        diagnosis.check_proxy(self.node, has_begun=True)
        self._log_start()
        self._start_after_end(summary)
        with signals.stop_signals() as stop:
            ending = self._ending(result, stop, self._log.note)
            with self.recording.open(self._without_cost), self.node:
                yield ending

    def _start_after_end(self, summary: Summary) -> None:
        process, steps = self.node.process, summary["steps"]
        process.handover.has_result = True
        for link in process.links.values():
            link.start(steps, Key(steps, REJOIN))
        process.run = {name: summary[name] for name in ("epochs", "steps") if name in summary}
        if "planned_steps" in summary:
            process.run = {"steps": summary["planned_steps"]}

    def _record_unconfirmed(self, summary: Summary, names: Sequence[str]) -> Summary:
        summary = summary | {_UNCONFIRMED: list(names)}
        self._log.write(absences.describe(summary))
        with writing_to(self.directory.path):
            self.directory.write_json("summary.json", summary)
        return summary

    def _log_start(self) -> None:
        own = self.connection.entries[self.connection.site]
        self._log.write(
            f"Starting {own.name} with ccl_jax {__version__}, at {own.address or 'no address'}, "
            f"fingerprint {identity.fingerprint(own.certificate)}."
        )
        for warning in self.connection.certificate_warnings():
            self._log.note(warning)


def _offer_result(
    reopen: Callable[..., Site], call: history.Call, steps: int, node: Node, neighbor: str
) -> None:
    """Is a `history.Offer` for a finished run, given the first three arguments."""
    directory = earlier_results.directory_of(call.directory, steps)
    summary = directory.read_json("summary.json")
    record = SiteRecord(**formats.site_record(directory.read_json(run_identity.SITE_FILE)))
    site = reopen(directory, record=record)
    is_same_length = steps in (summary["steps"], earlier_results.planned_steps(summary))
    if not is_same_length or frames.checksum([record.roster, steps]) != call.id:
        raise ValueError(f"{directory.path} now holds another run.")
    call.describe_past(site.node.process.handover)
    site._offer_through(node, neighbor, summary)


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
    names = connection.names
    settings = {**settings, "the list of sites": names, "agents": list(connection.agents)}
    settings["secure_sums"] = connection.secure_sums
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


def open_gate(node: Node, connection: Connection, disclosure: Disclosure) -> None:
    """Admits exact messages only if the site has consented, and its ledger says that it sends some."""
    for link in node.process.links.values():
        link.is_trusted = connection.trusts_peers and bool(disclosure.exact)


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
