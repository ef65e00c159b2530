"""Finds the copies of an example, as oversampling or a repeated export leaves them.

A split keeps copies on one side, and each copy spends a privacy budget again. Equal examples are not
copies if chance explains them, as in a table of a few categories.
"""

import functools
import math
from collections.abc import Callable, Iterable, Sequence

import jax
import numpy as np

from ccl_jax.data.examples import Reader

NONE = 0
"""The key of an example that cannot be a copy, such as a blank image."""

# The probability of equal examples is estimated from a sample with at most so many values.
_MAX_SAMPLED_VALUES = 1 << 22

# If so many examples have an equal one by chance, the columns cannot tell copies from coincidences.
_COMMON = 0.1

# The estimate misses some dependence between columns, so this multiple of it counts as chance.
_MARGIN = 3


def keys_of(records: Iterable[bytes]) -> np.ndarray:
    """Returns integers that are equal for equal records, in this process. An empty one gets `NONE`."""
    return np.array([hash(record) if record else NONE for record in records], np.int64)


def find(readers: Sequence[Reader], keys: Sequence[np.ndarray] = ()) -> list[np.ndarray]:
    """Returns a key for each example of each reader, which only its copies share.

    Args:
      readers: Examples of the same form, such as the training and the test examples.
      keys: The `keys_of` their records, if these are known already.
    """
    keys = keys or [keys_of(reader.records()) for reader in readers]
    ends = np.cumsum([reader.size for reader in readers])

    def values_of(positions: np.ndarray) -> np.ndarray:
        parts = zip(
            readers, ends, np.split(positions, np.searchsorted(positions, ends)), strict=False
        )
        return np.concatenate(
            [_values(x, rows - end + x.size) for x, end, rows in parts if len(rows)]
        )

    return np.split(unless_by_chance(np.concatenate(keys), values_of), ends[:-1])


def unless_by_chance(keys: np.ndarray, values_of: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """Returns the keys, or `NONE` for all examples if chance explains the equal ones.

    Args:
      keys: `[n]` integers that are equal for equal examples.
      values_of: Maps sorted positions to the `[positions, columns]` numbers of these examples.
    """
    distinct, first = np.unique(keys, return_index=True)
    first = np.sort(first[distinct != NONE])
    if not (repeats := np.count_nonzero(keys != NONE) - len(first)):
        return keys
    # Only distinct examples enter the estimate, so that copies cannot make themselves look likely.
    rows = max(2, _MAX_SAMPLED_VALUES // values_of(first[:1]).size)
    share = (len(first) - 1) * _probability_of_equal(
        values_of(first[:: math.ceil(len(first) / rows)])
    )
    expected = share * len(first) / 2
    is_chance = share >= _COMMON or repeats <= _MARGIN * (expected + math.sqrt(expected))
    return np.full_like(keys, NONE) if is_chance else keys


def most(keys: np.ndarray, holders: np.ndarray | None = None) -> int:
    """Returns how often the most frequent example occurs; with `holders`, at how many of these."""
    has_key = keys != NONE
    if holders is not None:
        numbers = np.unique(holders, return_inverse=True)[1]
        keys = np.unique(np.stack([keys, numbers])[:, has_key], axis=1)[0]
    return int(np.unique(keys[keys != NONE], return_counts=True)[1].max(initial=1))


def _values(reader: Reader, rows: np.ndarray) -> np.ndarray:
    leaves = jax.tree.leaves(reader.take(rows)[:2])
    return np.concatenate([np.real(x).reshape(len(x), -1).astype(float) for x in leaves], axis=1)


def _probability_of_equal(values: np.ndarray) -> float:
    """Estimates the probability that two independent examples are equal, from distinct ones."""
    if len(values) < 2:
        return 0.0
    values = np.nan_to_num(values)
    gaps = np.diff(np.sort(values, axis=0), axis=0)
    span = gaps.sum(axis=0)
    # Two values of a column are equal at least as often as two random points of its grid.
    step = np.where(gaps > 0, gaps, np.inf).min(axis=0)
    of_column = np.maximum(_share_of_equal_pairs(values), 1 / (1 + span / step))

    # Columns often depend on each other. Pairs that differ in only one column show by how much.
    hashes = _hashed(values)
    differ_in_one = _share_of_equal_pairs(hashes.sum(axis=1, keepdims=True) - hashes)
    odds = (1 / of_column - 1).sum()
    return float(max(of_column.prod(), differ_in_one.sum() / odds if odds else 0))


def _share_of_equal_pairs(values: np.ndarray) -> np.ndarray:
    """Returns for each column the fraction of all pairs of rows that are equal in it."""
    ordered, rows = np.sort(values, axis=0), np.arange(1, len(values))[:, None]
    start_of_run = np.maximum.accumulate(np.where(ordered[1:] != ordered[:-1], rows, 0), axis=0)
    return (rows - start_of_run).sum(axis=0) / math.comb(len(values), 2)


def _hashed(values: np.ndarray) -> np.ndarray:
    """Maps each cell to a pseudorandom integer that depends on its value and its column."""
    factors = np.random.default_rng(0).integers(2**64, size=(2, values.shape[1]), dtype=np.uint64)
    bits = np.ascontiguousarray(values).view(np.uint64)
    return functools.reduce(lambda x, factor: (x ^ (x >> 32)) * (factor | 1), factors, bits)
