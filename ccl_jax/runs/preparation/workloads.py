"""The data, the model and the evaluation of a run, which are those of images or of a task.

Code that serves both kinds of runs asks `Run.workload`, and trains with `trainer.make_fitter`.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

import jax

from ccl_jax import lowering, models
from ccl_jax.runs.preparation import agent_groups
from ccl_jax.runs.preparation.model_kinds import Seen
from ccl_jax.runs.preparation.task_model import PreparedTask
from ccl_jax.training import FunctionalModel, as_functional
from ccl_jax.training.scorer import Variables

if TYPE_CHECKING:
    from ccl_jax.runs.preparation._run import Run

PyTree = Any


class Workload(Protocol):
    """The properties of a run that depend on its kind of data."""

    @property
    def class_names(self) -> tuple[str, ...]:
        """The names of the classes; empty if the examples have no class labels."""

    @property
    def test_size(self) -> int:
        """The number of examples on which each model is evaluated."""

    @property
    def tested_agents(self) -> int:
        """The number of agents whose models are evaluated on all of these examples."""

    @property
    def start_bytes(self) -> int:
        """The bytes that each agent sends before the first step, to compute the initial model."""

    @property
    def notes(self) -> tuple[str, ...]:
        """Warnings about the model, one line each."""

    def describe(self, size: str) -> str:
        """Returns the names of the model and the data, given the model's size as text."""

    def model_to_trace(self) -> tuple[FunctionalModel, Variables, PyTree]:
        """Returns the trained model, with one agent's variables and inputs or their shapes."""

    def agents_that_fit(self) -> int | None:
        """Returns how many agents a device can compute at once; None if there is no known limit."""

    def see(self) -> Seen:
        """Computes `Run.seen`."""


@dataclasses.dataclass(frozen=True)
class ImageWorkload:
    """A built-in, registered or pretrained model on a dataset of images."""

    run: Run
    notes: tuple[str, ...] = ()

    @property
    def class_names(self) -> tuple[str, ...]:
        return self.run.dataset.class_names

    @property
    def test_size(self) -> int:
        return len(self.run.dataset.test_labels)

    @property
    def tested_agents(self) -> int:
        return self.run.config.agents

    @property
    def start_bytes(self) -> int:
        run = self.run
        return run.kind.start_bytes(run.config, run.seen, run.data)

    def describe(self, size: str) -> str:
        return f"{self.run.config.model}, {size}; {self.run.config.dataset}"

    def model_to_trace(self) -> tuple[FunctionalModel, Variables, PyTree]:
        model, dataset = self.run.seen
        images = jax.ShapeDtypeStruct((1, *dataset.image_shape), "float32")
        return as_functional(model), models.shapes(model, dataset.image_shape), images

    def agents_that_fit(self) -> int | None:
        limit = agent_groups.device_bytes(self.run.plan)
        return None if limit is None else step_memory(self.run).agents_at_once(limit)

    def see(self) -> Seen:
        run = self.run
        return run.shared_seen or run.kind.see(run.config, run.model, run.data)


@dataclasses.dataclass(frozen=True)
class TaskWorkload:
    """The examples, the model, the loss and the metrics of a registered task."""

    task: PreparedTask
    start_bytes: int = 0

    @property
    def class_names(self) -> tuple[str, ...]:
        return tuple(map(str, range(self.task.initial.num_classes or 0)))

    @property
    def test_size(self) -> int:
        return self.task.dataset.test.size

    @property
    def tested_agents(self) -> int:
        return len(self.task.evaluator.local_agents)

    @property
    def notes(self) -> tuple[str, ...]:
        return self.task.notes

    def describe(self, size: str) -> str:
        return f"task {self.task.definition.name}, {size}"

    def model_to_trace(self) -> tuple[FunctionalModel, Variables, PyTree]:
        initial = self.task.initial
        return initial.model, initial.variables, initial.inputs

    def agents_that_fit(self) -> None:
        return None

    def see(self) -> NoReturn:
        raise ValueError(
            f"The task {self.task.definition.name} has no images. For a training loop of your own, "
            "pass its model and loss to ccl_jax.make_train_step."
        )


def step_memory(run: Run) -> agent_groups.StepMemory:
    """Estimates the memory of a run's training step on each of its devices."""
    parts = (run.seen, run.algorithm, run.network, run.objective, run.plan)
    with lowering.compiled_for(run.plan.platform):
        return agent_groups.estimate(*parts, run.data.padded_batch_size)
