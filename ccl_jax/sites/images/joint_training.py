"""Trains an image classifier at a real site, or rehearses its start."""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax._core.settings import AUTO
from ccl_jax.data.class_weights import BALANCED
from ccl_jax.data.dataset import IMAGE, PATIENT, Dataset
from ccl_jax.devices import parallel
from ccl_jax.runs import preparation
from ccl_jax.runs.adapters.images import selection
from ccl_jax.runs.config import MAY_DIFFER, Config
from ccl_jax.runs.preparation import Run, protection, run_inputs
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.storage.directory import plain
from ccl_jax.sites.driver import rehearsal
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.images import (
    augmented_step,
    description,
    first_state,
    preflight,
    site_classes,
    site_runs,
)
from ccl_jax.sites.images.disclosure import ImageMessages
from ccl_jax.sites.joint_run import check as checking
from ccl_jax.sites.joint_run import stopping, training
from ccl_jax.sites.joint_run.sums import Sums, starting_again


@starting_again
def train(
    config: Config,
    dataset: Dataset,
    connection: Connection,
    arguments: Mapping[str, Any],
    choose_epochs: bool,
) -> tuple[Run, dict[str, Any]]:
    """Trains or resumes a run together with the other sites, and returns it with its summary.

    Args:
      config: The settings, with one agent for each site, after `stopping.apply`.
      dataset: The site's images.
      connection: The information with which it connects, after `stopping.apply`.
      arguments: The same information as arguments of `train_at_site`.
      choose_epochs: Whether the number of epochs is chosen for the images of all sites.
    """
    preflight.check(config, dataset, connection)
    trained, held_out = _hold_out(config, dataset, connection)
    own_facts = description.facts_of(config, dataset, len(trained))
    messages = ImageMessages(config, connection)
    settings = _first_settings(config, dataset, connection, choose_epochs)
    sums = Sums(messages, connection, arguments, settings)
    facts = sums.gather(own_facts, "facts", messages.of_facts())
    data = _share(config, dataset, trained, connection, facts)
    if config.class_weights == BALANCED:
        data = _with_class_totals(data, _class_totals(config, data, sums))
    run = site_runs.build_on(config, data, choose_epochs, parallel.Plan(1)).with_secret_noise()
    if config.resume:
        run_inputs.check_resumed(run)
    description.show_classes(run)
    run.directory.write_json("partition.json", run.data.report)

    with preparation.as_in_training(run.config):
        variables, key, kept = first_state.start_of(run, sums, messages)
        parts, learner = augmented_step.parts_of(run, kept), run.problem.learner
        stored = jax.eval_shape(learner.train.example_inputs)
        state = jax.jit(lambda variables, key: parts.start(variables, stored, key))(variables, key)
    checksum = preflight.checksum(dataset)
    setup = training.Setup(
        parts,
        state,
        model_state=None,
        examples=learner.train,
        validation=None if held_out is None else learner.train.select(held_out),
        checksum=checksum,
        disclosure=messages.of_run(run.data, first_state.noisy_sum_of(run)),
        settings=_settings(run.config, dataset, connection),
        score=functools.partial(description.scoring_of(run).of_site, connection.site),
        given=learner.train.arrays,
        digest=checksum,  # Cached activations may be rounded differently after a restart.
    )
    outcome = training.train(run, setup, connection, arguments)
    summary = outcome.summary | outcome.scores
    summary |= {"label": run.config.label, "epochs": run.config.epochs}
    summary["class_weights"] = list(run.objective.class_weights)
    if outcome.is_saved:
        run.directory.write_json("summary.json", summary)
    return run, summary


def check(
    config: Config, dataset: Dataset | None, connection: Connection, choose_epochs: bool
) -> rehearsal.Findings:
    """Makes the local checks, and rehearses the start. Without a dataset, it only tests the links."""
    preflight.check(config, dataset, connection)
    messages, own_facts = ImageMessages(config, connection), None
    if dataset is not None:
        trained, _ = _hold_out(config, dataset, connection)
        own_facts = description.facts_of(config, dataset, len(trained))

    def build(facts: Sequence[checking.Facts]) -> tuple[Run, Disclosure]:
        assert dataset is not None
        data = _share(config, dataset, trained, connection, facts)
        data = _with_class_totals(
            data, np.ones(data.dataset.num_classes, int)
        )  # Nothing is summed.
        run = site_runs.build_on(config, data, choose_epochs, parallel.Plan(1)).with_secret_noise()
        return run, messages.of_run(run.data, first_state.noisy_sum_of(run))

    settings = _first_settings(config, dataset, connection, choose_epochs)
    plan = checking.Plan(settings, messages.planned, own_facts, description.is_valid_facts, build)
    findings = checking.rehearse(config, connection, plan)
    site_classes.check_spellings({name: x["classes"] for name, x in findings.facts.items()})
    return findings


def _hold_out(
    config: Config, dataset: Dataset, connection: Connection
) -> tuple[np.ndarray, np.ndarray | None]:
    """Returns the positions of the images for training, and of any for early stopping."""
    if "early_stopping" not in connection.flags:
        return np.arange(len(dataset.train_labels)), None
    with_validation = config.replace(validation=connection.flags["validation"])
    return selection.validation_split(with_validation, dataset)


def _first_settings(
    config: Config, dataset: Dataset | None, connection: Connection, choose_epochs: bool
) -> dict[str, Any]:
    """The settings that must be equal before the sites know each other, and choose the open ones."""
    settings = _settings(config, dataset, connection)
    given = {
        "epochs": AUTO if choose_epochs else config.epochs,
        "batch_size": config.batch_size or AUTO,
        "weights": config.weights,
        "gossip_rate": config.gossip_rate,
    }
    if config.resume:  # It has the chosen values, unlike a site that has lost its directory.
        return {name: value for name, value in settings.items() if name not in given}
    return settings | plain(given)


def _settings(config: Config, dataset: Dataset | None, connection: Connection) -> dict[str, Any]:
    """The settings that must be equal, without those that have not been chosen."""
    is_open = {
        "batch_size": config.batch_size == 0,
        "eval_every": True,  # Only the final models are tested.
        "weights": config.weights == AUTO,
        "gossip_rate": config.gossip_rate is None,
    }
    shared = description.must_agree(config, dataset) | stopping.shared_settings(config, connection)
    return plain({k: x for k, x in shared.items() if k not in MAY_DIFFER and not is_open.get(k)})


def _share(
    config: Config,
    dataset: Dataset,
    trained: np.ndarray,
    connection: Connection,
    facts: Sequence[Any],
) -> Data:
    """Returns the data of all sites, of which the others are known only by their facts."""
    names = [f"site {number} ({name})" for number, name in enumerate(connection.names)]
    size = connection.site_batch_size
    known = dataclasses.replace(
        description.from_facts(config, names, facts, here=[connection.site]),
        min_sites=connection.min_sites,
        batch_sizes={} if size is None else {connection.site: size},
    )
    return description.share(config, [dataset], known, trained)


def _class_totals(config: Config, data: Data, sums: Sums) -> np.ndarray:
    """Returns the number of training images of each class at all sites, with noise if necessary."""
    if config.dp_epsilon is None:
        return sums.total(data.class_totals, "classes", sums.messages.of_class_counts())
    releases, dataset = protection.releases_of(config, is_simulated=False), data.dataset
    groups = None if data.patients is None else data.groups
    counts = releases.class_counts(dataset.train_labels, groups, dataset.num_classes)
    return sums.noisy_class_totals(counts, releases, IMAGE if groups is None else PATIENT)


def _with_class_totals(data: Data, totals: np.ndarray) -> Data:
    assert isinstance(data.sites, description.Sites)
    return dataclasses.replace(data, sites=dataclasses.replace(data.sites, class_totals=totals))
