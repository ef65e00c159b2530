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
from ccl_jax.runs.adapters.tasks import TaskProblem, reading
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import building
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.storage import signals, unsaved
from ccl_jax.runs.trackers import Trackers
from ccl_jax.training import TrainState
from ccl_jax.training.evaluator import Evaluator
from ccl_jax.training.scorer import Variables

# Further settings that concern other sites, or the examples that the joint run has already selected.
_OF_JOINT_RUN = (
    *("lambda_m", "lambda_d", "feature_loss", "lambda_warmup_epochs", "cross_neighbors"),
    *("gossip_rate", "gossip_batch_stats", "logit_adjustment", "final_merge", "merge_at"),
    *("validation", "train_samples", "test_samples", "personalize"),
    *vars(privacy.PrivacySettings()),
)
_ONE_AGENT: dict[str, Any] = {"agents": 1, "partition": "iid", "quiet": True}


class Stopping(NamedTuple):
    """The examples whose loss selects an epoch, and the number of worse epochs that end the run."""

    examples: Examples
    epochs: int


class Trained(NamedTuple):
    """The model of one site.

    Attributes:
      variables: Its trained variables.
      evaluator: That of the joint run's test examples, if the model differs from the joint one.
    """

    variables: Variables
    evaluator: Evaluator | None


def train(
    config: Config, dataset: tasks.TaskDataset, folder: Path, stopping: Stopping | None = None
) -> Trained:
    """Trains without messages and without noise. For a table, the site also has its own preprocessing.

    Args:
      config: The settings of the joint run.
      dataset: The examples that it has selected, with only this site's training examples.
      folder: Holds the checkpoints until the training ends, so that an interrupted call continues.
      stopping: The early stopping, if the joint run has one.
    """
    has_own_model = dataset.is_table and not config.init_from
    if has_own_model:
        config, dataset, stopping = _with_own_preprocessing(config, dataset, stopping)
    test = dataset.test
    held_out = dataclasses.replace(stopping.examples if stopping else test, clients=None)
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
    evaluator = run.evaluation.evaluator.on_others(test) if has_own_model else None
    return Trained(jax.tree.map(lambda x: x[0], stacked), evaluator)


def _with_own_preprocessing(
    config: Config, dataset: tasks.TaskDataset, stopping: Stopping | None
) -> tuple[Config, tasks.TaskDataset, Stopping | None]:
    from ccl_jax.tasks.tabular import single_site  # Arrow starts threads when it is imported.

    joint, usual = dataset.task.model.preprocessing, dataset.task.length
    own = single_site.fit(joint, dataset.train)
    train, test = (single_site.encoded(x, joint, own) for x in (dataset.train, dataset.test))
    dataset = dataclasses.replace(
        dataset, train=train, test=test, preprocessing=own.to_json(), is_public=False
    )
    if stopping:
        stopping = stopping._replace(examples=single_site.encoded(stopping.examples, joint, own))
    is_usual = usual is not None and config.epochs == usual.epochs
    return reading.with_choices(config, dataset, () if is_usual else ["epochs"]), dataset, stopping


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
    if dataset.is_table and dataset.task.model.preprocessing.weights:
        # After a private run, the settings of its gradient steps would be refused for an exact fit.
        return Config(task=config.task, model=config.model, epochs=1, **_ONE_AGENT)
    return config.replace(**defaults | _ONE_AGENT)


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
