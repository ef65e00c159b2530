"""Checks a change of the shared model with the metric that the user cares about.

A lower loss can come with a worse metric, for example if the model stops predicting a rare class. The
loss still ranks the changes, because a metric of a few examples is too coarse for that.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import numpy as np

from ccl_jax.data.examples import Reader
from ccl_jax.training import scores
from ccl_jax.training.library.personalization.passes import Agent, Results
from ccl_jax.training.metrics import Metric
from ccl_jax.training.scorer import Scorer

PyTree = Any

# A shift leaves a metric such as the AUC unchanged, up to rounding.
_ROUNDING = 1e-6


class _Rows(Reader):
    """Some examples of an agent. Padding their batches avoids a compilation for each length."""

    has_weights = True

    def __init__(self, agent: Agent, rows: np.ndarray) -> None:
        self._agent, self._rows, self.size = agent, rows, len(rows)

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[PyTree, ...]:
        return self._agent.examples.take(self._rows[rows], epoch)

    def batch(self, rows: np.ndarray, mask: np.ndarray | None = None, epoch: int = 0) -> Any:
        return self._agent.batch(self._rows[rows[0]])


@dataclasses.dataclass(frozen=True)
class MetricCheck:
    """Compares models by a metric on the examples of an agent."""

    agent: Agent
    metric: Metric

    def holds(
        self, before: Sequence[PyTree], after: Sequence[PyTree], rows: Sequence[np.ndarray]
    ) -> bool:
        """Whether the metric is defined and no worse after a change. Each model has its own rows."""
        if self.metric.name == "loss":
            return True
        old, new = (self.metric.sign * self._value(models, rows) for models in (before, after))
        return new >= old - _ROUNDING * abs(old)

    def class_weights(self, results: Sequence[Results]) -> np.ndarray | float:
        """Returns the factors with which the losses of these examples agree with the metric."""
        is_plain = not self.agent.task.objective.class_weights and results[0].labels is not None
        if self.metric.name != "balanced_accuracy" or not is_plain:
            return 1.0
        labels = np.concatenate([np.asarray(x.labels) for x in results])
        _, classes, counts = np.unique(labels, return_inverse=True, return_counts=True)
        return len(labels) / counts[classes]

    @functools.cached_property
    def _scorer(self) -> Scorer:
        agent = self.agent
        return Scorer(agent.task, agent.variables, agent.batch(np.zeros(1, int)), [self.metric])

    def _value(self, models: Sequence[PyTree], rows: Sequence[np.ndarray]) -> float:
        agent, totals = self.agent, []
        shared, model_state = agent.variables
        for trained, tested in zip(models, rows, strict=True):
            variables = (agent.layout.complete(trained, shared), model_state)
            totals.append(self._scorer.totals(variables, _Rows(agent, tested)))
        return self._scorer.compute(scores.join(totals), scores.apply_if_defined)[self.metric.name]
