"""Runs whose loss is no longer finite: when that is so, and the likely cause in words."""

import math
from collections.abc import Mapping

import numpy as np

from ccl_jax.training.objective import LAMBDAS
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.step import StepMetrics


class Diverged(ArithmeticError):
    """A loss is no longer finite. The message names the step, the agent and the likely cause."""


def explain_last(row: Row) -> str | None:
    """One line if what the last step has left is no model any more: no step after it would notice."""
    if math.isfinite(row["local_loss_mean"]):
        return None
    return (
        f"the loss on the test set is no longer finite after step {row['step']}, the last; likely "
        f"{_TOO_FAST}"
    )


_TOO_FAST = "the learning rate is too high for this model and data: lower lr or clip gradients"


def explain(
    metrics: StepMetrics,
    before: StepMetrics | None,
    done: Progress,
    loss_weights: Mapping[str, float],
) -> str | None:
    """One line on why a step's losses or gradients are not finite; None if they are.

    `metrics` are of the step, `before` of the step before it; `done` is the progress between them.
    """
    bad = ~(np.isfinite(metrics.cross_entropy) & np.isfinite(metrics.gradient_norm))
    if not bad.any() and metrics.taken.all():
        return None
    cause = _loss_too_large(metrics, before, done, loss_weights)
    if not bad.any():
        return (
            f"a parameter is no longer finite at step {done.step + 1}; likely {cause or _TOO_FAST}"
        )
    agent = int(np.argmax(bad))
    wrong = [name for name in loss_weights if not np.isfinite(metrics.losses[name][agent])]
    cross_entropy_fine = np.isfinite(metrics.cross_entropy[agent])
    if cause is None and cross_entropy_fine:
        if wrong:
            cause = f"{_spoken(wrong[0])} itself, as the cross-entropy is finite; or {_TOO_FAST}"
        elif np.isnan(metrics.gradient_norm[agent]):  # What grows too large is infinite first.
            cause = f"a derivative, as of a norm, a root or a quotient at 0; or {_TOO_FAST}"
    terms = {
        "cross-entropy": metrics.cross_entropy,
        **{f"{_spoken(name)} loss": values for name, values in metrics.losses.items()},
        "gradient norm": metrics.gradient_norm,
    }
    sizes = ", ".join(f"{name} {float(value[agent]):.4g}" for name, value in terms.items())
    what = "gradient" if cross_entropy_fine and not wrong else "loss"
    return (
        f"the {what} is no longer finite at step {done.step + 1}, agent {agent} ({sizes}); likely "
        f"{cause or _TOO_FAST}"
    )


def _loss_too_large(
    metrics: StepMetrics,
    before: StepMetrics | None,
    done: Progress,
    loss_weights: Mapping[str, float],
) -> str | None:
    """Which feature loss has outgrown the cross-entropy, and what to do; None if none has."""
    for step in filter(None, (metrics, before)):
        if text := _outweighs(step, loss_weights):
            return text
    if (runaway := done.totals.runaway) in loss_weights:
        return f"the {_spoken(runaway)} loss ran away from the cross-entropy: {_remedy(runaway)}"
    return None


def _outweighs(metrics: StepMetrics, weights: Mapping[str, float]) -> str | None:
    """Which weighted loss is more than ten times the cross-entropy of some agent; None if none is."""
    for name, weight in weights.items():
        # Divided, since 1e38 of anything overflows.
        if (metrics.losses[name] / 10 * np.float64(weight) > metrics.cross_entropy).any():
            return (
                f"{_weight(name)} {weight:g} is too large: so weighted, the {_spoken(name)} loss is "
                f"more than ten times the cross-entropy: {_remedy(name)}"
            )
    return None


def _remedy(name: str) -> str:
    """What to change; without normalisation, smaller weights may diverge as well."""
    return f"use --norm=evonorm if the model has no normalisation, else lower {_weight(name)}"


def _spoken(name: str) -> str:
    return name.replace("_", "-")


def _weight(name: str) -> str:
    """What sets the weight of a feature loss."""
    return LAMBDAS.get(name, f"the weight of {name}")
