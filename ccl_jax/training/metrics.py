"""Metrics of a user's own, which every evaluation records beside accuracy and loss.

    @metrics.register("confidence")
    def confidence(logits, labels):
        return scipy.special.softmax(logits, axis=1).max(axis=1).mean()

Recorded are `local_NAME_mean`, `_min` and `_max`, over the agents' own models, and `consensus_NAME`.
"""

from collections.abc import Callable, Collection

import numpy as np

from ccl_jax import signatures
from ccl_jax.names import check_free

Metric = Callable[[np.ndarray, np.ndarray], float]
"""Logits `[n, classes]` float32 of one model on all test images, and labels `[n]`, to a number."""

REGISTRY: dict[str, Metric] = {}

# What every evaluation records under such names.
_TAKEN = ("accuracy", "loss", "distance")


def register(name: str) -> Callable[[Metric], Metric]:
    """Registers a metric that the trainer records at every evaluation.

    The decorated function maps one model's logits `[n, classes]` on all test images and their labels
    `[n]`, both NumPy arrays, to a number. It is recorded as `local_NAME_mean`, `local_NAME_min`,
    `local_NAME_max` and `consensus_NAME`. `ccl_jax.evaluate` computes it if its name is in `metrics`.

    Args:
      name: The name of the metric.

    Returns:
      A decorator that returns the function unchanged.

    Raises:
      ValueError: If the name is already used, or the function has another signature.

    Example:
      >>> @ccl_jax.training.metrics.register("top2")
      ... def top2(logits, labels):
      ...     return (np.argsort(logits)[:, -2:] == labels[:, None]).any(axis=1).mean()
    """

    def enter(metric: Metric) -> Metric:
        if name in _TAKEN:
            raise ValueError(f"metric {name!r} is always recorded. Choose another name.")
        check_free("metric", name, metric.__module__, REGISTRY)
        signatures.check_callable(f"metric {name}", metric, "logits", "labels")
        REGISTRY[name] = metric
        return metric

    return enter


def recorded() -> list[str]:
    """The names under which registered metrics are recorded."""
    return list(summary(*np.zeros((2, 1, len(REGISTRY)))))


def measure(
    logits: np.ndarray, labels: np.ndarray, names: Collection[str] | None = None
) -> np.ndarray:
    """Returns `[metrics]` float64, the named metrics of one model, or by default all registered ones.

    They are NaN for a model that has diverged, of which many a function would raise an error.

    Raises:
      ValueError: One returns something else than a number.
    """
    names = REGISTRY if names is None else names
    if not np.isfinite(logits).all():
        return np.full(len(names), np.nan)
    values = {name: np.asarray(REGISTRY[name](logits, labels)) for name in names}
    for name, value in values.items():
        if value.ndim or value.dtype.kind not in "fiub":
            is_ = f"an array {list(value.shape)}" if value.ndim else repr(value.item())
            raise ValueError(f"metric {name} returns {is_}; it must return a number")
    return np.array([*values.values()], np.float64)


def summary(local: np.ndarray, consensus: np.ndarray) -> dict[str, float]:
    """What is recorded.

    Args:
      local: `[agents, metrics]` of the agents' own models, as `measure` gives them.
      consensus: `[1, metrics]` of the mean of all models; means over these rows.
    """
    found: dict[str, float] = {}
    for name, own, common in zip(REGISTRY, local.T, consensus.T, strict=True):
        found |= {
            f"local_{name}_mean": float(own.mean()),
            f"local_{name}_min": float(own.min()),
            f"local_{name}_max": float(own.max()),
            f"consensus_{name}": float(common.mean()),
        }
    return found
