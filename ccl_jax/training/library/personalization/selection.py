"""Decides by two-fold cross-validation which changes of the shared model help an agent.

Each change is fitted to one half of the agent's training examples, and tested on the other half. The
result is one of these two tested models, because a combination of them can be much worse than either.
The shared model has been trained on both halves, which biases the test in its favour.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ccl_jax._core import messages
from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data.examples import Reader, records_of
from ccl_jax.training import scorer
from ccl_jax.training.library.personalization import shift, tuning
from ccl_jax.training.library.personalization.metric_check import MetricCheck
from ccl_jax.training.library.personalization.passes import Agent, Results, Task
from ccl_jax.training.metrics import Metric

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
# The fine-tuning of both halves draws fewer examples than this.
_MOST_USED = 8192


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
    """The examples of an agent in two random halves, which share no group.

    A sequence of models has the trainable parameters that were fitted to the first and the second half.
    """

    agent: Agent
    rows: tuple[np.ndarray, np.ndarray]
    groups: np.ndarray
    metric: MetricCheck

    @property
    def tested(self) -> list[np.ndarray]:
        """The rows on which the models of the first and of the second half are tested."""
        return [rows[:_MOST_TESTED] for rows in reversed(self.rows)]

    def test(self, models: Sequence[PyTree]) -> list[Results]:
        """Evaluates the model of each half on the other half."""
        return list(map(self.agent.evaluate, models, self.tested))

    def best(
        self,
        strengths: Sequence[float],
        models_of: Callable[[float], Sequence[PyTree]],
        before: Sequence[PyTree],
    ) -> float:
        """Returns the strength with the largest reliable gain that does not worsen the metric, or 0."""
        baseline = self.test(before)
        gains = {x: self._reliable_gain(baseline, self.test(models_of(x))) for x in strengths}
        for strength in sorted(strengths, key=gains.__getitem__, reverse=True):
            if gains[strength] > 0 and self.metric.holds(before, models_of(strength), self.tested):
                return strength
        return 0.0

    def better_model(self, shared: PyTree, models: Sequence[PyTree]) -> PyTree | None:
        """Returns the model that gains most on its own test, unless neither beats the shared one."""
        pairs = zip(self.test([shared, shared]), self.test(models), strict=True)
        gains = [self._decreases([before], [after]).mean() for before, after in pairs]
        for half in np.argsort(gains)[::-1]:
            if gains[half] > 0 and self.metric.holds([shared], [models[half]], [self.tested[half]]):
                return models[half]
        return None

    def _decreases(self, before: Sequence[Results], after: Sequence[Results]) -> np.ndarray:
        """Returns the decrease of each example's loss, weighted as the metric weights its class."""
        decreases = [x.losses - y.losses for x, y in zip(before, after, strict=True)]
        return np.concatenate(decreases) * self.metric.class_weights(before)

    def _reliable_gain(self, before: Sequence[Results], after: Sequence[Results]) -> float:
        """Returns the mean decrease of the loss of a group, minus a margin for its error."""
        decreases = self._decreases(before, after)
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
    examples: Reader,
    batch_size: int,
    groups: np.ndarray | None,
    seed: int,
    metric: Metric,
) -> PersonalModel:
    """Returns the personal model of one agent; `personalize` documents the arguments."""
    unchanged = PersonalModel(variables[0], 0.0, 0.0)
    rng = generator(Stream.PERSONALIZATION, seed)
    agent = Agent(task, jax.device_put(variables), examples, batch_size)
    rows = rng.permutation(examples.size)[:_MOST_USED]
    groups = _copies(agent, rows) if groups is None else np.asarray(groups)
    names, group_of_row = np.unique(groups[rows], return_inverse=True)
    if len(names) < _FEWEST_GROUPS:
        return unchanged
    is_first = (rng.permutation(len(names)) % 2 == 0)[group_of_row]
    halves = _Halves(agent, (rows[is_first], rows[~is_first]), groups, MetricCheck(agent, metric))
    shared = agent.layout.trained(agent.variables[0])
    baseline = halves.test([shared, shared])
    if not all(np.isfinite(results.losses).all() for results in baseline):
        messages.warn(
            "The loss of the shared model is not finite on some of an agent's examples, so the agent "
            "keeps that model. Check its examples for missing values."
        )
        return unchanged

    shift_strength, models = _with_shift(halves, shared, baseline)
    tuning_strength = 0.0
    if not _has_one_class(baseline):
        tuning_strength, models = _with_fine_tuning(halves, models, rng)
    if not (shift_strength or tuning_strength):
        return unchanged
    if (trained := halves.better_model(shared, models)) is None:
        return unchanged
    params = agent.layout.complete(trained, variables[0])
    return PersonalModel(params, shift_strength, tuning_strength)


def _copies(agent: Agent, rows: np.ndarray) -> np.ndarray:
    """Returns groups in which identical examples stay together, because they cannot test each other."""
    groups, first_rows = np.arange(agent.examples.size), dict[int, int]()
    for start in range(0, len(rows), agent.batch_size):
        some = rows[start : start + agent.batch_size]
        records = records_of(jax.tree.map(lambda x: np.asarray(x)[0], tuple(agent.batch(some))[:2]))
        for row, record in zip(some.tolist(), records, strict=False):
            groups[row] = first_rows.setdefault(hash(record), row)
    return groups


def _has_one_class(results: Sequence[Results]) -> bool:
    """Fine-tuning would then rule out all other classes, and no held-out example would contradict it."""
    classes = {int(y) for x in results if x.labels is not None for y in x.labels[x.weights > 0]}
    return len(classes) == 1 and min(classes) >= 0


def _with_shift(
    halves: _Halves, shared: PyTree, baseline: Sequence[Results]
) -> tuple[float, list[PyTree]]:
    agent = halves.agent
    bias = shift.find_bias(agent, shared, halves.tested[0][: agent.batch_size], baseline)
    if bias is None:
        return 0.0, [shared, shared]
    # The baseline of the first half has the labels of the second.
    by_half = [shift.log_frequencies(results) for results in reversed(baseline)]

    def models_of(strength: float) -> list[PyTree]:
        return [shift.add(shared, bias, strength * each) for each in by_half]

    strength = halves.best(_SHIFTS, models_of, [shared, shared])
    return strength, models_of(strength)


def _with_fine_tuning(
    halves: _Halves, models: list[PyTree], rng: np.random.Generator
) -> tuple[float, list[PyTree]]:
    agent = halves.agent
    changes = [
        tuning.fine_tune(agent, model, rows, tuning.step_size(agent, model, rows, rng), rng)
        for model, rows in zip(models, halves.rows, strict=True)
    ]

    def models_of(strength: float) -> list[PyTree]:
        pairs = zip(models, changes, strict=True)
        return [optax.tree.add_scale(model, strength, change) for model, change in pairs]

    strength = halves.best(_FINE_TUNINGS, models_of, models)
    return strength, models_of(strength) if strength else models  # The changes may not be finite.
