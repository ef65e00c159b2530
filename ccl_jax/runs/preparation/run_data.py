"""The division of a problem's examples among the agents, and the guarantee that protects them."""

import dataclasses
import functools
import json
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ccl_jax import privacy
from ccl_jax.data import feeds, heterogeneity, partition
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.location import DataLocation
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.storage import formats

if TYPE_CHECKING:
    from ccl_jax.privacy import Guarantee, Mechanism, Releases, Terms

# Models hardly change in epochs of fewer steps.
_FEW_STEPS = 3
# Where no other batch size is asked for.
_USUAL_BATCH = 32
# The smallest shard of Flower's Dirichlet partition.
_FEWEST_SAMPLES = 10

UNLINKED_RECORDS = "Unlinked records of one person at several sites each spend this budget."


@dataclasses.dataclass(frozen=True)
class Data:
    """The data of a run, as the agents hold them.

    Attributes:
      dataset: The `Problem.dataset`.
      size: The number of training examples in this process. Those of other real sites have later
        positions.
      groups: `[size]`, the patient or other group of each; None if unknown.
      partition: The examples of each agent.
      report: The content of partition.json; see `describe`.
      notes: What a user should know of the data before training, one line each.
      batch_size: Samples per agent and step.
      sites: The sites, if each has its own images to train and test on.
      patients: `[agents]` numbers of protected groups, if the local data do not show them.
      fixed_steps: The setting `steps_per_epoch`.
      privacy: The mechanism that samples the batches of a private run; see `protection.protect`.
      terms: The terms of its guarantee.
      budget: The epsilon for which `privacy` was calibrated.
      init_from: The setting of this name. The guarantee includes that of the earlier model.
      releases: The noisy statistics of a private run, if it can have any.
      noisy_class_totals: The `class_totals` of a private simulation with balanced class weights.
      is_fold: Whether the run only serves cross-validation. Its guarantee is then not printed, because
        the final model, which is trained on all examples, may have a weaker one.
      period_steps: The mean steps of an epoch in a run with `budget_seconds`, once they are known.
      agent_batch_sizes: The batch size of each agent, if `site_batch_size` reduces any.
    """

    dataset: Any
    size: int
    groups: np.ndarray | None
    partition: partition.Partition
    report: dict[str, Any]
    notes: tuple[str, ...] = ()
    batch_size: int = _USUAL_BATCH
    sites: DataLocation | None = None
    patients: np.ndarray | None = None
    fixed_steps: int | None = None
    privacy: "Mechanism | None" = None
    terms: "Terms | None" = None
    budget: float | None = None
    init_from: str | None = None
    releases: "Releases | None" = None
    noisy_class_totals: np.ndarray | None = None
    is_fold: bool = False
    period_steps: Fraction | None = None
    agent_batch_sizes: tuple[int, ...] = ()

    @functools.cached_property
    def guarantee(self) -> "Guarantee | None":
        """The privacy statement of a private run; None for other runs."""
        if self.privacy is None or self.terms is None:
            return None
        stated = privacy.guarantee(self.privacy, self.budget or self.privacy.epsilon(), self.terms)
        if self.init_from:
            stated = privacy.after(guarantee_of_model(self.init_from), stated)
        if self.privacy.secret and self.releases and self.releases.seed is not None:
            stated = privacy.not_private(
                stated, "the noise of its statistics is derived from the seed"
            )
        return functools.reduce(privacy.not_private, self.terms.gaps, stated)

    @property
    def privacy_notes(self) -> list[str]:
        """The guarantee of a private run and any warnings about it, one line each."""
        if self.privacy is None or self.terms is None or self.guarantee is None:
            return []
        statement = [] if self.is_fold else [self.guarantee.statement]
        return [*privacy.mechanism_details(self.privacy), *statement, *self.terms.advice]

    @property
    def protected_groups(self) -> np.ndarray | None:
        """`[size]`, the group of each training example, if privacy protects groups; otherwise None."""
        if self.privacy is None or self.privacy.group_size is None:
            return None
        # A real site may lack the groups that the others have.
        return np.arange(self.size) if self.groups is None else self.groups

    @property
    def local_agents(self) -> list[int]:
        """The agents whose examples this process has."""
        return [k for k, shard in enumerate(self.partition.indices) if (shard < self.size).all()]

    @property
    def local_shards(self) -> list[np.ndarray]:
        """The examples of these agents."""
        return [self.partition.indices[agent] for agent in self.local_agents]

    @property
    def is_simulated(self) -> bool:
        """Whether this process has the data of all agents."""
        return len(self.local_agents) == self.partition.agents

    @property
    def groups_by_agent(self) -> list[np.ndarray]:
        """The group of each training example, for each agent of this process; [] without groups."""
        return [] if self.groups is None else [self.groups[shard] for shard in self.local_shards]

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps of an epoch."""
        if self.privacy is not None:
            return self.privacy.steps_per_epoch
        given = int(self.period_steps or 0) or self.fixed_steps
        return given or feeds.steps_per_epoch(self.partition, self.batch_size)

    @property
    def padded_batch_size(self) -> int:
        """The number of samples that a step computes for each agent, including padding."""
        if self.privacy is not None:
            return self.privacy.padded_batch_size
        return min(self.batch_size, int(self.partition.sizes.max()))

    @property
    def location(self) -> DataLocation:
        """Where the data are: at sites, or all in one place."""
        return self.sites or DataLocation()

    @property
    def class_totals(self) -> np.ndarray:
        """`[classes]` numbers of training examples, summed over all agents."""
        for totals in (self.noisy_class_totals, self.location.class_totals):
            if totals is not None:
                return totals
        return self.report["samples_by_agent_and_class"].sum(axis=0)


def divide(config: Config, problem: Problem) -> tuple[Problem, Data]:
    """Divides the examples among the agents of a simulation. Returns the problem as they see it."""
    # A shard has at least one batch, unless the shards determine the batch size.
    usual = 0 if problem.steps_per_epoch else _USUAL_BATCH
    shards = problem.partition(config, max(_FEWEST_SAMPLES, config.batch_size or usual))
    asked = batch_size_for(config, problem.steps_per_epoch, shards.sizes)
    if config.quantity_alpha is not None:
        smallest = asked or _USUAL_BATCH
        shards = heterogeneity.quantity_skew(shards, config.quantity_alpha, config.seed, smallest)
    batch_size, notes = choose_batch_size(asked, shards)
    # Exact averages need many rounds per step, so users choose few large steps on purpose.
    is_intended = config.algorithm == "tree-all-reduce" or config.steps_per_epoch
    if asked and (is_intended or not config.batch_size):
        notes = []
    problem, entries = problem.divided(config, shards)
    report = describe(shards, class_counts(problem, shards)) | entries
    return problem, of(config, problem, shards, report, batch_size, notes)


def of(
    config: Config,
    problem: Problem,
    shards: partition.Partition,
    report: dict[str, Any],
    batch_size: int,
    notes: Sequence[str] = (),
) -> Data:
    """Returns the data of a problem whose examples have been divided."""
    train, notes = problem.train, (*problem.notes, *notes)
    divided = (shards, report, notes, batch_size)
    return Data(
        problem.dataset, train.size, train.groups, *divided, fixed_steps=config.steps_per_epoch
    )


def class_counts(problem: Problem, shards: partition.Partition) -> np.ndarray:
    """Returns `[agents, classes]` numbers of examples; without classes, their numbers as one column."""
    if not problem.class_names or (labels := problem.train.labels) is None:
        return shards.sizes[:, None]
    counted = (labels[shard][labels[shard] >= 0] for shard in shards.indices)
    return np.stack([np.bincount(x, minlength=len(problem.class_names)) for x in counted])


def describe(shards: partition.Partition, counts: np.ndarray) -> dict[str, Any]:
    """Returns the entries of partition.json that every run has, given the `class_counts`."""
    return {
        "partition": shards.name,
        "samples": partition.size_summary(shards),
        "label_divergence": partition.label_divergence(counts[counts.any(axis=1)]),
        "samples_by_agent": shards.sizes,
        "samples_by_agent_and_class": counts,
    }


def batch_size_for(config: Config, steps_per_epoch: int | None, sizes: np.ndarray) -> int:
    """Replaces a batch size of 0 by the one that gives so many steps, for agents of these sizes."""
    if config.batch_size or not steps_per_epoch:
        return config.batch_size
    return -(-int(sizes.max()) // steps_per_epoch)


def choose_batch_size(asked: int, held: partition.Partition) -> tuple[int, list[str]]:
    """Returns the batch size, for 0 one that fits the data, and notes about it."""
    size, smaller = asked or _USUAL_BATCH, feeds.smaller_batch(held)
    steps = feeds.steps_per_epoch(held, size)
    if steps >= _FEW_STEPS or smaller >= size:
        return size, []
    if not asked:
        return smaller, [
            f"batch_size is {smaller}, because the largest agent has only {held.sizes.max()} samples."
        ]
    return size, [
        (
            f"an epoch has only {steps} step{'s' * (steps > 1)} with batch_size {size}; "
            f"--batch_size={smaller} gives {feeds.steps_per_epoch(held, smaller)} steps."
        )
    ]


def guarantee_of_model(path: str) -> "Guarantee | None":
    """Returns the guarantee of a run directory's or an export's model; None if it states none."""
    place = Path(path).expanduser()
    try:
        if place.is_dir():
            return formats.guarantee(json.loads((place / "privacy.json").read_bytes()))
        return formats.guarantee(json.loads(Path(f"{place}.json").read_bytes())["privacy"])
    except (OSError, ValueError, KeyError, TypeError):  # Loading the model reports damaged files.
        return None
