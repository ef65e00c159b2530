"""How the scores of one model are pooled over batches, devices and sites.

Every evaluation adds up `Totals`, and divides once in `compute`. They are sums over the rows of some
examples; see `scorer.Rows`. The pooled score of several sites is that of the sum of their totals, so it
weights all examples equally. The trainer's keys `local_NAME_mean`, and `consensus_NAME` at image sites,
are instead means of the scores of agents or sites, which weight these equally.
"""

import math
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ccl_jax._core import messages
from ccl_jax.training import class_metrics, metrics

Sums = dict[str, np.ndarray]
"""`[2, 3]` for each metric: a weighted sum, the total weight and a misfit, for two weightings.

A scalar from a `loss_fn` does not tell whether it is a mean over the examples or over the weights of the
mask. Both are summed, and the misfit is the relative error with which each reproduces the value of one
batch from its halves. For any other metric, the two rows are equal.
"""

Scores = dict[str, float]
"""The values of metrics, by their names or by the keys under which a run records them."""

# A smaller difference between two misfits can be due to rounding in float32.
_EQUAL_MISFITS = 1e-5

NOT_A_MEAN = 1e4
"""The misfit of a scalar that fits neither weighting. It is finite, so that sites can sum it."""


class Totals(NamedTuple):
    """The results of one model on some examples.

    Attributes:
      sums: The sums of the loss and of the metrics that are means.
      counts: The counts of the class metrics.
      predictions: Logits `[n, classes]` and labels `[n]` for registered metrics, followed by weights
        `[n]` for the exact AUC. These need all examples at once, so they cannot be pooled over sites.
      outputs: Pairs of the model's outputs and the targets, for the function of a `Metric`.
    """

    sums: Sums
    counts: class_metrics.Counts
    predictions: list[tuple[np.ndarray, ...]]
    outputs: list[tuple[Any, Any]]


def of_examples(logits: jax.Array, labels: jax.Array) -> dict[str, jax.Array]:
    """Returns the cross-entropy as "loss" and the "accuracy" of a classifier, each `[batch]`."""
    return {
        "loss": optax.softmax_cross_entropy_with_integer_labels(logits, labels),
        "accuracy": logits.argmax(axis=-1).astype(labels.dtype) == labels,
    }


def as_sums(totals: Any, weights: Any) -> np.ndarray:
    """Returns an entry of `Sums`. Each argument is a number, or a pair for the two weightings."""
    sums = np.zeros((2, 3))
    sums[:, 0], sums[:, 1] = totals, weights
    return sums


def pool(parts: Sequence[Mapping[str, np.ndarray]]) -> dict[str, np.ndarray]:
    """Adds the sums or the counts of several datasets."""
    return {name: np.sum([part[name] for part in parts], axis=0) for name in parts[0]}


def join(parts: Sequence[Totals]) -> Totals:
    """Returns the totals of all examples of several datasets."""
    return Totals(
        pool([part.sums for part in parts]),
        pool([part.counts for part in parts]),
        [rows for part in parts for rows in part.predictions],
        [pair for part in parts for pair in part.outputs],
    )


def without_each(parts: Sequence[Totals]) -> Iterator[Totals]:
    """Yields the totals of all datasets but the first, of all but the second, and so on."""
    whole = join(parts)
    for index, part in enumerate(parts):
        others = (*parts[:index], *parts[index + 1 :]) if whole.predictions or whole.outputs else ()
        yield Totals(
            {name: x - part.sums[name] for name, x in whole.sums.items()},
            {name: x - part.counts[name] for name, x in whole.counts.items()},
            [rows for other in others for rows in other.predictions],
            [pair for other in others for pair in other.outputs],
        )


def compute(totals: Totals, requested: Collection[str] = ()) -> Scores:
    """Returns all means, and the exact values of the `requested` class and registered metrics."""
    built_in, registered = split_names(requested)
    values = {name: mean_of(sums) for name, sums in totals.sums.items()}
    values |= class_metrics.compute(totals.counts, set(built_in) - {"auc"})
    if "auc" in built_in:
        values["auc"] = class_metrics.exact_auc(*_all_predictions(totals))
    return values | measure(totals, registered)


def over_agents(name: str, values: np.ndarray) -> Scores:
    """Returns the keys of a metric, given its value for each agent's model."""
    statistics = {"mean": values.mean(), "min": values.min(), "max": values.max()}
    return {f"local_{name}_{key}": float(value) for key, value in statistics.items()}


def measure(totals: Totals, names: Collection[str]) -> Scores:
    """Returns the registered metrics with these names."""
    if not names:
        return {}
    logits, labels, *_ = _all_predictions(totals)
    return {name: metrics.measure(name, logits, labels) for name in names}


def _all_predictions(totals: Totals) -> list[np.ndarray]:
    return [np.concatenate(parts) for parts in zip(*totals.predictions, strict=True)]


def apply(metric: metrics.Metric, totals: Totals) -> float:
    """Calls the function of a metric on all outputs. It is NaN for a model that has diverged."""
    assert metric.function is not None
    outputs, targets = jax.tree.map(lambda *batches: np.concatenate(batches), *totals.outputs)
    if not all(len(x) and not np.isnan(x).any() for x in jax.tree.leaves(outputs)):
        return math.nan
    return metrics.as_number(metric.name, metric.function(outputs, targets))


def apply_if_defined(metric: metrics.Metric, totals: Totals) -> float:
    """Like `apply`, but silently NaN if the metric is undefined, as is usual on few examples."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            return apply(metric, totals)
        except metrics.UNDEFINED:
            return math.nan


def split_names(requested: Collection[str]) -> tuple[list[str], list[str]]:
    """Returns the names of the class metrics, and those of the registered metrics."""
    built_in = [name for name in requested if name in class_metrics.NAMES]
    return built_in, [name for name in requested if name not in built_in]


def mean_of(sums: np.ndarray) -> float:
    """Returns a metric from its entry of `Sums`; NaN without any example, or if it is not a mean."""
    misfits = sums[:, 2].tolist()  # This runs for every client, and NumPy is slow on two numbers.
    if min(misfits) >= NOT_A_MEAN:
        return math.nan
    means = [float(total / weight) if weight else math.nan for total, weight, _ in sums.tolist()]
    if not is_undecided(sums):
        return means[misfits.index(min(misfits))]
    if abs(means[0] - means[1]) > _EQUAL_MISFITS * abs(means[0]):
        messages.warn(
            "The batches do not show whether a scalar metric of loss_fn uses the weights, so it "
            "is reported as NaN. Return one value per example or per token."
        )
        return math.nan
    return means[0]


def is_undecided(sums: np.ndarray) -> bool:
    """Whether both weightings of an entry of `Sums` fit equally well."""
    first, second = sums[:, 2].tolist()
    return abs(first - second) <= _EQUAL_MISFITS and first < NOT_A_MEAN
