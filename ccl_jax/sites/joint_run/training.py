"""Trains a run with `train_at_site`, and writes the files from which its models are loaded."""

import dataclasses
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.data.examples import Examples
from ccl_jax.devices import hosts
from ccl_jax.runs import preparation, trainer
from ccl_jax.runs.preparation import Run, feeding
from ccl_jax.runs.storage import site_task_file
from ccl_jax.sites.arrays import OrderedData, SiteResult, train_at_site
from ccl_jax.sites.driver import earlier_results
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.joint_run import final_models, sums
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

PyTree = Any


class Setup(NamedTuple):
    """The parts of a run that depend on its kind of data.

    Attributes:
      parts: The parts of the step.
      state: The argument of `train_at_site`, and so is `model_state`.
      examples: The examples that the step reads. The run's partition selects among them.
      validation: The examples for early stopping, if the run has it.
      checksum: The checksum of the training and test examples, for site_task.json.
      disclosure: The messages of the run.
      settings: The values that the sites compare in addition to those of `train_at_site`.
      score: Evaluates a final model on this site's test examples.
      given: As in `OrderedData`, and so is `digest`.
    """

    parts: StepParts
    state: PyTree
    model_state: PyTree
    examples: Examples
    validation: Examples | None
    checksum: str
    disclosure: Disclosure
    settings: Mapping[str, Any]
    score: final_models.Score
    given: Any
    digest: str = ""


class Outcome(NamedTuple):
    """The result of `train`.

    Attributes:
      scores: The scores of the final models, which stay at this site.
      consensus: The trained variables of the consensus model.
      summary: The summary of `train_at_site`.
      is_saved: False if the run has been extended since, and keeps its later models.
    """

    scores: Row
    consensus: Variables
    summary: dict[str, Any]
    is_saved: bool


def train(run: Run, setup: Setup, connection: Connection, arguments: Mapping[str, Any]) -> Outcome:
    """Trains to the end of the run, and evaluates and saves the final models.

    Args:
      run: The run of all sites, with this site's examples only.
      setup: Its other parts.
      connection: The information with which this site connects.
      arguments: The same information as arguments of `train_at_site`.
    """
    for note in trainer.notes(run):
        hosts.note(f"note: {note}")
    # `train_at_site` refuses other settings for a run that has begun, whose files must then stay.
    if not (is_resumed := sums.has_begun(run.directory)):
        _write_description(run, setup, connection)
    with preparation.as_in_training(run.config):
        result = _train_at_site(run, setup, connection, arguments)
        ended = earlier_results.directory_of(run.directory, run.steps)
        own, consensus, row = final_models.select(run, setup.parts, result, ended)
        row |= setup.score("own", own) | setup.score("consensus", consensus)
        if ended is not run.directory:
            hosts.note(
                f"note: The run in {run.directory.path} was extended, and keeps its later models. "
                f"These scores are those after --epochs={run.config.epochs}, without personalization."
            )
            return Outcome(row, consensus, result.summary, is_saved=False)
        if is_resumed:
            _write_description(run, setup, connection)
        row = final_models.save(run, own, consensus, row, connection.site, setup.score)
    return Outcome(row, consensus, result.summary, is_saved=True)


def _train_at_site(
    run: Run, setup: Setup, connection: Connection, arguments: Mapping[str, Any]
) -> SiteResult:
    config, epoch_steps, sampler = run.config, run.data.steps_per_epoch, feeding.make_sampler(run)

    def order(epoch: int) -> tuple[np.ndarray, np.ndarray]:
        rows, mask = sampler.rows_and_mask(epoch)
        return rows[:, connection.site], mask[:, connection.site]

    data = OrderedData(
        setup.examples,
        setup.given,
        epoch_steps,
        order,
        setup.disclosure,
        run.data.guarantee,
        sums.as_flags(setup.settings),
        connection.flags,
        setup.digest,
    )
    if setup.validation is not None:
        # The sites have a common model only at the end of a round.
        every = -(-epoch_steps // config.local_steps) * config.local_steps
        arguments = {**arguments, "validation": setup.validation, "validate_every": every}
    # The notes of the run know the sizes of the batches.
    parts = dataclasses.replace(setup.parts, warns_of_masks=False)
    return train_at_site(
        parts.step,
        setup.state,
        data,
        model_state=setup.model_state,
        batch_size=None if run.privacy else run.data.padded_batch_size,
        steps=run.steps,
        seed=config.seed,
        groups=run.data.protected_groups,
        workdir=run.directory.path,
        checkpoint_every=config.checkpoint_every * epoch_steps,
        checkpoint_minutes=config.checkpoint_minutes,
        progress=config.progress and not config.quiet,
        **arguments,
    )


def _write_description(run: Run, setup: Setup, connection: Connection) -> None:
    run.problem.write(run)
    if run.data.guarantee is not None:
        run.directory.write_json("privacy.json", run.data.guarantee._asdict())
    site, settings = connection.site, trainer.settings_to_store(run)
    content = site_task_file.SiteTaskFile(settings, connection.names[site], site, setup.checksum)
    site_task_file.write(run.directory, content)
