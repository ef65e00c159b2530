"""Decides by two-fold cross-validation which changes of the shared model help an agent.

Each change is fitted to one half of the agent's training examples, and tested on the other half. The
shared model has been trained on both halves, which biases the test in its favour.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ccl_jax import _messages
from ccl_jax._library.personalization import shift, tuning
from ccl_jax._library.personalization.passes import Agent, Results, Task
from ccl_jax.randomness import Stream, generator
from ccl_jax.training import scorer

PyTree = Any

NOT_PRIVATE = (
    "A personal model is not differentially private, because it is fitted to its agent's examples "
    "without noise. Protect it like these examples."
)

_SHIFTS = (0.25, 0.5, 1.0)
_FINE_TUNINGS = (0.125, 0.25, 0.5, 1.0)

# A standard error from fewer independent examples or groups is too uncertain to decide anything.
_FEWEST_GROUPS = 10
# A gain must exceed 1 + 20 / n standard errors. Losses are skewed, so a small sample often lacks the
# rare examples on which a change is much worse, and then underestimates the error.
_SMALL_SAMPLE = 20
# More tested examples in each half would cost more than the fine-tuning, and hardly change the choice.
_MOST_TESTED = 512


class PersonalModel(NamedTuple):
    """The result of `personalize`. If both strengths are 0, the parameters are the shared ones.

    Attributes:
      params: The personal parameters. The model state is that of the shared model.
      shift: The factor of the logarithms of the class frequencies that were added to the logits.
      fine_tuning: The fraction of the way from the shared model to the fine-tuned one.
    """

    params: PyTree
    shift: float
    fine_tuning: float


@dataclasses.dataclass(frozen=True)
class _Halves:
    """The examples of an agent in two random halves, which share no group."""

    agent: Agent
    rows: tuple[np.ndarray, np.ndarray]
    groups: np.ndarray

    @property
    def tested(self) -> list[np.ndarray]:
        """The rows on which the models of the first and of the second half are tested."""
        return [rows[:_MOST_TESTED] for rows in reversed(self.rows)]

    def test(self, models: Sequence[PyTree]) -> list[Results]:
        """Evaluates the trainable parameters that belong to each half on the other half."""
        return list(map(self.agent.evaluate, models, self.tested))

    def best(
        self,
        strengths: Sequence[float],
        models_of: Callable[[float], Sequence[PyTree]],
        baseline: Sequence[Results],
    ) -> float:
        """Returns the strength with the largest reliable gain over the baseline; 0 if none has one."""
        gains = {x: self._reliable_gain(baseline, self.test(models_of(x))) for x in strengths}
        return max((x for x in strengths if gains[x] > 0), key=gains.__getitem__, default=0.0)

    def _reliable_gain(self, before: Sequence[Results], after: Sequence[Results]) -> float:
        """Returns the mean decrease of the loss of a group, minus a margin for its error."""
        decreases = np.concatenate(
            [x.losses - y.losses for x, y in zip(before, after, strict=True)]
        )
        is_counted = np.concatenate([x.weights for x in before]) > 0
        groups = self.groups[np.concatenate(self.tested)][is_counted]
        by_group = np.bincount(np.unique(groups, return_inverse=True)[1], decreases[is_counted])
        if len(by_group) < _FEWEST_GROUPS or not np.isfinite(by_group).all():
            return -math.inf
        margin = 1 + _SMALL_SAMPLE / len(by_group)
        return by_group.mean() - margin * by_group.std(ddof=1) / math.sqrt(len(by_group))


def adapt(
    task: Task,
    variables: scorer.Variables,
    examples: scorer.Examples,
    batch_size: int,
    groups: np.ndarray | None,
    seed: int,
) -> PersonalModel:
    """Returns the personal model of one agent; `personalize` documents the arguments."""
    shared = PersonalModel(variables[0], 0.0, 0.0)
    names, groups = np.unique(
        np.arange(examples.size) if groups is None else groups, return_inverse=True
    )
    if len(names) < _FEWEST_GROUPS:
        return shared
    rng = generator(Stream.PERSONALIZATION, seed)
    agent = Agent(task, jax.device_put(variables), examples, batch_size)
    halves = _split(agent, groups, rng)
    trained = agent.layout.trained(agent.variables[0])
    baseline = halves.test([trained, trained])
    if not all(np.isfinite(results.losses).all() for results in baseline):
        _messages.warn(
            "The loss of the shared model is not finite on some of an agent's examples, so the agent "
            "keeps that model. Check its examples for missing values."
        )
        return shared

    shift_strength, trained = _with_shift(halves, trained, baseline)
    tuning_strength = 0.0
    if not _has_one_class(baseline):
        if shift_strength:
            baseline = halves.test([trained, trained])
        tuning_strength, trained = _with_fine_tuning(halves, trained, baseline, rng)
    params = agent.layout.complete(trained, variables[0])
    return PersonalModel(params, shift_strength, tuning_strength)


def _split(agent: Agent, groups: np.ndarray, rng: np.random.Generator) -> _Halves:
    half_of_group = rng.permutation(groups.max() + 1) % 2
    order = rng.permutation(len(groups))
    is_first = half_of_group[groups[order]] == 0
    return _Halves(agent, (order[is_first], order[~is_first]), groups)


def _has_one_class(results: Sequence[Results]) -> bool:
    """Fine-tuning would then rule out all other classes, and no held-out example would contradict it."""
    classes = {int(y) for x in results if x.labels is not None for y in x.labels[x.weights > 0]}
    return len(classes) == 1 and min(classes) >= 0


def _with_shift(
    halves: _Halves, trained: PyTree, baseline: Sequence[Results]
) -> tuple[float, PyTree]:
    agent = halves.agent
    bias = shift.find_bias(agent, trained, halves.tested[0][: agent.batch_size], baseline)
    if bias is None:
        return 0.0, trained
    # The baseline of the first half has the labels of the second.
    by_half = [shift.log_frequencies(results) for results in reversed(baseline)]

    def models_of(strength: float) -> list[PyTree]:
        return [shift.add(trained, bias, strength * each) for each in by_half]

    strength = halves.best(_SHIFTS, models_of, baseline)
    return strength, shift.add(trained, bias, strength * shift.log_frequencies(*baseline))


def _with_fine_tuning(
    halves: _Halves, trained: PyTree, baseline: Sequence[Results], rng: np.random.Generator
) -> tuple[float, PyTree]:
    agent = halves.agent
    size = tuning.step_size(agent, trained, np.concatenate(halves.rows), rng)
    changes = [tuning.fine_tune(agent, trained, rows, size, rng) for rows in halves.rows]

    def models_of(strength: float) -> list[PyTree]:
        # The final model adds both of these parts, so each half is tested with its own part.
        return [optax.tree.add_scale(trained, strength / 2, x) for x in changes]

    strength = halves.best(_FINE_TUNINGS, models_of, baseline)
    if not strength:  # The changes may not be finite.
        return 0.0, trained
    return strength, optax.tree.add_scale(trained, strength / 2, optax.tree.add(*changes))
