"""Sets up the driver for a real site that trains an image classifier."""

import dataclasses
import hashlib
from typing import Any

import numpy as np

from ccl_jax import algorithms, privacy
from ccl_jax._core.settings import AUTO
from ccl_jax.data.dataset import Dataset
from ccl_jax.runs import preparation, trainer
from ccl_jax.runs.config import MAY_DIFFER, Config
from ccl_jax.runs.preparation import Run, provenance, run_data
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.sites._transport import failures, frames
from ccl_jax.sites.driver import recovery, rehearsal, run_identity
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.life import Site
from ccl_jax.sites.driver.run_identity import Entries, OwnData, SiteRecord
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.sites.driver.task import Summary
from ccl_jax.sites.images import (
    balanced_weights,
    description,
    disclosure,
    preflight,
    site_classes,
    site_runs,
)
from ccl_jax.sites.images.task import ImageTask, tolerates_loss

_FACT_NAMES = {
    "classes": "the list of classes",
    "images": "the number of training images",
    "tests": "the number of test images",
    "class_counts": "the number of images per class",
    "patients": "the number of patients",
    "colluders": "the choice of --dp_noise and --dp_colluders",
}


class _LocalSite:
    """A site that has passed its local checks, and is not connected yet. `train` has the arguments.

    Attributes:
      site: The driver's site.
      own: The record of its data.
      resumed: The run that it resumes, if any.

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
        preflight.check(config, dataset, connection)
        directory = RunDirectory(config.workdir or "")
        self._record = record = _resumed_record(directory, connection) if config.resume else None
        old_checkpoints = []
        if config.resume and record is None:
            old_checkpoints = SiteCheckpoints(directory.checkpoints).steps_without_logs()
        facts = description.facts_of(config, dataset)
        self.own = OwnData(_digest(dataset), facts, _FACT_NAMES, connection, old_checkpoints)
        self.resumed: Run | None = None
        if record is not None:
            self.own.check_resumed(record)
            self.resumed = self._build(record.roster)
        self.site = _make_site(config, dataset, connection, choose_epochs, record, log)

    def prepare(self, entries: Entries) -> ImageTask:
        """Compiles the step for the sites with these entries of the roster."""
        run = self.resumed or self._build(entries)
        self.site.declare(disclosure.with_guarantee(self.site.disclosure, run.data))
        return ImageTask(run, self.site.neighbors)

    def _build(self, entries: Entries) -> Run:
        connection, config = self._connection, self._config
        names = [f"site {number} ({name})" for number, name in enumerate(connection.names)]
        facts = [entry["facts"] for entry in entries]
        with failures.refusing():
            known = description.from_facts(config, names, facts, here=[connection.site])
        known = dataclasses.replace(
            known, keeps_scores=disclosure.keeps_scores(config), min_sites=connection.min_sites
        )
        if (size := connection.site_batch_size) is not None:
            known = dataclasses.replace(known, batch_sizes={connection.site: size})
        plan = description.make_plan(known)
        run = site_runs.build_for(config, [self._dataset], known, self._choose_epochs, plan)
        if config.resume and not (self._record and self._record.data_digest):
            _check_recorded_checksums(run, entries)
        return privacy.with_secret(_with_supported_recovery(run, self._log))


def train(
    config: Config,
    dataset: Dataset,
    connection: Connection,
    choose_epochs: bool,
) -> tuple[Run, Summary]:
    """Trains or resumes a run together with the other sites, and returns it with its summary.

    Args:
      config: The settings; `agents` is the number of agents of this site.
      dataset: The site's images.
      connection: The information with which it connects.
      choose_epochs: Whether the number of epochs is chosen for the images of all sites.
    """
    log = SiteLog(RunDirectory(config.workdir or "").path)
    with log.recording_errors():
        local = _LocalSite(config, dataset, connection, choose_epochs, log)
        if local.resumed and (summary := trainer.read_result(local.resumed.config)) is not None:
            description.show_classes(run := local.resumed)
            summary = local.site.finish_again(summary)
        else:
            with local.site.joined(local.own, local.prepare) as task:
                description.show_classes(run := task.run)
                summary = local.site.train(task)
        if run.config.personalize and run.config.class_weights:
            run = balanced_weights.weighted(run, summary["class_weights"])
        return run, trainer.add_personal_models(run, summary)


def check(
    config: Config, dataset: Dataset | None, connection: Connection, choose_epochs: bool
) -> rehearsal.Findings:
    """Makes the local checks, and rehearses the start. Without a dataset, it only tests the links."""

    def prepare(entries: Entries) -> dict[str, Any]:
        return local.prepare(entries).shared

    if dataset is None:
        preflight.check(config, None, connection)
        site = _make_site(config, None, connection, choose_epochs, None, SiteLog(None))
        return rehearsal.check(site, None, prepare)
    local = _LocalSite(config, dataset, connection, choose_epochs, SiteLog(None))
    findings = rehearsal.check(local.site, local.own, prepare)
    site_classes.check_spellings({name: x["classes"] for name, x in findings.facts.items()})
    return findings


def serve(config: Config, connection: Connection) -> list[str]:
    """Offers the result of a finished site, and returns the neighbours that are known to have one."""
    directory = RunDirectory(config.workdir or "")
    summary = directory.summary() if config.resume else None
    is_finished = summary is not None and summary["epochs"] == config.epochs
    record = _resumed_record(directory, connection) if is_finished else None
    log = SiteLog(directory.path)
    with log.recording_errors():
        return _make_site(config, None, connection, False, record, log).serve(summary)


def _make_site(
    config: Config,
    dataset: Dataset | None,
    connection: Connection,
    choose_epochs: bool,
    record: SiteRecord | None,
    log: SiteLog,
) -> Site:
    site_of_agent = np.repeat(np.arange(len(connection.entries)), connection.agents)
    topology = preparation.make_topology(config.replace(agents=len(site_of_agent)))
    config = preparation.with_gossip_defaults(config, topology)  # A resumed site has stored them.
    method = algorithms.get(config.algorithm)
    planned = disclosure.of_run(config.replace(agents=len(site_of_agent)), connection)
    if record is not None and planned.is_private:
        planned = planned.with_guarantee(run_data.guarantee_of_model(config.workdir or ""), None)
    return Site(
        connection,
        RunDirectory(config.workdir or ""),
        log,
        graph=graph_of_sites(topology, site_of_agent),
        settings={"program": "experiments.site", **_settings(config, dataset, choose_epochs)},
        record=record,
        is_valid_facts=description.is_valid_facts,
        has_common_state=recovery.has_common_state(method, config.local_steps),
        disclosure=planned,
    )


def _settings(config: Config, dataset: Dataset | None, choose_epochs: bool) -> dict[str, Any]:
    """The settings that must be equal, without those that are chosen once all sites are known."""
    is_open = {
        "epochs": choose_epochs and not config.resume,
        "batch_size": config.batch_size == 0,
        "eval_every": config.eval_every == AUTO,
    }
    shared = description.must_agree(config, dataset)
    return plain({k: v for k, v in shared.items() if k not in MAY_DIFFER and not is_open.get(k)})


def _resumed_record(directory: RunDirectory, connection: Connection) -> SiteRecord | None:
    return run_identity.resumed_record(directory, connection, description.is_valid_facts)


def _digest(dataset: Dataset) -> str:
    images = provenance.digest([dataset.train_images, dataset.test_images])
    labels = [dataset.train_labels.tolist(), dataset.test_labels.tolist()]
    return hashlib.sha256(frames.encode_json([images, labels, dataset.class_names])).hexdigest()


def _check_recorded_checksums(run: Run, roster: Entries) -> None:
    """Compares a resumed run's data with config.json, if its site.json has no digest of them."""
    then, now = run.directory.made_with().get("data", {}), run.checksums["data"]
    if any(then.get(name, now[name]) != now[name] for name in ("images", "split")):
        raise run_identity.changed_data(roster)


def _with_supported_recovery(run: Run, log: SiteLog) -> Run:
    """A site can skip a step only if the method tolerates loss, and it cannot roll back alone."""
    action = run.config.on_divergence
    if action == "rollback" or (action == "skip" and not tolerates_loss(run)):
        condition = " with this method" if action == "skip" else ""
        log.note(
            f"warning: --on_divergence={action} is not supported at real sites{condition}. This site "
            "stops if its loss is not finite."
        )
        return dataclasses.replace(
            run, config=run.config.replace(on_divergence=Config.on_divergence)
        )
    return run
