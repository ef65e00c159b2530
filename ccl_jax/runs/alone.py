"""Trains the task of a joint run on the examples of one site, for comparison."""

import contextlib
import dataclasses
import math
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import jax

from ccl_jax import privacy, tasks
from ccl_jax._core.settings import DEVICES, NETWORK, OUTPUT
from ccl_jax.data.examples import Examples
from ccl_jax.devices import parallel
from ccl_jax.runs import api, fitting, preparation
from ccl_jax.runs.adapters.tasks import TaskProblem
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import building
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.storage import signals, unsaved
from ccl_jax.runs.trackers import Trackers
from ccl_jax.training import TrainState
from ccl_jax.training.scorer import Variables

# Further settings that concern other sites, or the examples that the joint run has already selected.
_OF_JOINT_RUN = (
    *("lambda_m", "lambda_d", "feature_loss", "lambda_warmup_epochs", "cross_neighbors"),
    *("gossip_rate", "gossip_batch_stats", "logit_adjustment", "final_merge", "merge_at"),
    *("validation", "train_samples", "test_samples", "personalize"),
    *vars(privacy.PrivacySettings()),
)


class Stopping(NamedTuple):
    """The examples whose loss selects an epoch, and the number of worse epochs that end the run."""

    examples: Examples
    epochs: int


def train(
    config: Config, dataset: tasks.TaskDataset, folder: Path, stopping: Stopping | None = None
) -> Variables:
    """Returns the trained variables of a site that trains without messages and without noise.

    Args:
      config: The settings of the joint run.
      dataset: The examples that it has selected, with only this site's training examples.
      folder: Holds the checkpoints until the training ends, so that an interrupted call continues.
      stopping: The early stopping, if the joint run has one.
    """
    held_out = dataclasses.replace(stopping.examples if stopping else dataset.test, clients=None)
    dataset = dataclasses.replace(dataset.for_rows(dataset.train.size), test=held_out)
    own = _settings(config, dataset).replace(eval_every=1 if stopping else config.epochs)
    directory = unsaved.NoDirectory()
    with preparation.as_in_training(own):
        # The joint run has selected these examples, and has already kept their copies apart.
        problem = TaskProblem.of(
            api.make_request(own, directory), dataclasses.replace(dataset, separates=False)
        )
        run = building.build(directory, problem, parallel.Plan(1), Objects())
        fitter = _StoppingFitter(run, stopping.epochs) if stopping else fitting.Fitter(run)
    # A checkpoint would lack the best model, and a private run must store no model without noise.
    is_saved = stopping is None and config.dp_epsilon is None
    with (
        preparation.as_in_training(own),
        signals.stop_signals() as stop,
        Trackers(run.directory, dataclasses.asdict(own), own.label) as trackers,
        Checkpoints(folder / str(run.steps)) if is_saved else unsaved.NoCheckpoints() as saved,
        contextlib.suppress(_Plateau),
    ):
        trained = fitting.train(fitter, saved, trackers, stop)
    shutil.rmtree(folder, ignore_errors=True)
    stacked = fitter.best if isinstance(fitter, _StoppingFitter) else trained.models
    return jax.tree.map(lambda x: x[0], stacked)


def _settings(config: Config, dataset: tasks.TaskDataset) -> Config:
    defaults: dict[str, Any] = {
        field.name: field.default
        for field in dataclasses.fields(Config)
        if field.metadata["group"] in (NETWORK, DEVICES, OUTPUT) or field.name in _OF_JOINT_RUN
    }
    for name in ("local_steps", "checkpoint_minutes"):
        del defaults[name]
    if dataset.task.length is not None:  # The task chooses a size for this site's examples.
        defaults["batch_size"] = 0
    return config.replace(**defaults | {"agents": 1, "partition": "iid", "quiet": True})


class _Plateau(Exception):
    """Ends a run whose loss no longer improves."""


class _StoppingFitter(fitting.Fitter):
    """Keeps the model with the lowest held-out loss as `best`, with leaves `[1, ...]`."""

    def __init__(self, run: preparation.Run, patience: int) -> None:
        super().__init__(run)
        self._patience, self._lowest, self._worse = patience, math.inf, 0
        self.best = jax.tree.map(lambda x: x[None], run.problem.start(run).variables)

    def evaluate(self, state: TrainState) -> dict[str, float]:
        scores = super().evaluate(state)
        self._worse += 1
        if scores["consensus_loss"] < self._lowest:
            # The next step reuses the buffers.
            self.best = jax.tree.map(lambda x: x.copy(), self.fetch_models(state))
            self._lowest, self._worse = scores["consensus_loss"], 0
        if self._worse >= self._patience:
            raise _Plateau
        return scores
