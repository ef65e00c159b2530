"""Runs whose loss is no longer finite: when that is so, and the likely cause in words."""

import math
from collections.abc import Mapping

import numpy as np

from ccl_jax import lowering
from ccl_jax.training.objective import LAMBDAS
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.step import StepMetrics

# A finite loss above this has diverged, whatever its unit is.
_DIVERGED_LOSS = 1e15


class Diverged(ArithmeticError):
    """A loss is no longer finite. The message names the step, the agent and the likely cause."""


def explain_last(row: Row) -> str | None:
    """One line if what the last step has left is no model any more: no step after it would notice."""
    if math.isfinite(row["local_loss_mean"]):
        return None
    return (
        f"the loss on the test set is no longer finite after the last step ({row['step']}). "
        f"{_TOO_FAST}"
    )


_TOO_FAST = (
    "The learning rate is probably too high. Lower --lr, or clip gradients with --clip_norm. If you use "
    "--compression, lower --gossip_rate first."
)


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
        return f"a parameter is no longer finite at step {done.step + 1}. {cause or _TOO_FAST}"
    agent = int(np.argmax(bad))
    wrong = [name for name in loss_weights if not np.isfinite(metrics.losses[name][agent])]
    cross_entropy_fine = np.isfinite(metrics.cross_entropy[agent])
    if cause is None and abs(float(metrics.cross_entropy[agent])) < _DIVERGED_LOSS:
        if wrong:
            cause = (
                f"The {_main_loss(metrics)} is finite, so check the {_spoken(wrong[0])} loss. If it is "
                "correct, lower --lr."
            )
        elif np.isnan(metrics.gradient_norm[agent]):  # What grows too large is infinite first.
            cause = (
                "Check for an operation whose derivative is undefined at 0, such as a norm, a "
                "square root or a division. If there is none, lower --lr."
            )
    terms = {
        _main_loss(metrics): metrics.cross_entropy,
        **{f"{_spoken(name)} loss": values for name, values in metrics.losses.items()},
        "gradient norm": metrics.gradient_norm,
    }
    sizes = ", ".join(f"{name} {float(value[agent]):.4g}" for name, value in terms.items())
    what = "gradient" if cross_entropy_fine and not wrong else "loss"
    message = (
        f"the {what} is no longer finite at step {done.step + 1}, agent {agent} ({sizes}). "
        f"{cause or _TOO_FAST}"
    )
    if lowering.platform() == "tpu" and bad.sum() > 1:
        message += (
            f" Any of the {bad.sum()} affected agents may be the source, because a NaN spreads among "
            "the agents that a TPU computes at once. --agents_at_once=1 keeps them apart."
        )
    return message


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
        return (
            f"The {_spoken(runaway)} loss grew to more than ten times the {_main_loss(metrics)}. "
            f"{_remedy(runaway, metrics)}"
        )
    return None


def _outweighs(metrics: StepMetrics, weights: Mapping[str, float]) -> str | None:
    """Which weighted loss is more than ten times the cross-entropy of some agent; None if none is."""
    for name, weight in weights.items():
        # Divided, since 1e38 of anything overflows.
        if (metrics.losses[name] / 10 * np.float64(weight) > metrics.cross_entropy).any():
            return (
                f"With a weight of {weight:g}, the {_spoken(name)} loss is more than ten times the "
                f"{_main_loss(metrics)}. {_remedy(name, metrics)}"
            )
    return None


def _remedy(name: str, metrics: StepMetrics) -> str:
    """What to change; without normalisation, smaller weights may diverge as well."""
    change = "Add a norm" if _is_task(metrics) else "Use --norm=evonorm"
    return f"{change} if the model has no normalisation; otherwise lower {_weight(name)}."


def _main_loss(metrics: StepMetrics) -> str:
    return "task loss" if _is_task(metrics) else "cross-entropy"


def _is_task(metrics: StepMetrics) -> bool:
    """Returns whether the step belongs to a task, which has its own loss and model."""
    return metrics.correct is None


def _spoken(name: str) -> str:
    return name.replace("_", "-")


def _weight(name: str) -> str:
    """What sets the weight of a feature loss."""
    return f"--{LAMBDAS[name]}" if name in LAMBDAS else f"the weight of {name}"
