"""The metrics of predictions, with 95% intervals that treat each patient's rows as one unit.

Every metric is a ratio of sums over rows, or a mean of such ratios over the classes. A site can
therefore compute the value without each of its own patients, which gives the jackknife's variance.
"""

import math
from typing import NamedTuple

import numpy as np
from scipy import special

from ccl_jax.tasks.tabular import histograms
from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.training import class_metrics


class Predictions(NamedTuple):
    """A model's results for some rows.

    Attributes:
      outputs: Logits `[rows, classes]`, numbers `[rows]`, or the hazards that `survival` describes.
      targets: The result of `encoding.targets`.
      groups: `[rows]`, a number for each row's patient.
    """

    outputs: np.ndarray
    targets: np.ndarray
    groups: np.ndarray

    def select(self, rows: np.ndarray) -> "Predictions":
        """Returns some of the rows."""
        return Predictions(*(x[rows] for x in self))

    @property
    def has_times(self) -> bool:
        """Whether the label is a time to an event."""
        return self.targets.ndim == 2

    @property
    def has_classes(self) -> bool:
        """Whether the label is a class."""
        return self.outputs.ndim == 2 and not self.has_times


class Score(NamedTuple):
    """A value and the limits of its interval. Each is NaN if it is undefined."""

    value: float = math.nan
    low: float = math.nan
    high: float = math.nan


class _Ratios(NamedTuple):
    """Each row's part of the numerators and the denominators, `[rows, ratios]`.

    Both rows of a pair count it, so removing a row removes its part `times=2`.
    """

    numerators: np.ndarray
    denominators: np.ndarray
    times: int = 1


def count_patients(found: Predictions, pool: Pool) -> np.ndarray:
    """Returns the numbers of patients in each class, with an event, or else of all patients."""
    is_counted = np.ones((len(found.groups), 1), bool)
    if found.has_times:
        is_counted = found.targets[:, 1:] > 0
    elif found.has_classes:
        is_counted = found.targets[:, None] == np.arange(found.outputs.shape[1])
    return pool.total(np.count_nonzero(sum_by_group(is_counted, found.groups), axis=0))


def sum_by_group(values: np.ndarray, groups: np.ndarray) -> np.ndarray:
    """Returns `[different groups, ...]`, given `[rows, ...]`."""
    different, group_of = np.unique(groups, return_inverse=True)
    sums = np.zeros((len(different), *values.shape[1:]))
    np.add.at(sums, group_of, values)
    return sums


def measure(found: Predictions, pool: Pool) -> dict[str, Score]:
    """Returns the metrics that suit the label, under the names that a run uses."""
    patients = count_patients(found, pool)
    ratios = _ratios(found, pool, patients > 0)
    sums = {
        name: np.array([sum_by_group(x, found.groups) for x in parts[:2]])
        for name, parts in ratios.items()
    }
    units, totals = pool.total(
        (len(np.unique(found.groups)), {name: x.sum(axis=1) for name, x in sums.items()})
    )
    values, spreads = {}, {}
    for name, total in totals.items():
        values[name] = float(_mean_ratio(*total))
        changes = _mean_ratio(*total[:, None] - ratios[name].times * sums[name]) - values[name]
        spreads[name] = np.array([np.nansum(changes**2), np.isnan(changes).sum()])
    scores = {}
    for name, (squares, undefined) in pool.total(spreads).items():
        variance = math.nan if undefined or units < 2 else squares * (units - 1) / units
        # A perfect score shows no variation. Its interval is that of the rarest class.
        size = units if name == "accuracy" else min(patients[patients > 0], default=1)
        scores[name] = _with_interval(name, values[name], variance, units, size)
    return {name: scores[name] for name in ratios}


def _ratios(found: Predictions, pool: Pool, occurs: np.ndarray) -> dict[str, _Ratios]:
    outputs, targets, ones = found.outputs, found.targets, np.ones((len(found.groups), 1))
    if found.has_times:
        counts = histograms.pairs(outputs[:, 0], targets[:, 1] > 0, targets[:, 0], pool)
        return {"c_index": _Ratios(counts[0][:, None], counts[1][:, None], times=2)}
    if not found.has_classes:
        targets = targets.astype(float)[:, None]
        rows, total = pool.total((len(targets), targets.sum()))
        errors = (outputs[:, None] - targets) ** 2
        return {"rmse": _Ratios(errors, ones), "r2": _Ratios(errors, (targets - total / rows) ** 2)}
    is_class = (targets[:, None] == np.flatnonzero(occurs)) & (occurs.sum() > 1)
    is_right = (outputs.argmax(axis=1) == targets)[:, None]
    log_odds = class_metrics.log_odds(outputs.astype(float))
    # Both of two classes have the same AUC.
    classes = [1] if len(occurs) == 2 else np.flatnonzero(occurs)
    pairs = np.array([histograms.pairs(log_odds[:, k], targets == k, None, pool) for k in classes])
    return {
        "auc": _Ratios(pairs[:, 0].T, pairs[:, 1].T, times=2),
        "accuracy": _Ratios(is_right, ones),
        "balanced_accuracy": _Ratios(is_right & is_class, is_class),
    }


def _mean_ratio(numerators: np.ndarray, denominators: np.ndarray) -> np.ndarray:
    """Averages the defined ratios over the last axis."""
    is_defined = denominators > 0
    ratios = np.divide(numerators, denominators, where=is_defined, out=np.zeros(numerators.shape))
    return ratios.sum(axis=-1) / np.where(is_defined.any(axis=-1), is_defined.sum(axis=-1), np.nan)


def _with_interval(name: str, ratio: float, variance: float, units: int, size: int) -> Score:
    """The interval stays within the range of the metric."""
    quantile = special.stdtrit(max(units - 1, 1), 0.975)
    if name in ("rmse", "r2"):  # A squared error is positive, so its interval is a factor.
        factor = np.exp(np.minimum(quantile * math.sqrt(variance) / (ratio or 1), 50))
        low, high = float(ratio / factor), float(ratio * factor)
        if name == "r2":
            return Score(1 - ratio, 1 - high, 1 - low)
        return Score(math.sqrt(ratio), math.sqrt(low), math.sqrt(high))
    if math.isnan(variance):
        return Score(ratio)
    # Wilson's interval, at the effective number of rows.
    is_constant = variance < 1e-20 or ratio in (0, 1)
    square = quantile**2 * (1 / size if is_constant else variance / (ratio * (1 - ratio)))
    margin = math.sqrt(square * (ratio * (1 - ratio) + square / 4))
    return Score(
        ratio, *(float((ratio + square / 2 + x) / (1 + square)) for x in (-margin, margin))
    )
