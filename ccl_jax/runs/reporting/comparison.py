"""Compares training alone with training together, on the same test examples."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.statistics import CANNOT_TELL, NO_DIFFERENCE, Difference
from ccl_jax.runs.summary import number_format
from ccl_jax.training import class_metrics, jackknife, scores
from ccl_jax.training.metrics import ACCURACY, Metric
from ccl_jax.training.scorer import Variables

BETTER_TOGETHER, BETTER_ALONE = "better together", "better alone"

NEGLIGIBLE = 0.03
"""The verdict "no difference seen" requires an interval that rules out larger differences."""

# An interval needs so many independent examples, and for a class metric so many outside the main class.
_FEWEST_EXAMPLES, _FEWEST_OF_OTHER_CLASSES = 20, 5


class Comparison(NamedTuple):
    """The scores of training alone and together, and the second minus the first."""

    alone: float
    together: float
    difference: Difference
    metric: Metric = ACCURACY

    @property
    def verdict(self) -> str:
        """What the interval of the difference allows one to say."""
        verdict, low, high = self.difference.verdict, self.difference.low, self.difference.high
        scale = 1 if _is_proportion(self.metric) else abs(self.alone)
        if verdict == NO_DIFFERENCE and max(-low, high) > NEGLIGIBLE * scale:
            return CANNOT_TELL
        if verdict in (NO_DIFFERENCE, CANNOT_TELL):
            return verdict
        return BETTER_TOGETHER if self.metric.sign * self.difference.mean > 0 else BETTER_ALONE

    def cells(self) -> list[str]:
        """Returns the two scores, the difference with its interval, and the verdict."""
        scale, form = self.metric.scale, number_format(self.metric)
        both = [f"{scale * x:{form}}" for x in (self.alone, self.together)]
        mean, low, high = (f"{scale * x:+{form.replace('.4', '.2')}}" for x in self.difference[1:4])
        difference = mean if math.isnan(self.difference.low) else f"{mean} [{low}, {high}]"
        return [*both, "nan" if math.isnan(self.difference.mean) else difference, self.verdict]


class Measured(NamedTuple):
    """One metric of one model on some test examples.

    Attributes:
      values: `[1 + parts]`, its value on all these examples, and without each part of the jackknife.
      size: The number of independent examples that limits its precision.
      is_enough: Whether these suffice for an interval.
    """

    values: np.ndarray
    size: int
    is_enough: bool


class TestSets:
    """Scores models of a run on disjoint subsets of its test examples, each given by its positions."""

    def __init__(self, run: Run, subsets: Sequence[np.ndarray]) -> None:
        self._evaluator, self._metrics = run.evaluation.evaluator, run.config.metrics()
        self._test, self._subsets = run.problem.test, subsets
        self._part_of = jackknife.assign(self._test.size, self._test.groups, self._test.clients)
        self._cells = np.full(self._test.size, -1)
        for number, subset in enumerate(subsets):
            self._cells[subset] = number * jackknife.PARTS + self._part_of[subset]

    def measure(
        self, trained: Variables, unions: Sequence[Sequence[int]]
    ) -> list[dict[str, Measured]]:
        """Returns the metrics of a model, by name, for each union of the subsets with these indices."""
        results = self._evaluator.of_one(trained)
        rows, found = results.of_consensus(self._cells), []
        for union in unions:
            positions = np.concatenate([self._subsets[x] for x in union])
            rests = (positions[self._part_of[positions] != x] for x in range(jackknife.PARTS))
            values = [self._compute(results.totals(rows, x)) for x in (positions, *rests)]
            found.append(
                {
                    metric.name: Measured(
                        np.array([each.get(metric.name, math.nan) for each in values]),
                        *self._size(metric, positions),
                    )
                    for metric in self._metrics
                }
            )
        return found

    def _compute(self, totals: scores.Totals) -> scores.Scores:
        is_empty = not totals.sums["loss"][:, 1].any()
        return {} if is_empty else self._evaluator.scorer.compute(totals, scores.apply_if_defined)

    def _size(self, metric: Metric, positions: np.ndarray) -> tuple[int, bool]:
        groups = positions if self._test.groups is None else self._test.groups[positions]
        size = len(np.unique(groups))
        if metric.name not in class_metrics.NAMES or self._test.labels is None:
            return size, size >= _FEWEST_EXAMPLES
        labels = self._test.labels[positions]
        classes, counts = np.unique(labels, return_counts=True)
        others = len(np.unique(groups[labels != classes[counts.argmax()]]))
        is_enough = size >= _FEWEST_EXAMPLES and others >= _FEWEST_OF_OTHER_CLASSES
        # The AUC counts pairs, so it changes in finer steps than the recall of a rare class.
        return size if metric.name == "auc" else others, is_enough


def compare(metric: Metric, alone: Measured, together: Measured) -> Comparison:
    """Returns the difference of two models on the same examples, with the jackknife's 95% interval."""
    difference, *without_part = (together.values - alone.values).tolist()
    margin = math.nan
    if alone.is_enough and np.isfinite(without_part).all():
        variance = (len(without_part) - 1) * np.var(without_part)
        if _is_proportion(metric):  # As in `paired_difference`, for models that rarely disagree.
            variance += 2 / alone.size**2
        margin = statistics.quantile(len(without_part)) * math.sqrt(variance)
    interval = Difference(alone.size, difference, difference - margin, difference + margin)
    return Comparison(float(alone.values[0]), float(together.values[0]), interval, metric)


def _is_proportion(metric: Metric) -> bool:
    return metric.unit == "%" or metric.name in class_metrics.NAMES
