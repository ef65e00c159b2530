"""A run whose parts are built and checked."""

import dataclasses
import functools
from typing import Any

import jax
import numpy as np
import optax

from ccl_jax import algorithms, lowering, models, training
from ccl_jax.data import augment, datasets
from ccl_jax.data.partition import Partition
from ccl_jax.devices import parallel
from ccl_jax.models import finetuning
from ccl_jax.network import Network
from ccl_jax.privacy import Mechanism
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning.backbones import Seen, see
from ccl_jax.runs.preparation import agent_groups, first_classifier, run_data, task_model
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.storage import unsaved
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import FunctionalModel, as_functional
from ccl_jax.training.scorer import Variables

PyTree = Any


@dataclasses.dataclass(frozen=True)
class Run:
    """A run whose parts are built and checked, as returned by `prepare`. No file is written yet.

    Attributes:
      config: The settings.
      directory: The run directory.
      data: The dataset and its partition among the agents.
      plan: The placement of the agents on devices.
      network: The `Network`.
      algorithm: The `Algorithm`.
      model: The model that each agent trains.
      objective: The loss that each agent minimizes.
      schedule: The learning rate as a function of the step.
      augmentation: The augmentation of one agent's training images.
      steps: The total number of steps over all epochs. With `budget_seconds`, it is replaced when
        training starts.
      class_counts: `[agents, classes]`, the numbers of training samples.
      checksums: The checksums of the data (`data`) and of the user's files and notebook cells
        (`own_code`, `method_code`). `pretrained` is the `backbones.identity` of a pretrained model.
      shared_seen: The value of `seen`, if it was computed for another run; see `with_seen`.
      task: The examples, the step and the evaluator of a run with the setting `task`; otherwise None.
      objects: The Python objects that replace settings.

    Example:
      >>> run = ccl_jax.prepare(ccl_jax.Config(dataset="digits", agents=4, epochs=1))
      >>> run.class_counts.shape, run.network.topology.name
      ((4, 10), 'ring')
    """

    config: Config
    directory: RunDirectory
    data: run_data.Data
    plan: parallel.Plan
    network: Network
    algorithm: algorithms.Algorithm
    model: finetuning.Model
    objective: training.Objective
    schedule: optax.Schedule
    augmentation: augment.Augmentation
    steps: int
    class_counts: np.ndarray
    checksums: dict[str, dict[str, str]]
    shared_seen: Seen | None = dataclasses.field(default=None, repr=False)
    task: task_model.PreparedTask | None = dataclasses.field(default=None, repr=False)
    objects: Objects = dataclasses.field(default_factory=Objects, repr=False)

    def with_seen(self, seen: Seen) -> "Run":
        """The same run with a `seen` that is already computed, such as a frozen backbone's features."""
        return dataclasses.replace(self, shared_seen=seen)

    def with_secret_noise(self) -> "Run":
        """The same run with secret batches and noise; see `ccl_jax.privacy.with_secret`."""
        if self.privacy is None:
            return self
        has_begun = self.config.resume and (self.directory.path / "config.json").exists()
        if has_begun and "privacy" not in self.directory.made_with():
            raise ValueError(
                f"{self.directory.path} began as a simulation, whose noise is derived from the seed, "
                "so it cannot be made private. Start a new run."
            )
        mechanism = dataclasses.replace(self.privacy, secret=True)
        return dataclasses.replace(
            self,
            data=dataclasses.replace(self.data, privacy=mechanism),
            objective=dataclasses.replace(self.objective, privacy=mechanism),
            checksums=self.checksums | {"privacy": {"randomness": "secret"}},  # For config.json.
            # A copy would otherwise compute the features of a frozen backbone again.
            shared_seen=vars(self).get("seen", self.shared_seen),
        )

    @property
    def partition(self) -> Partition:
        """The samples of each agent."""
        return self.data.partition

    @property
    def is_saved(self) -> bool:
        """Whether the run writes a run directory."""
        return not isinstance(self.directory, unsaved.NoDirectory)

    @property
    def privacy(self) -> Mechanism | None:
        """The mechanism of a run with `dp_epsilon`, which states its guarantee; otherwise None."""
        return self.data.privacy

    @functools.cached_property
    def seen(self) -> Seen:
        """Model and images as training sees them; of a pretrained network this may take a while."""
        if self.task is not None:
            raise ValueError(
                f"The task {self.task.definition.name} has no images. For a training loop of your own, "
                "pass its model and loss to ccl_jax.make_train_step."
            )
        return self.shared_seen or see(self.config, self.model, self.dataset)

    @functools.cached_property
    def agents_at_once(self) -> int | None:
        """The setting of this name, or the number that fits the devices; None if there is no limit."""
        if self.config.agents_at_once or self.task is not None:
            return self.config.agents_at_once
        limit = agent_groups.device_bytes(self.plan)
        return None if limit is None else step_memory(self).agents_at_once(limit)

    @property
    def start_bytes(self) -> int:
        """The bytes that each agent sends before the first step, to compute the initial model."""
        return 0 if self.task else first_classifier.message_bytes(self.config, self.seen)

    @property
    def test_size(self) -> int:
        """The number of examples on which each model is evaluated."""
        return self.task.dataset.test.size if self.task else len(self.dataset.test_labels)

    def describe_exchange(self) -> str | None:
        """What sites send each other, once the step is traced; None if the data are in one place."""
        return self.data.location.describe_exchange(self.config, self.network)

    @property
    def dataset(self) -> datasets.Dataset | datasets.StreamedDataset:
        """Where images come from."""
        return self.data.dataset


def model_to_trace(run: Run) -> tuple[FunctionalModel, Variables, PyTree]:
    """Returns the trained model, with one agent's variables and inputs or their shapes."""
    if run.task is not None:
        initial = run.task.initial
        return initial.model, initial.variables, initial.inputs
    model, dataset = run.seen
    images = jax.ShapeDtypeStruct((1, *dataset.image_shape), "float32")
    return as_functional(model), models.shapes(model, dataset.image_shape), images


def step_memory(run: Run) -> agent_groups.StepMemory:
    """Estimates the memory of a run's training step on each of its devices."""
    parts = (run.seen, run.algorithm, run.network, run.objective, run.plan)
    with lowering.compiled_for(run.plan.platform):
        return agent_groups.estimate(*parts, run.data.padded_batch_size)
