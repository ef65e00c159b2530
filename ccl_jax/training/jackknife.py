"""The jackknife over parts of the test set, which gives the sampling error of any metric.

A run evaluates each metric without one part at a time, and stores the pseudo-values. For a mean, these
are its values on the parts. All runs divide a test set in the same way, so that they can be paired.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from ccl_jax._core.randomness import Stream, generator

FEW_PARTS, MANY_PARTS = 10, 50
"""The usual numbers of parts. Each of the few is a union of some of the many."""

SMALLEST_PART = 5
"""Pseudo-values may be published, so a stored part has at least this `effective_size`."""

KEY = "on_test_parts"
"""The entry of a summary with the pseudo-values of each key."""


def ranks(size: int, groups: np.ndarray | None, clients: np.ndarray | None = None) -> np.ndarray:
    """Numbers the examples or their groups at random, client by client. The part is the remainder."""
    _, first, group_of = np.unique(
        np.arange(size) if groups is None else groups, return_index=True, return_inverse=True
    )
    strata = np.zeros(len(first)) if clients is None else clients[first]
    order = np.lexsort((generator(Stream.TAKE, 0, 3).random(len(first)), strata))
    return np.argsort(order)[group_of]


def count_parts(units: int, is_cheap: bool = True) -> int:
    """Returns the number of parts for so many examples or groups, and for a metric of some cost."""
    return MANY_PARTS if is_cheap and units >= SMALLEST_PART * MANY_PARTS else min(units, FEW_PARTS)


def effective_size(ranks: np.ndarray, weights: np.ndarray) -> int:
    """Returns how many of the heaviest example have the weight of all, but at most the groups."""
    return min(round(weights.sum(dtype=float) / weights.max()), len(np.unique(ranks)))


def to_store(pseudo_values: Sequence[float], size: int) -> list[float]:
    """Merges parts so that no example dominates one. Returns [] if the `effective_size` is too small."""
    parts = min(len(pseudo_values), count_parts(size))
    return merged(pseudo_values, parts).tolist() if size >= SMALLEST_PART * parts else []


def of(without_part: np.ndarray) -> np.ndarray:
    """Returns the pseudo-values, given the values `[..., parts]` without each part."""
    parts = without_part.shape[-1]
    return parts * without_part.mean(axis=-1, keepdims=True) - (parts - 1) * without_part


def of_keys(without_part: Sequence[Mapping[str, float]]) -> dict[str, list[float]]:
    """Like `of`, for each key. A key that is undefined without any part is omitted."""
    values = {key: np.array([x.get(key, np.nan) for x in without_part]) for key in without_part[0]}
    return {key: of(x).tolist() for key, x in values.items() if np.isfinite(x).all()}


def aligned(pseudo_values: Sequence[Sequence[float] | np.ndarray]) -> np.ndarray:
    """Stacks lists of pseudo-values, after merging the parts of those that have more than others."""
    parts = min(map(len, pseudo_values))
    return np.stack([merged(x, parts) for x in pseudo_values])


def merged(pseudo_values: Sequence[float] | np.ndarray, parts: int) -> np.ndarray:
    """Returns the pseudo-values of fewer parts."""
    return np.reshape(pseudo_values, (-1, parts)).mean(axis=0)
