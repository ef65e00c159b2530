"""A task as a `Problem`."""

import copy
import dataclasses
import functools
import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

import jax
import numpy as np

from ccl_jax import privacy, tasks, trees
from ccl_jax._core import csv_rows
from ccl_jax._core.names import look_up
from ccl_jax.data import partition
from ccl_jax.data.examples import Examples
from ccl_jax.data.partition import Partition
from ccl_jax.devices import hosts
from ccl_jax.models import pretrained
from ccl_jax.runs.adapters.tasks import (
    _checks,
    _clients,
    _earlier_model,
    _privacy,
    reading,
    table_report,
)
from ccl_jax.runs.adapters.tasks._predictor import TaskPredictor
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.config import BY_CLIENT, TASK, Config
from ccl_jax.runs.fine_tuning import pinning
from ccl_jax.runs.inputs import Inputs
from ccl_jax.runs.preparation import Run, protection, provenance, run_inputs
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.problem import Learner, Problem, Request, Start, Testing
from ccl_jax.runs.storage import frozen_file, task_file
from ccl_jax.tasks import TaskDataset
from ccl_jax.training import FunctionalModel, custom_loss, trimming
from ccl_jax.training.custom_loss import LossFn
from ccl_jax.training.known_problems import Choices
from ccl_jax.training.library import step_parts
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

PyTree = Any


class TaskProblem(Problem):
    """Trains the model of a task on its examples. `Problem` documents the methods.

    Args:
      request: The settings.
      dataset: The examples as the task has returned them.

    Attributes:
      task: The task, with the model and the loss for these examples.
      initial: Its untrained model, with the frozen parameters of the run.
    """

    dataset: TaskDataset

    def __init__(self, request: Request, dataset: TaskDataset) -> None:
        self.config = config = request.config.replace(**dataset.label_settings)
        self._request, self._warnings = request, list[str]()
        dataset = dataclasses.replace(dataset, model=(config.model, config.train))
        self.task = task = dataset.task
        self.initial = _checks.initialize(task, dataset, config.seed)
        self.dataset = dataset = dataset.select(config.split_rules())
        self.train, self.test, self.notes = dataset.train, dataset.test, dataset.notes
        self.class_names = dataset.class_names(self.initial.num_classes or 0)
        self.client_names, self.releases = dataset.client_names, dataset.releases
        self.model, self.loss_fn, self.subject = task.model, task.loss_fn, f"task {task.name}"
        self.steps_per_epoch = task.length.steps if task.length else None
        self._is_resumed = config.resume and Checkpoints(request.directory.checkpoints).steps()
        self._layout = Layout(
            self.initial.variables[0], self.initial.model.trainable or task.trainable
        )
        self._drawn = self.initial
        self._restore_frozen()

    def _restore_frozen(self) -> None:
        """Takes the frozen parameters from the stored run, or from the model of `init_from`."""
        directory, layout, (params, model_state) = (
            self._request.directory,
            self._layout,
            self.initial.variables,
        )
        frozen = drawn = layout.frozen(params)
        if self._is_resumed:
            run_inputs.check_weights(directory, *self.initial[:3])
            frozen = frozen_file.read_params(directory, drawn, directory.checkpoints)
        elif layout.has_frozen:
            frozen = layout.frozen(self.initial_variables()[0])
        if all(map(np.array_equal, jax.tree.leaves(frozen), jax.tree.leaves(drawn))):
            return
        params = layout.complete(layout.select(params), frozen)
        self.initial = self.initial._replace(variables=(params, model_state))
        vars(self).pop("predictor", None)
        if not self.config.init_from:
            hosts.note(
                "warning: The task's frozen parameters have changed. The run continues with the "
                "original ones, which it has stored."
            )

    @classmethod
    def check_settings(cls, config: Config) -> None:
        tasks.get(config.data_name)
        look_up("partition", config.partition, dict.fromkeys([TASK, *partition.NAMES]))

    @classmethod
    def loss_of(cls, config: Config) -> LossFn | None:
        return config.task_for_labels().loss_fn

    @classmethod
    def fine_tuning_rate(cls, config: Config) -> float:
        choices = Choices(algorithm=config.algorithm, hyperparameters=config.hyperparameters())
        return tasks.text.learning_rate(config.train, choices.is_adaptive)

    @classmethod
    def identify_model(cls, config: Config) -> dict[str, str]:
        if not pretrained.source_of(config.model):
            return {}
        from ccl_jax.tasks.text import checkpoint  # It imports PyTorch.

        return checkpoint.identity(config.model)

    @classmethod
    def read(cls, config: Config) -> TaskDataset:
        return reading.read(config)

    @classmethod
    def of(cls, request: Request, dataset: Any = None) -> Self:
        config = request.config
        cls.check_settings(config)
        dataset = dataset or reading.read(config)
        if not isinstance(dataset, TaskDataset):
            raise ValueError(f"The task {config.task} has its own examples. Remove the dataset.")
        if config.dp_epsilon is not None and dataset.means and dataset.releases is None:
            # Several runs may share the examples that were read, but each has its own noise.
            releases = protection.releases_of(config, is_simulated=True)
            dataset = reading.read(config, tasks.Site(releases=releases))
        if config.resume and (stored := task_file.read(request.directory)):
            dataset = dataclasses.replace(dataset, separates=stored.separates_copies)
        return cls(request, dataset)

    @classmethod
    def restore(cls, request: Request, checkpoints: Path, checks_model: bool) -> TaskPredictor:
        config, files, module, _ = request
        pinning.check_unchanged(files, cls.identify_model(config))
        if module is not None:
            raise ValueError(f"The task {config.task} has its own model. Omit `model`.")
        stored = task_file.read(files) or task_file.TaskFile((), {}, None)
        task = tasks.get(config.data_name).for_data(stored.preprocessing)
        task = task.for_model(config.model, config.train)
        inputs = stored.inputs
        if inputs is None:
            inputs = reading.read_again(files, config).train.example_inputs()
        inputs = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), inputs)
        model, *initial = task.init(jax.random.key(config.seed), inputs)
        shapes = jax.eval_shape(lambda: step_parts.initial_variables(*initial))
        profile = tasks.profile.Profile(**stored.profile)
        predictor = TaskPredictor(task, model, shapes, inputs, stored.columns, profile)
        predictor.frozen = frozen_file.read_params(files, predictor.frozen, checkpoints)
        if checks_model:
            run_inputs.check_weights(files, model, shapes, inputs)
            run_inputs.check_loaded(files, config, model, shapes, inputs)
        return predictor

    def partition(self, config: Config, min_samples: int) -> Partition:
        if config.partition == TASK and self.train.clients is None:
            config = config.replace(partition="iid")
        if config.partition in BY_CLIENT:
            return _clients.divide(config, self.dataset)
        if config.partition == "iid":  # It needs no labels, of which some may be negative.
            return partition.iid(np.zeros(self.train.size, np.int32), config.agents, config.seed)
        if self.initial.num_classes is None:
            raise ValueError(
                f"--partition={config.partition} needs one class label per example, which the task "
                f"{self.task.name} does not declare. Remove --partition, or register the task with "
                "integer targets and num_classes."
            )
        return super().partition(config, min_samples)

    def divided(self, config: Config, shards: Partition) -> tuple[Self, dict[str, Any]]:
        problem, notes = copy.copy(self), _clients.notes(config, self.dataset)
        if config.alpha != Config.alpha and not config.partition.startswith("dirichlet"):
            notes.append("--alpha has no effect on a task without --partition=dirichlet.")
        problem.notes = (*self.notes, *notes)
        return problem, {"agent_by_client": _clients.agent_by_client(config, self.dataset, shards)}

    def checksums(self) -> dict[str, str]:
        return {"examples": self.dataset.checksum[:12]}

    def split_checksum(self, shards: Partition) -> str:
        return provenance.of_split((self.train.rows, self.test.rows), shards)

    def groups_to_protect(self, config: Config, shards: Partition) -> np.ndarray | None:
        return _privacy.groups_to_protect(config, self.dataset)

    def copies(self) -> np.ndarray:
        assert self.train.copies is not None
        return self.train.copies

    def privacy_terms(self, config: Config, data: Data) -> privacy.Terms:
        terms = _privacy.terms(config, self.dataset, data)
        return terms._replace(
            gaps=terms.gaps + _checks.gaps_of_start(config, self.task, self._drawn)
        )

    def inputs_of_model(self) -> Inputs:
        return super().inputs_of_model() | self._closed_over

    @functools.cached_property
    def _closed_over(self) -> Inputs:
        return run_inputs.of_weights(*self.initial[:3])

    def traced_functions(self, batch_size: int) -> dict[str, tuple[Any, ...]]:
        batch = self.train.batch(np.zeros((1, batch_size), int))
        forward, loss_fn = self.initial.model.forward, self.loss_fn

        def losses(variables: PyTree, inputs: PyTree, targets: PyTree, mask: jax.Array) -> PyTree:
            outputs = forward(variables, inputs)
            return (
                outputs if loss_fn is None else custom_loss.call(loss_fn, outputs, targets, mask)[0]
            )

        return {
            "model or loss": (losses, self.initial.variables, *trees.shapes_of_one(tuple(batch)))
        }

    @functools.cached_property
    def learner(self) -> Learner:
        (model, variables, inputs, _), layout = self.initial, self._layout
        counts = self._token_counts()
        fast = model if counts is None else trimming.trim(model, counts)

        def bind(frozen: PyTree) -> FunctionalModel:
            if not layout.has_frozen:
                return dataclasses.replace(fast, trainable=None)
            return dataclasses.replace(layout.bind(layout.freeze(fast), frozen), trainable=None)

        shapes = jax.eval_shape(lambda: self._trained(variables))
        examples = (self.train, self.test)
        frozen = layout.frozen(variables[0])
        return Learner(
            bind, frozen, shapes, inputs, *examples, (model, variables), self.task.num_classes
        )

    def _token_counts(self) -> np.ndarray | None:
        """Returns the lengths of all texts, unless the time of a step must not reveal them."""
        is_secret = self.config.dp_epsilon is not None or self.dataset.is_one_site
        if self.task.name != tasks.text.NAME or is_secret:
            return None
        return self.dataset.given[0]["attention_mask"].sum(axis=1)

    @property
    def testing(self) -> Testing:
        task = self.task
        return Testing(task.eval_batch_size, task.metrics, is_at_one_site=self.dataset.is_one_site)

    @functools.cached_property
    def predictor(self) -> TaskPredictor:
        profile = tasks.profile.Profile.of(self.dataset)
        return TaskPredictor(self.task, *self.initial[:3], self.dataset.columns, profile)

    def parts_of(self, run: Run) -> StepParts:
        """Returns the step of all parameters, including the frozen ones, as `make_train_step` would."""
        model = self.initial.model
        return dataclasses.replace(
            run.parts, model=model, trainable=model.trainable or self.task.trainable
        )

    def check(self, run: Run) -> None:
        trained = self.untrained_variables()
        self._warnings = _checks.of_training(run, self.parts_of(run), self.initial, trained)

    def untrained_variables(self) -> Variables:
        return self._trained(self.initial.variables)

    def locate(self, examples: Examples, position: int) -> str:
        return f"{self.dataset.locate(examples, position)} of the {self.subject}"

    def initial_variables(self) -> Variables:
        """Returns one agent's `(params, model_state)` before the first step, with the frozen ones."""
        if not self.config.init_from:
            return self.initial.variables
        drawn = self.predictor.join(*self.initial.variables)
        return self.predictor.split(_earlier_model.load(self._request, drawn, self.dataset))

    def start(self, run: Run) -> Start:
        return Start(self._trained(self.initial_variables()), jax.random.key(run.config.seed))

    def _trained(self, variables: Variables) -> Variables:
        return self._layout.select(variables[0]), variables[1]

    def describe(self, size: str) -> str:
        return f"{self.subject}, {size}"

    def warnings(self, run: Run) -> list[str]:
        if self.config.is_fitted_exactly and self.config.epochs > 1:
            return ["--model=linear is fitted exactly, so --epochs does not change it."]
        if not self.config.init_from:
            return self._warnings
        return [*self._warnings, _earlier_model.describe(self._request, self.task)]

    def write(self, run: Run) -> None:
        self.write_task(run)
        self.write_frozen(run)

    def write_task(self, run: Run) -> None:
        """Writes task.json, and for a table its test rows and any drafted schema."""
        assert run.untrained is not None
        dataset = self.dataset
        content = task_file.TaskFile(
            self.task.metrics,
            _checks.chance(self.task, run.untrained.scores, self.initial.num_classes),
            self.initial.inputs,
            dataset.sums,
            dataset.columns,
            dataset.preprocessing,
            self.predictor.profile._asdict(),
            dataset.separates,
        )
        task_file.write(run.directory, content)
        if dataset.draft is not None:
            run.directory.write_text("schema.toml", dataset.draft)
        if dataset.test_rows:
            csv_rows.write(text := io.StringIO(), [("file", "row"), *dataset.test_rows])
            run.directory.write_text("test_rows.csv", text.getvalue())

    def write_frozen(self, run: Run) -> None:
        """Writes the frozen parameters."""
        is_written = self._is_resumed and frozen_file.checksums(run.directory)
        if run.is_saved and not is_written:
            frozen_file.write(run.directory, self.learner.frozen)

    def report(self, run: Run, rows: Sequence[Row], variables: dict[str, PyTree]) -> None:
        if self.dataset.is_table and run.is_saved and hosts.is_first():
            mean = jax.tree.map(lambda x: x.mean(axis=0), jax.device_get(variables))
            table_report.of_simulation(run, self.predictor.split(mean))

    def summary_entries(self) -> dict[str, Any]:
        return {"task": self.task.name, "metrics": [x.to_json() for x in self.task.metrics]}
