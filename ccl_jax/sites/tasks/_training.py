"""Sums what the run of a task needs, and trains it with `train_at_site`."""

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from ccl_jax.data.class_weights import BALANCED
from ccl_jax.data.dataset import IMAGE
from ccl_jax.data.partition import Partition
from ccl_jax.devices import environment, hosts
from ccl_jax.runs import preparation, trainer
from ccl_jax.runs.adapters.tasks import TaskProblem, reading
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run, feeding, protection, provenance, run_data
from ccl_jax.runs.storage import site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites.arrays import (
    OrderedData,
    TaskValues,
    sum_over_sites,
    train_at_site,
)
from ccl_jax.sites.driver import earlier_results, run_identity, stored_sums
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.recording import Recording
from ccl_jax.sites.tasks import _disclosure, _scores, _setup
from ccl_jax.sites.tasks._setup import Numbers
from ccl_jax.training.progress import Row

PyTree = Any

# The arguments of `train_at_site` that `sum_over_sites` has as well.
_OF_SUMS = (
    "sites",
    "name",
    "key",
    "listen",
    "patience",
    "proxy",
    "trust_peers",
    "ledger",
    "dp_total_epsilon",
)

_NUMBERS = "numbers-of-examples"


def train(
    config: Config,
    given: Collection[str],
    connection: Connection,
    arguments: Mapping[str, Any],
    code: Collection[str],
) -> Row:
    """Trains to the end of the run, and evaluates the models on this site's test examples.

    Args:
      config: The settings of the same run as a simulation.
      given: The names of the settings that the user or a stored run has chosen.
      connection: The information with which this site connects.
      arguments: The same information as arguments of `train_at_site`.
      code: The checksums of the files that define the task.

    Returns:
      The scores, which stay at this site.
    """
    environment.keep_programs(config.compile_cache)
    config = _setup.with_defaults(config, given, len(connection.entries))
    config, connection = _setup.with_stopping(config, connection)
    directory, number = RunDirectory(config.workdir or ""), connection.site
    has_begun = (directory.path / run_identity.SITE_FILE).exists()
    if not has_begun:
        _forget_sums(directory)
    messages = _disclosure.Messages(config, connection)
    recording = Recording(connection, directory.path)
    place = {name: arguments[name] for name in _OF_SUMS if name in arguments}
    place |= {"topology": preparation.make_topology(config), "workdir": directory.path}

    def refusal_of(run: Disclosure) -> Refusal | None:
        # A run that has begun has all its sums, and `train_at_site` refuses it if necessary.
        return None if has_begun else recording.refusal(run)

    def total(values: PyTree, label: str, sent: Disclosure) -> PyTree:
        refusal = refusal_of(messages.planned)
        return sum_over_sites(TaskValues(values, sent, refusal), label=label, **place)

    def exact_total(values: PyTree, call: int) -> PyTree:
        return total(values, f"task-{call + 1}", messages.of_exact_sum())

    def noisy_total(values: PyTree, label: str, unit: str) -> PyTree:
        assert site.releases is not None
        refusal = refusal_of(messages.of_budget(site.releases, unit))
        if refusal is None:  # Stored statistics would tie the directory to the refused budget.
            with directory.lock():
                protection.save_releases(directory, site.releases)
        sent = messages.of_noisy_sum(site.releases, unit)
        return sum_over_sites(TaskValues(values, sent, refusal), label=label, **place)

    def total_of_mean(values: PyTree, call: int, has_groups: bool) -> PyTree:
        return noisy_total(values, f"task-{call + 1}", messages.unit(has_groups))

    def count(config: Config, problem: TaskProblem) -> Numbers:
        dataset, (sizes, classes) = problem.dataset, _own_numbers(config, problem, number)
        if config.class_weights == BALANCED and config.dp_epsilon is None:
            return total(sizes | classes, _NUMBERS, messages.of_class_counts())
        numbers = total(sizes, _NUMBERS, messages.of_sum()) | classes  # The classes stay here.
        if dataset.releases is None or not protection.has_noisy_classes(config):
            return numbers
        groups = None if config.dp_unit == IMAGE else dataset.train.groups
        own = dataset.releases.class_counts(
            protection.labels_of(problem), groups, len(classes["classes"])
        )
        noisy = noisy_total(own, "classes", messages.unit_of(dataset))
        totals = dataset.releases.usable_counts(noisy, config.agents)
        return {**numbers, "classes": np.ceil(totals).astype(int)}

    site = _setup.site_of(config, connection)._replace(
        total=exact_total, noisy_total=total_of_mean, sites=len(connection.entries)
    )
    if has_begun:
        site = reading.continuing(directory, site)
    dataset = _setup.read(config, connection, site)
    config = reading.with_choices(config, dataset, given)
    dataset, stopping = _setup.hold_out(config, dataset, connection)
    run = _setup.build(config, given, dataset, connection, count)
    problem = _setup.problem_of(run)
    for note in trainer.notes(run):
        hosts.note(f"note: {note}")
    compares = connection.flags.get("alone", True)
    if compares and not has_begun:
        hosts.note(
            "note: Afterwards, this site also trains alone for comparison, which can take as long "
            "again. To skip that, pass --noalone."
        )
    if stopping is not None:
        # The sites have a common model only at the end of a round.
        every = -(-run.data.steps_per_epoch // config.local_steps) * config.local_steps
        arguments = {**arguments, "validation": stopping.examples, "validate_every": every}
    # `train_at_site` refuses other settings for a run that has begun, whose files must then stay.
    if has_begun:
        _check_examples(run)
    else:
        _write_description(run, connection)
    sent = messages.with_guarantee(messages.of_run(dataset), run.data)
    params, model_state = problem.initial_variables()
    config = config.replace(weights=run.config.weights, gossip_rate=run.config.gossip_rate)
    step = dataclasses.replace(problem.parts_of(run), wants_masks=config.secure_sums).step
    with preparation.as_in_training(config):
        result = train_at_site(
            step,
            params,
            _ordered_data(run, connection, sent, _setup.must_agree(config, code, dataset)),
            model_state=model_state,
            batch_size=None if run.privacy else run.data.padded_batch_size,
            steps=run.steps,
            seed=config.seed,
            groups=run.data.protected_groups,
            workdir=directory.path,
            checkpoint_every=config.checkpoint_every * run.data.steps_per_epoch,
            checkpoint_minutes=config.checkpoint_minutes,
            progress=config.progress and not config.quiet,
            **arguments,
        )
        ended = earlier_results.directory_of(directory, run.steps)
        own, consensus, row = _scores.evaluate(run, result, ended)
        if ended is not directory:
            hosts.note(
                f"note: The run in {directory.path} was extended, and keeps its later models. "
                f"These scores are those after --epochs={config.epochs}, without personalization."
            )
            return row
        _write_description(run, connection)
        row = _scores.save(run, own, consensus, row, number)
        if compares and "comparison" not in row:
            row |= _scores.compare_with_alone(run, consensus, stopping)
            directory.write_json(_scores.FILE, row)
        return row


def _forget_sums(directory: RunDirectory) -> None:
    """Deletes the sums of a start that was refused, because the corrected command may change them.

    If another site has begun the run meanwhile, this site receives the sums from it.
    """
    for label in (_NUMBERS, "classes", "task-*"):
        for path in directory.path.glob(stored_sums.path_of(directory, label).name):
            with directory.lock():
                path.unlink()


def _check_examples(run: Run) -> None:
    """Raises ValueError if the examples of a stored run have changed, including its test examples."""
    # `train_at_site` can verify training examples that change in every reading.
    may_be_random = run.problem.train.may_be_random or run.problem.test.may_be_random
    if may_be_random or not site_task_file.exists(run.directory):
        return
    stored = site_task_file.read(run.directory).examples
    if stored not in ("", run.checksums["data"]["examples"]):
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


def _ordered_data(
    run: Run, connection: Connection, sent: Disclosure, settings: Mapping[str, Any]
) -> OrderedData:
    sampler = feeding.make_sampler(run)

    def order(epoch: int) -> tuple[np.ndarray, np.ndarray]:
        rows, mask = sampler.rows_and_mask(epoch)
        return rows[:, connection.site], mask[:, connection.site]

    dataset, steps = run.dataset, run.data.steps_per_epoch
    guarantee = run.data.guarantee
    return OrderedData(
        dataset.train, dataset.given, steps, order, sent, guarantee, settings, connection.flags
    )


def _write_description(run: Run, connection: Connection) -> None:
    number = connection.site
    _setup.problem_of(run).write_task(run)
    if run.data.guarantee is not None:
        run.directory.write_json("privacy.json", run.data.guarantee._asdict())
    settings = dataclasses.asdict(run.config) | {"made_with": provenance.made_with()}
    examples = run.checksums["data"]["examples"]
    site_task_file.write(
        run.directory,
        site_task_file.SiteTaskFile(settings, connection.names[number], number, examples),
    )
