"""Balanced accuracy, macro F1 and AUC, from counts that can be summed over batches and sites.

The definitions are those of scikit-learn, with the weights of the examples as `sample_weight`. However,
all three are NaN unless two classes occur, because a constant model would otherwise be perfect. The AUC
from counts is approximate, so only real sites use it; `exact_auc` needs all predictions in one place.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax.training import custom_loss

NAMES = ("balanced_accuracy", "macro_f1", "auc")

# The limit on the total keeps the message of a site small if there are many classes.
_MAX_BINS, _MIN_BINS, _TOTAL_BINS = 4096, 32, 2**15

Counts = dict[str, np.ndarray]
"""Sums of weights.

The entry "classes" is `[3, classes]`: the correct predictions, the labels and all predictions. The entry
"scores" is `[classes, 2, bins]`: histograms of each class's score among its negative and positive rows.
"""


def as_rows(outputs: Any, targets: Any, mask: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns logits `[rows, classes]`, labels and weights, with one row per example or token."""
    logits: Any = outputs if hasattr(outputs, "dtype") else custom_loss.entry(outputs, "logits", 1)
    labels: Any = targets if hasattr(targets, "dtype") else custom_loss.entry(targets, "labels")
    if hasattr(logits, "dtype") and hasattr(labels, "dtype"):
        if logits.size == labels.size == mask.size:  # One logit decides between two classes.
            logits = jnp.stack([jnp.zeros_like(logits), logits], axis=-1)
            return logits.reshape(-1, 2), labels.ravel(), mask.ravel()
        if logits.shape[:-1] == labels.shape and labels.shape[: mask.ndim] == mask.shape:
            weights = jnp.repeat(mask.ravel(), labels.size // mask.size)
            return logits.reshape(labels.size, -1), labels.ravel(), weights
    raise ValueError(
        f"The metrics {', '.join(NAMES)} need logits and class labels, but the model returns "
        f"{jax.tree.map(trees.form, outputs)} and the targets are {jax.tree.map(trees.form, targets)}. "
        'Return logits [batch, ..., classes] alone, as the second output or as "logits", and pass '
        'class indices as the targets or as targets["labels"].'
    )


def zeros(names: Collection[str], classes: int) -> Counts:
    """Returns the counts of no examples. Only those that the named metrics need are included."""
    counts: Counts = {}
    if set(names) - {"auc"}:
        counts["classes"] = np.zeros((3, classes))
    if "auc" in names:
        bins = max(_MIN_BINS, min(_MAX_BINS, _TOTAL_BINS // classes))
        counts["scores"] = np.zeros((classes, 2, bins))
    return counts


def predicted(logits: Any) -> Any:
    """Returns the class with the largest logit, or -1 if the model has diverged."""
    xp = logits.__array_namespace__()
    return xp.where(xp.isfinite(logits.max(axis=-1)), logits.argmax(axis=-1), -1)


def count(
    predictions: np.ndarray, labels: np.ndarray, weights: np.ndarray, classes: int
) -> np.ndarray:
    """Returns the entry "classes" of `Counts`, given the `predicted` classes of `counted` rows."""
    if not _are_valid(predictions, labels, classes):
        return np.full((3, classes), math.nan)
    labels = labels.astype(int)
    pairs = ((labels, weights * (predictions == labels)), (labels, weights), (predictions, weights))
    return np.stack([np.bincount(x, weights, classes) for x, weights in pairs], dtype=float)


def counted(
    outputs: np.ndarray, labels: np.ndarray, weights: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Removes the rows with a negative label or no weight. `outputs` are logits or predictions."""
    is_counted = (weights > 0) & ~(labels < 0)
    return outputs[is_counted], labels[is_counted], weights[is_counted]


def add(counts: Counts, logits: np.ndarray, labels: np.ndarray, weights: np.ndarray) -> None:
    """Adds the `counted` rows of the result of `as_rows` in place."""
    logits, labels, weights = counted(logits, labels, weights)
    logits, weights = logits.astype(float), weights.astype(float)
    if not _are_valid(predictions := predicted(logits), labels, logits.shape[1]):
        for array in counts.values():
            array.fill(math.nan)
        return
    labels = labels.astype(int)
    if "classes" in counts:
        counts["classes"] += count(predictions, labels, weights, logits.shape[1])
    if "scores" in counts:
        classes = np.arange(logits.shape[1])
        is_positive = (labels[:, None] == classes).astype(int)
        bins = _bins(logits, counts["scores"].shape[-1])
        np.add.at(counts["scores"], (classes, is_positive, bins), weights[:, None])


def compute(counts: Mapping[str, np.ndarray], names: Collection[str]) -> dict[str, float]:
    """Returns the named metrics. "auc" comes with "auc_error", a bound on the effect of its bins."""
    metrics = {}
    if "balanced_accuracy" in names:
        metrics["balanced_accuracy"] = balanced_accuracy(accuracy_by_class(counts))
    if "macro_f1" in names:
        correct, actual, predicted = counts["classes"]
        is_defined = (actual > 0).sum() > 1
        metrics["macro_f1"] = (
            _mean_ratio(2 * correct, actual + predicted) if is_defined else math.nan
        )
    if "auc" in names:
        negative, positive = counts["scores"].swapaxes(0, 1)
        pairs = negative.sum(axis=1) * positive.sum(axis=1)
        # The order of a pair within one bin is unknown, so it counts half.
        half_of_ties = (positive * negative).sum(axis=1) / 2
        ordered = (positive * negative.cumsum(axis=1)).sum(axis=1) - half_of_ties
        metrics["auc"] = _mean_ratio(ordered, pairs)
        metrics["auc_error"] = _mean_ratio(half_of_ties, pairs)
    return metrics


def exact_auc(logits: np.ndarray, labels: np.ndarray, weights: np.ndarray) -> float:
    """Returns the AUC of `counted` rows: the mean over the classes of each one against the rest."""
    logits, weights = logits.astype(float), weights.astype(float)
    classes = np.unique(labels)
    if len(classes) < 2 or not _are_valid(predicted(logits), labels, logits.shape[1]):
        return math.nan
    if logits.shape[1] == 2:  # Both classes have the same AUC.
        scores, classes = (logits[:, 1] - logits[:, 0])[None], classes[1:]
    else:
        scores = log_odds(logits).T[classes.astype(int)]
    return float(_binary_aucs(scores, labels == classes[:, None], weights).mean())


def _binary_aucs(scores: np.ndarray, is_positive: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """Returns for each class the weighted share of the pairs whose positive row has the higher score.

    Args:
      scores: `[classes, rows]`.
      is_positive: `[classes, rows]` bool.
      weights: `[rows]`.
    """
    order = scores.argsort(axis=1)
    scores, is_positive = (np.take_along_axis(x, order, axis=1) for x in (scores, is_positive))
    # Tied scores share a rank, and count half. Each class has its own range of ranks.
    is_new = np.ones(scores.shape, bool)
    is_new[:, 1:] = scores[:, 1:] != scores[:, :-1]
    ranks = is_new.cumsum(axis=1) - 1 + scores.shape[1] * np.arange(len(scores))[:, None]
    positive, negative = (
        np.bincount(ranks.ravel(), (weights[order] * x).ravel(), scores.size).reshape(scores.shape)
        for x in (is_positive, ~is_positive)
    )
    ordered = (positive * (negative.cumsum(axis=1) - negative / 2)).sum(axis=1)
    return ordered / (positive.sum(axis=1) * negative.sum(axis=1))


def accuracy_by_class(counts: Mapping[str, np.ndarray]) -> np.ndarray:
    """Returns `[classes]`, the accuracy on the examples of each class; NaN for a class without any."""
    correct, actual, _ = counts["classes"]
    return correct / np.where(actual > 0, actual, np.nan)


def balanced_accuracy(by_class: np.ndarray) -> float:
    """Returns the mean of `accuracy_by_class` over the classes with examples, if there are two."""
    return float(np.nanmean(by_class)) if np.isfinite(by_class).sum() > 1 else math.nan


def _are_valid(predictions: np.ndarray, labels: np.ndarray, classes: int) -> bool:
    """Whether the model has not diverged, and has a logit for each of the `counted` labels."""
    is_class = (labels < classes) & (labels == np.floor(labels))
    return bool((predictions >= 0).all() and is_class.all())


def log_odds(logits: np.ndarray) -> np.ndarray:
    """Returns each class's log-odds. Unlike probabilities, they keep confident predictions apart."""
    padded = np.pad(logits, [(0, 0), (1, 1)], constant_values=-np.inf)
    before = np.logaddexp.accumulate(padded, axis=1)[:, :-2]
    after = np.logaddexp.accumulate(padded[:, ::-1], axis=1)[:, ::-1][:, 2:]
    return logits - np.logaddexp(before, after)


def _bins(logits: np.ndarray, count: int) -> np.ndarray:
    # The bins are narrowest at the log-odds of a uniform prediction.
    centred = log_odds(logits) + math.log(max(1, logits.shape[1] - 1))
    position = 0.5 + np.arctan(centred / 2) / np.pi
    return np.minimum((position * count).astype(int), count - 1)


def _mean_ratio(numerators: np.ndarray, denominators: np.ndarray) -> float:
    """Averages over the classes for which the ratio is defined."""
    is_defined = denominators > 0
    ratios = numerators[is_defined] / denominators[is_defined]
    return float(ratios.mean()) if len(ratios) else math.nan
