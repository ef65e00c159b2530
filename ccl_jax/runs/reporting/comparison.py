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
from ccl_jax.training.evaluator import Evaluator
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
        _, mean, low, high, *_ = self.difference
        if low > 0 or high < 0:
            return BETTER_TOGETHER if self.metric.sign * mean > 0 else BETTER_ALONE
        scale = 1 if _is_proportion(self.metric) else abs(self.alone)
        return NO_DIFFERENCE if max(-low, high) <= NEGLIGIBLE * scale else CANNOT_TELL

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
      value: Its value.
      parts: The pseudo-values of the jackknife.
      size: The number of independent examples that limits its precision.
      is_enough: Whether these suffice for an interval.
    """

    value: float
    parts: np.ndarray
    size: int
    is_enough: bool


class TestSets:
    """Scores models of a run on disjoint subsets of its test examples, each given by its positions."""

    def __init__(self, run: Run, subsets: Sequence[np.ndarray]) -> None:
        self._evaluator, self._metrics = run.evaluation.evaluator, run.config.metrics()
        self._test, self._subsets = run.problem.test, subsets
        # Each subset is numbered on its own, so that it gets the parts that it would have at its site.
        test, self._ranks = self._test, np.zeros(self._test.size, int)
        self._subset_of, first = np.full(test.size, -1), 0
        for number, subset in enumerate(subsets):
            own = test.select(subset)
            self._ranks[subset] = first + jackknife.ranks(own.size, own.groups, own.clients)
            self._subset_of[subset], first = number, self._ranks.max() + 1
        if test.groups is not None:  # A group in several subsets stays in one part.
            _, positions, group_of = np.unique(test.groups, return_index=True, return_inverse=True)
            self._ranks = self._ranks[positions][group_of]

    def measure(
        self,
        trained: Variables,
        unions: Sequence[Sequence[int]],
        evaluator: Evaluator | None = None,
    ) -> list[dict[str, Measured]]:
        """Returns the metrics of a model, by name, for each union of the subsets with these indices.

        A model with another architecture than the run's needs its own `evaluator` of the examples.
        """
        results, few = (evaluator or self._evaluator).of_one(trained), jackknife.FEW_PARTS
        # Cells matter only for metrics that are no sums, and these have few parts.
        rows, found = results.of_consensus(self._subset_of * few + self._ranks % few), []
        for union in unions:
            positions = np.concatenate([self._subsets[x] for x in union])
            ranks = self._ranks[positions]
            count = max(few, jackknife.count_parts(len(np.unique(ranks)), results.are_sums))
            rests = (positions[ranks % count != part] for part in range(count))
            values = [self._compute(results.totals(rows, x)) for x in (positions, *rests)]
            found.append({x.name: self._measured(x, values, positions) for x in self._metrics})
        return found

    def _measured(
        self, metric: Metric, values: Sequence[scores.Scores], positions: np.ndarray
    ) -> Measured:
        value, *without_part = (each.get(metric.name, math.nan) for each in values)
        return Measured(value, jackknife.of(np.array(without_part)), *self._size(metric, positions))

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
    """Returns the difference of two models on the same examples, with its 95% interval."""
    has_parts = alone.is_enough and np.isfinite([*alone.parts, *together.parts]).all()
    difference = statistics.paired_on_test_set(
        {0: together.value},
        {0: alone.value},
        alone.size if _is_proportion(metric) else None,
        ({0: together.parts}, {0: alone.parts}) if has_parts else ({}, {}),
    )
    return Comparison(alone.value, together.value, difference, metric)


def _is_proportion(metric: Metric) -> bool:
    return metric.unit == "%" or metric.name in class_metrics.NAMES
