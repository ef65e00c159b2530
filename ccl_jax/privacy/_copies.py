"""Finds repeated records. Each copy is sampled and clipped separately, so it spends the budget again."""

import collections
import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import numpy as np

PyTree = Any

_EXAMPLES_AT_ONCE = 256


def most_copies(records: Iterable[bytes], groups: np.ndarray | None = None) -> int:
    """Returns how often the most frequent record occurs; with `groups`, in how many of them.

    An empty record is not counted.
    """
    holders = collections.defaultdict(set)
    for position, record in enumerate(records):
        if record:
            holder = position if groups is None else groups[position]
            holders[hashlib.sha256(record).digest()].add(holder)
    return max(map(len, holders.values()), default=1)


def records_of(take: Callable[[np.ndarray], PyTree], size: int) -> Iterator[bytes]:
    """Yields the bytes of each example, given a function from positions to arrays `[positions, ...]`."""
    for start in range(0, size, _EXAMPLES_AT_ONCE):
        positions = np.arange(start, min(start + _EXAMPLES_AT_ONCE, size))
        for rows in zip(*map(np.asarray, jax.tree.leaves(take(positions))), strict=True):
            yield b"".join(row.tobytes() for row in rows)
