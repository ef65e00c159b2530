"""Calibration and ROC curves, for each class or for each time of a risk."""

import contextlib
import math
from typing import NamedTuple

import numpy as np
from scipy import special

from ccl_jax.tasks.tabular import histograms, newton
from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.tasks.tabular.preprocessing import Preprocessing
from ccl_jax.tasks.tabular.report import _patients, scores
from ccl_jax.tasks.tabular.report.scores import Predictions, Score
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS
from ccl_jax.training import class_metrics

MOST_CLASSES = 8

_BINS, _PERIODS = 2048, 1024
_GROUPS, _MOST_ROC_POINTS = 10, 100


class Curves(NamedTuple):
    """The agreement of the predictions with one outcome.

    Attributes:
      outcome: Its description.
      predicted: The mean prediction of all rows.
      observed: The share of the rows with the outcome, or their mean.
      slope: The calibration slope.
      calibration: `(rows, predicted, observed)` for groups of rows, by increasing prediction.
      roc: `(1 - specificity, sensitivity)` for decreasing thresholds; empty for a regression.
    """

    outcome: str
    predicted: float
    observed: float
    slope: Score
    calibration: list[tuple[int, float, float]]
    roc: list[tuple[float, float]]


def of(fitted: Preprocessing, found: Predictions, pool: Pool) -> dict[str, Curves | None]:
    """Returns the curves by outcome; None for one that too few rows have, or too few lack."""
    label, outputs, targets = fitted.label, found.outputs.astype(float), found.targets
    if fitted.is_regression:
        return {label.name: _of_numbers(fitted, found, pool)}
    curves: dict[str, Curves | None] = {}
    if fitted.survival and fitted.schema.time:
        slope = _slope_of_hazards(found, pool)
        for time, risks in zip(
            fitted.survival.times, fitted.survival.risks(outputs).T, strict=True
        ):
            name = f"{label.name} by {fitted.schema.time.name} = {time:g}"
            periods = np.ceil(targets[:, 0].astype(float) / time * _PERIODS).clip(1, _PERIODS + 1)
            outcomes = _Outcomes(periods.astype(int) - 1, targets[:, 1] > 0, _PERIODS)
            curves[name] = _of_risks(name, outputs[:, 0], risks, outcomes, slope, pool)
        return curves
    log_odds = class_metrics.log_odds(outputs)
    is_hidden = _patients.hidden(scores.count_patients(found, pool))
    for k in [1] if len(label.classes) == 2 else range(len(label.classes)):
        name, is_class = f"{label.name} = {label.classes[k]}", targets == k
        if is_hidden[k]:  # The curves would show the size of the class.
            curves[name] = None
            continue
        likelihood = newton.of_classes(_with_constant(log_odds[:, k]), is_class.astype(int), 2)
        slope = _slope(likelihood, 1, found, pool)
        outcomes = _Outcomes((~is_class).astype(int), is_class, 1)
        risks = special.expit(log_odds[:, k])
        curves[name] = _of_risks(name, log_odds[:, k], risks, outcomes, slope, pool)
    return curves


class _Outcomes(NamedTuple):
    """The period in which each row ends, and whether it ends with an event.

    Rows that outlast the time of a risk are in the `last` period. A class is an event in period 0.
    """

    periods: np.ndarray
    events: np.ndarray
    last: int

    def table(self, groups: np.ndarray, size: int, pool: Pool) -> np.ndarray:
        """Returns `[size, 2, last + 1]`: the censored rows and the events of each group, by period."""
        indices = groups, self.events.astype(int), self.periods
        return pool.total(histograms.count(indices, (size, 2, self.last + 1)))


def _kaplan_meier(table: np.ndarray, of_events: bool = True) -> np.ndarray:
    """Returns the chance of no event, or of no censoring, before each period. Events come first."""
    censored, events = table[..., 0, :], table[..., 1, :]
    at_risk = (censored + events)[..., ::-1].cumsum(axis=-1)[..., ::-1]
    ending, among = (events, at_risk) if of_events else (censored, at_risk - events)
    factors = np.roll(1 - ending / np.maximum(among, 1), 1, axis=-1)
    factors[..., 0] = 1
    return factors.cumprod(axis=-1)


def _of_risks(
    name: str, ranks: np.ndarray, risks: np.ndarray, outcomes: _Outcomes, slope: Score, pool: Pool
) -> Curves | None:
    bins, size = pool.bins(ranks, _BINS)
    is_control = outcomes.periods == outcomes.last
    is_case = outcomes.events & ~is_control
    whole = outcomes.table(np.zeros(len(bins), int), 1, pool)[0]
    # A case also stands for those that were censored before their event (Uno et al., 2007).
    weights = is_case / _kaplan_meier(whole, of_events=False)[outcomes.periods].clip(1e-12)
    columns = np.ones(len(bins)), is_case, is_control, weights, risks
    by_bin = pool.total(np.array([np.bincount(bins, x, size) for x in columns]))
    rows, cases, controls, weighted, predicted = by_bin
    if min(cases.sum(), controls.sum()) < FEWEST_PATIENTS:
        return None

    least = rows.sum() // _GROUPS, FEWEST_PATIENTS, FEWEST_PATIENTS
    groups = histograms.merge(by_bin[:3].T, least)
    observed = 1 - _kaplan_meier(outcomes.table(groups[bins], groups[-1] + 1, pool))[:, -1]
    segments = histograms.merge(rows[::-1], max(FEWEST_PATIENTS, rows.sum() / _MOST_ROC_POINTS))
    rates = [np.bincount(segments, x[::-1]).cumsum() / x.sum() for x in (controls, weighted)]
    return Curves(
        name,
        predicted.sum() / rows.sum(),
        1 - _kaplan_meier(whole)[-1],
        slope,
        _points(groups, rows, predicted, observed),
        [(0.0, 0.0), *zip(*rates, strict=True)],
    )


def _of_numbers(fitted: Preprocessing, found: Predictions, pool: Pool) -> Curves | None:
    label, (bins, size) = fitted.label, pool.bins(found.outputs, _BINS)
    columns = np.ones(len(bins)), found.outputs, found.targets
    rows, predicted, observed = pool.total(np.array([np.bincount(bins, x, size) for x in columns]))
    if rows.sum() < FEWEST_PATIENTS:
        return None
    groups = histograms.merge(rows, max(FEWEST_PATIENTS, rows.sum() // _GROUPS))
    means = np.bincount(groups, observed) / np.bincount(groups, rows)
    x, y = ((x.astype(float) - label.mean) / label.deviation for x in columns[1:])
    slope = _slope(newton.of_numbers(_with_constant(x), y), 1, found, pool)
    overall = predicted.sum() / rows.sum(), observed.sum() / rows.sum()
    return Curves(label.name, *overall, slope, _points(groups, rows, predicted, means), [])


def _points(
    groups: np.ndarray, rows: np.ndarray, predicted: np.ndarray, observed: np.ndarray
) -> list[tuple[int, float, float]]:
    """Returns `Curves.calibration`, given the sums of each bin and the observation in each group."""
    sizes = np.bincount(groups, rows).astype(int)
    return list(zip(sizes, np.bincount(groups, predicted) / sizes, observed, strict=True))


def _with_constant(values: np.ndarray) -> np.ndarray:
    return np.stack([np.ones(len(values)), values], axis=1)


def _slope_of_hazards(found: Predictions, pool: Pool) -> Score:
    """Regresses the hazard on the model's own, with a new baseline hazard."""
    try:
        likelihood = newton.of_times(found.outputs[:, :1].astype(float), found.targets, pool.total)
    except ValueError:  # There are too few events.
        return Score()
    return _slope(likelihood, 0, found, pool)


def _slope(likelihood: newton.Likelihood, position: int, found: Predictions, pool: Pool) -> Score:
    with contextlib.suppress(newton.NoMaximum):
        fit = newton.fit(likelihood, found.groups, pool.total)
        value, _, margin = fit.estimate(np.eye(likelihood.size)[position])
        if math.isfinite(margin):
            return Score(value, value - margin, value + margin)
    return Score()
