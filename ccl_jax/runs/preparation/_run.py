"""A run whose parts are built and checked."""

import dataclasses
import functools
import math
from typing import TYPE_CHECKING, Any

import numpy as np
import optax

from ccl_jax import algorithms, lowering, training
from ccl_jax.data.partition import Partition
from ccl_jax.devices import parallel
from ccl_jax.network import Network, Speeds
from ccl_jax.runs.config import Config
from ccl_jax.runs.inputs import Inputs
from ccl_jax.runs.preparation import agent_groups, run_data
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.storage import unsaved
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import device_rows
from ccl_jax.training.evaluation import Agents, Evaluation, Untrained, sample_of_agents
from ccl_jax.training.evaluator import Evaluator, Tested
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.procedure import Procedure

if TYPE_CHECKING:
    from ccl_jax.privacy import Mechanism


@dataclasses.dataclass(frozen=True)
class Run:
    """A run whose parts are built and checked, as returned by `prepare`. No file is written yet.

    Attributes:
      config: The settings.
      directory: The run directory.
      problem: The examples, with their model and loss.
      data: The division of the examples among the agents.
      plan: The placement of the agents on devices.
      procedure: The algorithm, the network, the objective and the schedule, which are also attributes
        of the run.
      steps: The total number of steps over all epochs. With `budget_seconds`, it is replaced when
        training starts.
      inputs: The checksums of its data and code; see `run_inputs`.
      objects: The Python objects that replace settings.
      untrained: The metrics of the untrained model, if the problem has asked for them.

    Example:
      >>> run = ccl_jax.prepare(ccl_jax.Config(dataset="digits", agents=4, epochs=1))
      >>> run.class_counts.shape, run.network.topology.name
      ((4, 10), 'ring')
    """

    config: Config
    directory: RunDirectory
    problem: Problem = dataclasses.field(repr=False)
    data: run_data.Data
    plan: parallel.Plan
    procedure: Procedure
    steps: int
    inputs: Inputs
    objects: Objects = dataclasses.field(default_factory=Objects, repr=False)
    untrained: Untrained | None = dataclasses.field(default=None, repr=False)

    def with_procedure(self, **changes: Any) -> "Run":
        """The same run with another `algorithm`, `network`, `objective` or `schedule`."""
        return dataclasses.replace(self, procedure=dataclasses.replace(self.procedure, **changes))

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
            self.with_procedure(objective=dataclasses.replace(self.objective, privacy=mechanism)),
            data=dataclasses.replace(self.data, privacy=mechanism),
        )

    @property
    def algorithm(self) -> algorithms.Algorithm:
        """The algorithm."""
        return self.procedure.algorithm

    @property
    def network(self) -> Network:
        """The graph, with its compression, faults and speeds."""
        return self.procedure.network

    @property
    def objective(self) -> training.Objective:
        """The loss that each agent minimizes."""
        return self.procedure.objective

    @property
    def schedule(self) -> optax.Schedule:
        """The learning rate as a function of the step."""
        return self.procedure.schedule

    @property
    def model(self) -> Any:
        """The model that each agent trains."""
        return self.problem.model

    @property
    def dataset(self) -> Any:
        """The data that the run trains on and is evaluated on. For images, this is a `Dataset`."""
        return self.problem.dataset

    @property
    def class_counts(self) -> np.ndarray:
        """`[agents, classes]`, the numbers of training samples."""
        return self.data.report["samples_by_agent_and_class"]

    @property
    def partition(self) -> Partition:
        """The samples of each agent."""
        return self.data.partition

    @property
    def is_saved(self) -> bool:
        """Whether the run writes a run directory."""
        return not isinstance(self.directory, unsaved.NoDirectory)

    @property
    def privacy(self) -> "Mechanism | None":
        """The mechanism of a run with `dp_epsilon`, which states its guarantee; otherwise None."""
        return self.data.privacy

    @functools.cached_property
    def parts(self) -> StepParts:
        """The step of the trained parameters, whose model holds the frozen ones."""
        learner = self.problem.learner
        return StepParts(
            **vars(self.procedure),
            model=learner.bind(learner.frozen),
            num_classes=learner.num_classes,
            agents_at_once=self.config.agents_at_once,
        )

    @functools.cached_property
    def agents_at_once(self) -> int | None:
        """The setting of this name, or the number that fits the devices; None if there is no limit."""
        if self.config.agents_at_once:
            return self.config.agents_at_once
        limit = agent_groups.device_bytes(self.plan)
        return None if limit is None else self.step_memory().agents_at_once(limit)

    def step_memory(self) -> agent_groups.StepMemory:
        """Estimates the memory of the training step on each device."""
        with lowering.compiled_for(self.plan.platform):
            return agent_groups.estimate(
                self.problem, self.parts, self.plan, self.data.padded_batch_size
            )

    @property
    def start_bytes(self) -> int:
        """The bytes that each agent sends before the first step, to compute the initial model."""
        return self.problem.start_bytes(self.config)

    def describe_exchange(self) -> str | None:
        """What sites send each other, once the step is traced; None if the data are in one place."""
        return self.data.location.describe_exchange(self.config, self.network)

    @functools.cached_property
    def tested_agents(self) -> list[int]:
        """The agents whose models are tested on all test examples."""
        if self.config.eval_all_agents or self.problem.testing.has_all_agents:
            return list(range(self.config.agents))
        return sample_of_agents(self.partition.sizes, self.problem.test.size, self.config.seed)

    @property
    def examples_per_evaluation(self) -> int:
        """The forward passes of these models and the consensus model on all test examples."""
        return (len(self.tested_agents) + 1) * self.problem.test.size

    @property
    def untrained_loss(self) -> float:
        """The test loss of the untrained model, or else that of guessing."""
        if self.untrained is None:
            return math.log(self.objective.num_classes)
        return self.untrained.scores["loss"]

    def tested(self, has_plain_loss: bool) -> Tested:
        """Returns the model with its loss; a plain one has no class weights or label smoothing."""
        learner, objective = self.problem.learner, self.objective
        weighting = () if has_plain_loss else (objective.class_weights, objective.label_smoothing)
        return Tested(learner.bind, learner.prepare, objective.loss_fn, *weighting)

    @functools.cached_property
    def evaluation(self) -> Evaluation:
        """Computes the recorded keys of the agents' models."""
        config, learner, testing = self.config, self.problem.learner, self.problem.testing
        evaluator = Evaluator(
            self.tested(testing.has_plain_loss),
            learner.shapes,
            learner.frozen,
            learner.test,
            testing.metrics,
            testing.batch_size,
            self.plan,
            device_rows.models_at_once(self.plan, config.agents, self.agents_at_once),
        )
        usual = Evaluation(evaluator, config.metrics(), self._agents(), self.untrained)
        return self.data.location.make_evaluation(usual)

    def _agents(self) -> Agents:
        config, agent_of = self.config, self.data.report.get("agent_by_client", {})
        owners = {k: agent_of[x] for k, x in enumerate(self.problem.client_names) if x in agent_of}
        if not self.problem.testing.by_class:
            return Agents(self.tested_agents, owners)
        is_slow = None
        if self.network.rates is not None:
            # Smaller batches even out the times of the network, so these are for whole batches.
            seconds = (
                Speeds(config.seconds_per_step or 0).for_agents(config.agents).seconds_per_step
            )
            is_slow = seconds > seconds.mean()
        return Agents(self.tested_agents, owners, self.class_counts, is_slow)
