"""Confidence intervals that include the sampling error of the test images.

Images of one group, such as one patient, are not independent. Standard errors therefore come from
the jackknife over groups. Without groups, each image is a group of its own.
"""

import numpy as np

from ccl_jax.runs.statistics import CONFIDENCE, Difference


def paired_difference(
    correct: np.ndarray, reference: np.ndarray, groups: np.ndarray | None = None
) -> Difference:
    """Estimates the difference in accuracy between two methods on the same test images.

    Two methods often disagree on only a few images, and a plain interval is then too narrow: without
    any disagreement it has width 0. As in the interval of Bonett and Price (2012), we add one group
    that only the first method gets right and one that only the reference gets right.

    Args:
      correct: `[seeds, n]` bool, whether the method classifies each image correctly.
      reference: The same for the method that it is compared with.
      groups: `[n]` the group of each image, or None.

    Returns:
      The number of groups, the observed difference, and its 95% interval. With several seeds the
      interval also includes the variation between them.
    """
    differences = correct.astype(float) - reference
    totals, sizes = _sum_by_group(differences.mean(axis=0), groups)
    count, typical_size = len(sizes), sizes.mean()
    totals = np.append(totals, [typical_size, -typical_size])
    sizes = np.append(sizes, [typical_size, typical_size])
    variance = _jackknife_variance(totals, sizes)
    if len(differences) > 1:
        variance += differences.mean(axis=1).var(ddof=1) / len(differences)
    centre = totals.sum() / sizes.sum()
    margin = _quantile(len(sizes)) * np.sqrt(variance)
    low, high = np.clip([centre - margin, centre + margin], -1, 1).tolist()
    return Difference(count, float(differences.mean()), low, high)


def accuracy_interval(correct: np.ndarray, groups: np.ndarray | None = None) -> tuple[float, float]:
    """Returns Wilson's 95% interval for an accuracy, at the effective number of images.

    Args:
      correct: `[n]` whether each image is classified correctly, or in which fraction of the seeds.
      groups: `[n]` the group of each image, or None.
    """
    totals, sizes = _sum_by_group(correct, groups)
    accuracy, size = correct.mean(), float(len(sizes))
    if len(sizes) > 1 and (variance := _jackknife_variance(totals, sizes)) > 0:
        size = np.clip(accuracy * (1 - accuracy) / variance, len(sizes), len(correct))
    # Without groups no variance is estimated, so the normal quantile applies.
    is_grouped = len(sizes) < len(correct)
    square = _quantile(max(2, len(sizes)) if is_grouped else np.inf) ** 2 / size
    centre = (accuracy + square / 2) / (1 + square)
    margin = np.sqrt(square * (accuracy * (1 - accuracy) + square / 4)) / (1 + square)
    return max(0.0, float(centre - margin)), min(1.0, float(centre + margin))


def _sum_by_group(values: np.ndarray, groups: np.ndarray | None) -> tuple[np.ndarray, np.ndarray]:
    """Returns the sum of the values and the number of images of each group."""
    index = np.arange(len(values)) if groups is None else np.unique(groups, return_inverse=True)[1]
    return np.bincount(index, values), np.bincount(index).astype(float)


def _jackknife_variance(totals: np.ndarray, sizes: np.ndarray) -> float:
    """The variance of the mean over images, from leaving out one group at a time."""
    means = (totals.sum() - totals) / (sizes.sum() - sizes)
    return float((len(means) - 1) * means.var())


def _quantile(groups: float) -> float:
    from scipy.special import stdtrit  # Importing it takes half a second.

    return float(stdtrit(groups - 1, 0.5 + CONFIDENCE / 2))
