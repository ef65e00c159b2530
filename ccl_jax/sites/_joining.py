"""The life of a real site: local checks, the start, training, and the end of its run."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ccl_jax import privacy, sites
from ccl_jax.data.dataset import Dataset
from ccl_jax.runs import preparation, signals, trainer
from ccl_jax.runs.config import Config
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.preparation import Run
from ccl_jax.sites import (
    _absences,
    _disclosure,
    _ending,
    _preflight,
    _real_site,
    _run_identity,
    _site_runs,
)
from ccl_jax.sites._checkpoints import SiteCheckpoints
from ccl_jax.sites._connection import Connection, make_node
from ccl_jax.sites._neighbors import Neighbors
from ccl_jax.sites._real_site import RealSite
from ccl_jax.sites._run_identity import Entries, OwnData, SiteRecord
from ccl_jax.sites._site_log import SiteLog
from ccl_jax.sites._start import Start
from ccl_jax.sites._transport import identity
from ccl_jax.sites._transport.frames import Key
from ccl_jax.sites._transport.link import REJOIN
from ccl_jax.sites._transport.node import Node
from ccl_jax.version import __version__

Summary = dict[str, Any]

# An entry of summary.json, which is added when the site leaves.
_UNCONFIRMED = "unconfirmed_neighbors"


class LocalSite:
    """A site that has passed its local checks, and is not connected yet.

    Args:
      config: The settings; `agents` is the number of agents of this site.
      dataset: The site's images.
      connection: The information with which it connects.
      choose_epochs: Whether the number of epochs is chosen for the images of all sites.
      log: Receives its notes.

    Attributes:
      own: The record of its data.
      record: The content of its site.json, if it resumes a run.
      resumed: That run.

    Raises:
      ValueError: If the settings, the images or the run directory cannot be used.
    """

    def __init__(
        self,
        config: Config,
        dataset: Dataset,
        connection: Connection,
        choose_epochs: bool,
        log: SiteLog,
    ) -> None:
        self._config = config.replace(
            num_processes=len(connection.entries), process_id=connection.site
        )
        self._dataset, self._connection, self._log = dataset, connection, log
        self._choose_epochs = choose_epochs
        _preflight.check(config, dataset, connection)
        directory = RunDirectory(config.workdir or "")
        self.record = _run_identity.resumed_record(directory, connection) if config.resume else None
        old_checkpoints = []
        if config.resume and self.record is None:
            old_checkpoints = SiteCheckpoints(directory.checkpoints).steps_without_logs()
        self.own = OwnData(dataset, sites.facts_of(config, dataset), connection, old_checkpoints)
        self.resumed: Run | None = None
        if self.record is not None:
            self.own.check_resumed(self.record)
            self.resumed = self.build(self.record.roster)

    def build(self, entries: Entries) -> Run:
        """Builds the run for the sites with these entries of the roster."""
        connection, config = self._connection, self._config
        names = [entry.name for entry in connection.entries]
        if not connection.is_temporary:
            names = [f"site {number} ({name})" for number, name in enumerate(names)]
        facts = [entry["facts"] for entry in entries]
        known = sites.from_facts(config, names, facts, here=[connection.site])
        known = dataclasses.replace(known, keeps_scores=_disclosure.keeps_scores(config))
        plan = sites.make_plan(known)
        run = _site_runs.build_for(config, [self._dataset], known, self._choose_epochs, plan)
        if config.resume and not (self.record and self.record.data_digest):
            _run_identity.check_recorded_checksums(run, entries)
        return privacy.with_secret(_with_supported_recovery(run, self._log))


@contextlib.contextmanager
def prepared(
    config: Config, dataset: Dataset, connection: Connection, choose_epochs: bool
) -> Iterator[tuple[Run, Callable[[], Summary]]]:
    """Waits until the run begins, and yields it with a function that trains it and returns its summary.

    The links are open inside the context.
    """
    directory = RunDirectory(config.workdir or preparation.new_workdir(config))
    if config.workdir is None:
        directory.claim()
        config = config.replace(workdir=str(directory.path))
    log = SiteLog(directory.path)
    with log.recording_errors():
        local = LocalSite(config, dataset, connection, choose_epochs, log)
        with_epochs = not choose_epochs or config.resume
        is_valid = _run_identity.is_valid_entry
        node, graph = make_node(config, dataset, connection, with_epochs, log, is_valid)
        if local.record is not None:
            node.process.roster.agree(local.record.roster)
        if local.resumed and (summary := trainer.read_result(local.resumed.config)) is not None:
            yield local.resumed, lambda: _finish_again(node, connection, directory, summary, log)
            return
        directory.path.mkdir(parents=True, exist_ok=True)
        _log_start(connection, log)
        patience = connection.patience_seconds
        neighbors = Neighbors(node, graph, patience, connection.is_temporary, log.note)
        with node:
            site = _wait_for_start(local, node, neighbors, log)
            record = SiteRecord(connection.flags, node.process.roster.agreed, local.own.digest)
            yield site.run, functools.partial(_train, site, record, node, connection, log)


def serve(config: Config, connection: Connection) -> list[str]:
    """Offers the result of a finished site, and returns the neighbours that are known to have one."""
    directory = RunDirectory(config.workdir or "")
    summary = directory.summary() if config.resume else None
    record = _run_identity.resumed_record(directory, connection) if summary else None
    if summary is None or record is None or summary["epochs"] != config.epochs:
        raise ValueError(
            f"{directory.path} holds no finished run, so there is no result to serve. Pass the "
            "--workdir of a finished run, or remove --serve to continue training."
        )
    saved = SiteCheckpoints(directory.checkpoints)
    result = _ending.read_result(saved, saved.choose(summary["steps"]))
    if result is None:
        raise ValueError(
            f"An earlier release finished {directory.path}, and did not store the consensus model. "
            "Send the neighbour this site's own model instead, from experiments.export."
        )
    log = SiteLog(directory.path)
    node, _ = make_node(config, None, connection, True, log, _run_identity.is_valid_entry)
    node.process.roster.agree(record.roster)
    _log_start(connection, log)
    with log.recording_errors(), signals.stop_signals() as stop, _after_end(node, summary):
        log.note(
            f"Serving the result of the run {node.process.roster.run_id} until a neighbour has saved "
            "it. Repeat the training command at that neighbour."
        )
        finished = _ending.Ending(node.process, result, stop, log.note).serve()
    unconfirmed = [name for name in summary.get(_UNCONFIRMED, ()) if name not in finished]
    _record_unconfirmed(directory, summary, unconfirmed, log)
    return finished


def saved_flags(workdir: Path) -> dict[str, Any]:
    """Returns the flags that connected the site of a run directory; {} if none are saved."""
    try:
        return RunDirectory(workdir).read_json(_run_identity.SITE_FILE).get("flags", {})
    except (OSError, ValueError):  # The flags can also be passed again.
        return {}


def _log_start(connection: Connection, log: SiteLog) -> None:
    own = connection.entries[connection.site]
    log.write(
        f"Starting {own.name} with ccl_jax {__version__}, at {own.address or 'no address'}, "
        f"fingerprint {identity.fingerprint(own.certificate)}."
    )
    for warning in _preflight.certificate_warnings(connection):
        log.note(warning)


def _wait_for_start(local: LocalSite, node: Node, neighbors: Neighbors, log: SiteLog) -> RealSite:
    """Returns this site's training, compiled for the agreed roster."""
    roster = node.process.roster
    if local.resumed is not None:
        site = RealSite(local.resumed, neighbors, log)
        site.prepare()
        log.write(f"Resuming the run {roster.run_id}.")
        return site
    start = Start(node, neighbors, local.own.entry, log.note)
    while True:
        entries = start.wait_for_entries()
        local.own.check_joined(entries)
        site = RealSite(local.build(entries), neighbors, log)
        site.prepare()
        if start.wait_until_ready(entries, site.shared):
            break
        log.note("A site has returned with other images. Preparing the run again.")
    local.own.check_joined(roster.agreed)
    if local.own.entry in roster.agreed:
        log.note(f"All sites are ready. The run {roster.run_id} begins.")
    else:
        site.has_rejoined = True
        log.note(
            f"Joining the run {roster.run_id}, which the other sites have already begun. To start a "
            "new run instead, stop all sites and pass a new --workdir at every site."
        )
    return site


def _train(
    site: RealSite, record: SiteRecord, node: Node, connection: Connection, log: SiteLog
) -> Summary:
    directory, site.run_id = site.run.directory, node.process.roster.run_id
    # This file comes before config.json, so that every directory that can be resumed has it.
    with trainer.writing_to(directory.path):
        directory.write_json(_run_identity.SITE_FILE, record._asdict())
    _keep_common_checkpoints(SiteCheckpoints(directory.checkpoints), record.roster)
    with signals.stop_signals() as stop:
        summary = trainer.execute_with(site)
        result = _ending.read_result(SiteCheckpoints(directory.checkpoints), summary["steps"])
        if result is None:  # An earlier release saved the last checkpoint.
            return summary
        log.write("Saved the result.")
        ending = _ending.Ending(node.process, result, stop, log.note)
        return _record_unconfirmed(
            directory, summary, ending.stay(connection.patience_seconds), log
        )


def _finish_again(
    node: Node, connection: Connection, directory: RunDirectory, summary: Summary, log: SiteLog
) -> Summary:
    """Completes the wait of a finished site if it was cut short; otherwise the site stays offline."""
    # With --coordinator, all sites are restarted together, and the others may need the result.
    if _UNCONFIRMED in summary and not connection.is_temporary:
        return summary
    result = _ending.read_result(SiteCheckpoints(directory.checkpoints), summary["steps"])
    if result is None:
        return summary
    _log_start(connection, log)
    with signals.stop_signals() as stop, _after_end(node, summary):
        ending = _ending.Ending(node.process, result, stop, log.note)
        unconfirmed = ending.stay(connection.patience_seconds, is_restarted=True)
    return _record_unconfirmed(directory, summary, unconfirmed, log)


def _after_end(node: Node, summary: Summary) -> Node:
    """Sets up the node of a finished site, which needs no messages and has none logged."""
    for link in node.process.links.values():
        link.start(summary["steps"], Key(summary["steps"], REJOIN))
    node.process.run = {"epochs": summary["epochs"]}
    return node


def _record_unconfirmed(
    directory: RunDirectory, summary: Summary, names: Sequence[str], log: SiteLog
) -> Summary:
    summary = summary | {_UNCONFIRMED: list(names)}
    log.write(_absences.describe(summary))
    with trainer.writing_to(directory.path):
        directory.write_json("summary.json", summary)
    return summary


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


def _with_supported_recovery(run: Run, log: SiteLog) -> Run:
    """A site can skip a step only if the method tolerates loss, and it cannot roll back alone."""
    recovery = run.config.on_divergence
    if recovery == "rollback" or (recovery == "skip" and not _real_site.tolerates_loss(run)):
        condition = " with this method" if recovery == "skip" else ""
        log.note(
            f"warning: --on_divergence={recovery} is not supported at real sites{condition}. This site "
            "stops if its loss is not finite."
        )
        return dataclasses.replace(
            run, config=run.config.replace(on_divergence=Config.on_divergence)
        )
    return run
