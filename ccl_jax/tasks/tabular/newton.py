"""Fits a linear model without a penalty, by Newton steps over sums of all sites' rows."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from scipy import linalg, special

from ccl_jax.tasks.tabular.survival import Survival

_MOST_STEPS = 60
# A step that gains less log-likelihood than this is the last one.
_CONVERGED = 1e-7
# If that step is still longer than this, the weights grow without bound. The inputs are standardised.
_RUNAWAY = 0.1


class Likelihood(NamedTuple):
    """A negative log-likelihood.

    Attributes:
      size: The number of its weights.
      at: Maps them to the sum over the rows, each row's gradient, and the Hessian of the sum.
      has_variance: Whether it is half a squared error, whose variance must be estimated.
      intervals: The number of weights for a baseline hazard. As in a Cox model, they cost no degrees
        of freedom.
    """

    size: int
    at: Callable[[np.ndarray], tuple[float, np.ndarray, np.ndarray]]
    has_variance: bool = False
    intervals: int = 0


class Fit(NamedTuple):
    """The maximum of a likelihood.

    Attributes:
      weights: `[size]`.
      covariance: `[size, size]`, that of the weights.
      degrees: The degrees of freedom of Student's t for intervals; infinite for normal ones.
      has_groups: Whether some groups have several rows, so that the covariance is a sandwich.
    """

    weights: np.ndarray
    covariance: np.ndarray
    degrees: float
    has_groups: bool

    def estimate(self, factors: np.ndarray) -> tuple[float, float, float]:
        """Returns a weighted sum of the weights, its standard error, and the margin for 95%."""
        error = math.sqrt(max(factors @ self.covariance @ factors, 0))
        return factors @ self.weights, error, error * special.stdtrit(self.degrees, 0.975)


class NoMaximum(ValueError):
    """The likelihood has no unique maximum. `positions` has the weights that grow, fastest first."""

    def __init__(self, step: np.ndarray) -> None:
        super().__init__("The fit does not converge.")
        order = np.argsort(-np.abs(step))
        self.positions = order[np.abs(step[order]) >= np.abs(step).max() / 4]


def of_numbers(x: np.ndarray, targets: np.ndarray) -> Likelihood:
    """Least squares, given inputs `[rows, terms]`."""

    def at(weights: np.ndarray) -> tuple[float, np.ndarray, np.ndarray]:
        errors = x @ weights - targets
        return errors @ errors / 2, errors[:, None] * x, x.T @ x

    return Likelihood(x.shape[1], at, has_variance=True)


def of_classes(x: np.ndarray, labels: np.ndarray, classes: int) -> Likelihood:
    """Logistic regression. The weights are `[classes - 1, terms]`, relative to the first class."""
    is_label = labels[:, None] == np.arange(classes)

    def by_term(values: np.ndarray) -> np.ndarray:
        return (values[:, :, None] * x[:, None]).reshape(len(x), -1)

    def at(weights: np.ndarray) -> tuple[float, np.ndarray, np.ndarray]:
        logits = np.pad(x @ weights.reshape(classes - 1, -1).T, [(0, 0), (1, 0)])
        logs = special.log_softmax(logits, axis=1)
        chances = np.exp(logs[:, 1:])
        weighted = by_term(chances)
        hessian = linalg.block_diag(*np.split(weighted.T @ x, classes - 1)) - weighted.T @ weighted
        return -logs[is_label].sum(), by_term(chances - is_label[:, 1:]), hessian

    return Likelihood((classes - 1) * x.shape[1], at)


def of_times(x: np.ndarray, targets: np.ndarray, total: Callable[[Any], Any]) -> Likelihood:
    """Proportional hazards, without a constant in `x`. The terms' weights precede the intervals'."""
    axis = Survival.fit(targets, total, is_fine=True)
    at_rates = axis.expected_events(targets[:, 0].astype(float))
    observed = axis.observed_events(targets)

    def at(weights: np.ndarray) -> tuple[float, np.ndarray, np.ndarray]:
        logs = (x @ weights[: x.shape[1]])[:, None] + weights[x.shape[1] :]
        expected = at_rates * np.exp(np.minimum(logs, 50))  # A step can be far too long.
        errors, mixed = expected - observed, x.T @ expected
        hessian = np.block(
            [[x.T * expected.sum(axis=1) @ x, mixed], [mixed.T, np.diag(expected.sum(axis=0))]]
        )
        gradients = np.hstack([errors.sum(axis=1, keepdims=True) * x, errors])
        return expected.sum() - logs[observed].sum(), gradients, hessian

    return Likelihood(x.shape[1] + len(axis.starts), at, intervals=len(axis.starts))


def fit(likelihood: Likelihood, groups: np.ndarray, total: Callable[[Any], Any]) -> Fit:
    """Returns the same fit at every site, or raises `NoMaximum` at every site.

    Args:
      likelihood: That of this site's rows.
      groups: `[rows]`, a number for each row's patient.
      total: Sums a pytree over the real sites.
    """
    weights, step, lowest = np.zeros(likelihood.size), np.zeros(likelihood.size), math.inf
    for _ in range(_MOST_STEPS):
        loss, of_rows, hessian = likelihood.at(weights + step)
        loss, gradient, hessian = total((float(loss), of_rows.sum(axis=0), hessian))
        if loss > lowest + _CONVERGED:
            step = step / 2
            continue
        weights, lowest = weights + step, loss
        try:
            step = -linalg.cho_solve(linalg.cho_factor(hessian), gradient)
        except linalg.LinAlgError:
            break
        if -gradient @ step < _CONVERGED:
            if np.abs(step).max() > _RUNAWAY:
                break
            return _with_covariance(likelihood, weights + step, groups, total)
    raise NoMaximum(step)


def _with_covariance(
    likelihood: Likelihood, weights: np.ndarray, groups: np.ndarray, total: Callable[[Any], Any]
) -> Fit:
    loss, of_rows, hessian = likelihood.at(weights)
    different, group_of = np.unique(groups, return_inverse=True)
    of_groups = np.zeros((len(different), len(weights)))
    np.add.at(of_groups, group_of, of_rows)
    own = len(groups), len(different), float(loss), hessian, of_groups.T @ of_groups
    rows, units, loss, hessian, scatter = total(own)
    inverse, degrees = np.linalg.inv(hessian), max(rows - len(weights) + likelihood.intervals, 1)
    if 1 < units < rows:  # Liang and Zeger (1986), with Stata's correction for small samples.
        correction = units / (units - 1) * (rows - 1) / degrees
        return Fit(weights, correction * inverse @ scatter @ inverse, math.inf, True)
    if likelihood.has_variance:
        return Fit(weights, 2 * loss / degrees * inverse, degrees, False)
    return Fit(weights, inverse, math.inf, False)
