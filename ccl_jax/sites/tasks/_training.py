"""Sums what the run of a task needs, and trains it."""

import dataclasses
import functools
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from ccl_jax import tasks
from ccl_jax.data.class_weights import BALANCED
from ccl_jax.data.dataset import IMAGE
from ccl_jax.data.partition import Partition
from ccl_jax.devices import environment, hosts
from ccl_jax.runs import preparation
from ccl_jax.runs.adapters.tasks import TaskProblem, reading
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run, protection, run_data
from ccl_jax.runs.storage import site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.joint_run import final_models, stopping, training
from ccl_jax.sites.joint_run.sums import Sums, has_begun, starting_again
from ccl_jax.sites.tasks import _disclosure, _report, _scores, _setup
from ccl_jax.sites.tasks._setup import Numbers
from ccl_jax.training.progress import Row

PyTree = Any

_NUMBERS = "numbers-of-examples"


@starting_again
def train(
    config: Config,
    given: Collection[str],
    connection: Connection,
    arguments: Mapping[str, Any],
) -> Row:
    """Trains to the end of the run, and evaluates the models on this site's test examples.

    Args:
      config: The settings of the same run as a simulation.
      given: The names of the settings that the user or a stored run has chosen.
      connection: The information with which this site connects.
      arguments: The same information as arguments of `train_at_site`.

    Returns:
      The scores. They stay at this site, except in the pooled report on a table.
    """
    environment.keep_programs(config.compile_cache)
    config = _setup.with_defaults(config, given, len(connection.entries))
    config, connection = stopping.apply(config, connection)
    directory = RunDirectory(config.workdir or "")
    is_resumed, messages = has_begun(directory), _disclosure.TaskMessages(config, connection)
    sums = Sums(messages, connection, arguments, _setup.must_agree(config, connection))
    site = _summing_site(config, connection, sums, messages)
    if is_resumed:
        site = reading.continuing(directory, site)
    dataset = _setup.read(config, connection, site)
    config = reading.with_choices(config, dataset, given)
    dataset, held_out = _setup.hold_out(config, dataset, connection)
    count = functools.partial(_count, connection.site, sums, messages)
    run = _setup.build(config, given, dataset, connection, count)
    compares = connection.flags.get("alone", True)
    if is_resumed:
        _check_examples(run)
    elif compares:
        hosts.note(
            "note: Afterwards, this site also trains alone for comparison, which can take as long "
            "again. To skip that, pass --noalone."
        )

    problem = _setup.problem_of(run)
    config = config.replace(weights=run.config.weights, gossip_rate=run.config.gossip_rate)
    params, model_state = problem.initial_variables()
    setup = training.Setup(
        dataclasses.replace(problem.parts_of(run), wants_masks=config.secure_sums),
        params,
        model_state,
        examples=run.dataset.train,
        validation=held_out.examples if held_out else None,
        checksum=run.inputs["data"]["examples"],
        disclosure=messages.with_guarantee(messages.of_run(dataset), run.data),
        settings=_setup.must_agree(config, connection) | _setup.schema_of(dataset),
        score=functools.partial(_scores.score, run),
        given=run.dataset.given,
    )
    row, consensus, summary, is_saved = training.train(run, setup, connection, arguments)
    if dataset.is_table and is_saved and not arguments.get("serve"):
        # The run has compared the settings. A restart replaces some by the values that it chose.
        sums = Sums(messages, connection, arguments, settings={})
        with preparation.as_in_training(config):
            _report.write(run, consensus, summary, connection, sums)
    if compares and is_saved and "comparison" not in row:
        with preparation.as_in_training(config):
            row |= _scores.compare_with_alone(run, consensus, held_out)
        directory.write_json(final_models.FILE, row)
    return row


def _summing_site(
    config: Config, connection: Connection, sums: Sums, messages: _disclosure.TaskMessages
) -> tasks.Site:
    """Describes this site for its task, with the functions that sum over all sites."""
    site = _setup.site_of(config, connection)

    def total(values: PyTree, call: int) -> PyTree:
        return sums.total(values, f"task-{call + 1}", messages.of_exact_sum())

    def noisy_total(values: PyTree, call: int, has_groups: bool) -> PyTree:
        assert site.releases is not None
        return sums.noisy_total(
            values, f"task-{call + 1}", site.releases, messages.unit(has_groups)
        )

    return site._replace(total=total, noisy_total=noisy_total, sites=len(connection.entries))


def _count(
    site: int, sums: Sums, messages: _disclosure.TaskMessages, config: Config, problem: TaskProblem
) -> Numbers:
    """Returns the numbers of examples at all sites. Classes are summed only for balanced weights."""
    dataset, (sizes, classes) = problem.dataset, _own_numbers(config, problem, site)
    if config.class_weights == BALANCED and config.dp_epsilon is None:
        return sums.total(sizes | classes, _NUMBERS, messages.of_class_counts())
    numbers = sums.total(sizes, _NUMBERS, messages.of_sum()) | classes
    if dataset.releases is None or not protection.has_noisy_classes(config):
        return numbers
    groups = None if config.dp_unit == IMAGE else dataset.train.groups
    labels = protection.labels_of(problem)
    counts = dataset.releases.class_counts(labels, groups, len(classes["classes"]))
    totals = sums.noisy_class_totals(counts, dataset.releases, messages.unit_of(dataset))
    return {**numbers, "classes": np.ceil(totals).astype(int)}


def _check_examples(run: Run) -> None:
    """Raises ValueError if the examples of a stored run have changed, including its test examples."""
    # `train_at_site` can verify training examples that change in every reading.
    may_be_random = run.problem.train.may_be_random or run.problem.test.may_be_random
    if may_be_random or not site_task_file.exists(run.directory):
        return
    stored = site_task_file.read(run.directory).examples
    if stored not in ("", run.inputs["data"]["examples"]):
        raise ValueError(
            f"The task's examples have changed since {run.directory.path} was started. To continue, "
            "restore the original data, code and flags. Otherwise, pass a new --workdir at every site."
        )


def _own_numbers(
    config: Config, problem: TaskProblem, site: int
) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Returns this site's part of the `Numbers`: the public sizes, and those of the classes."""
    own, is_here = (
        Partition("sites", (np.arange(problem.train.size),)),
        np.arange(config.agents) == site,
    )
    data = run_data.of(config, problem, own, {}, config.batch_size)
    sizes = {
        "examples": is_here * data.size,
        "protected": is_here * protection.count_protected(config, problem, data),
    }
    return sizes, {"classes": run_data.class_counts(problem, own)[0]}
