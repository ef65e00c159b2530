"""Finds the copies of an example, as oversampling or a repeated export leaves them.

A split keeps copies on one side, and each copy spends a privacy budget again. Equal examples are not
copies if chance explains them, as in a table of a few categories, or in its rows of zeros.
"""

import functools
import math
from collections.abc import Callable, Iterable, Sequence

import jax
import numpy as np

from ccl_jax.data.examples import Reader, positions_by

NONE = 0
"""The key of an example that cannot be a copy, such as a blank image."""

# The probability of equal examples is estimated from a sample with at most so many values.
_MAX_SAMPLED_VALUES = 1 << 21

# If an example has an equal one by chance with this probability, a copy cannot be told from that.
_COMMON = 0.1

# The estimate misses some dependence between columns, so this multiple of it counts as chance.
_MARGIN = 3

# The counts of so many distinct examples can show oversampling, even if equal ones are common.
_FEWEST_EXAMPLES = 10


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
    """Returns the keys, with `NONE` for the examples whose repeats chance explains.

    Args:
      keys: `[n]` integers that are equal for equal examples.
      values_of: Maps sorted positions to the `[positions, columns]` numbers of these examples. The
        last column is the target.
    """
    distinct, first, counts = np.unique(keys, return_index=True, return_counts=True)
    first, counts = first[distinct != NONE], counts[distinct != NONE]
    if len(first) < 2 or counts.max() == 1:
        return keys
    # Only distinct examples enter the estimates, so that copies cannot make themselves look likely.
    limit = max(2, _MAX_SAMPLED_VALUES // values_of(first[:1]).size)
    most_repeated = first[np.lexsort((first, -counts))[: min(limit, np.count_nonzero(counts > 1))]]
    spaced = np.sort(first)[:: math.ceil(len(first) / limit)]
    sample = np.union1d(spaced, most_repeated)
    values = np.nan_to_num(values_of(sample))
    crowding, probability = _chances(values)
    targets = _oversampled(values[np.isin(sample, spaced)], _occurrences(keys)[spaced], len(first))
    is_copy = np.isin(keys, keys[sample[np.isin(values[:, -1], targets)]])
    if len(first) >= _FEWEST_EXAMPLES and np.gcd.reduce(counts) > 1:  # The whole set is repeated.
        is_copy |= ~np.isin(keys, keys[sample[np.isinf(crowding)]])

    # Only repeats of isolated examples show that there are copies.
    repeats = (counts - 1)[~np.isin(first, sample[crowding >= _COMMON])].sum()
    share = (len(first) - 1) * probability
    expected = share * len(first) / 2
    if share < _COMMON and repeats > _MARGIN * (expected + math.sqrt(expected)):
        # Moving all occurrences of a very common example to one side would distort the test.
        is_copy |= ~np.isin(keys, keys[sample[crowding >= 1]])
    return np.where(is_copy, keys, NONE)


def without_placeholders(keys: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Returns `NONE` for an example that occurs in several classes, such as the picture "no image"."""
    by_class, _ = np.unique(np.stack([keys, labels]), axis=1)
    return np.where(np.isin(keys, by_class[1:][by_class[1:] == by_class[:-1]]), NONE, keys)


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


def _oversampled(values: np.ndarray, counts: np.ndarray, distinct: int) -> list[float]:
    """Returns the classes that lack single examples, given a sample of all `distinct` ones.

    Chance leaves many examples single, until a class has nearly all that its columns allow.
    """
    found, is_single = [], counts == 1
    for target, rows in positions_by(values[:, -1]).items():
        if not _FEWEST_EXAMPLES <= len(rows) < len(values):
            continue
        if is_single[rows].mean() < 0.1 and np.delete(is_single, rows).mean() > 0.25:
            filled = len(rows) * distinct / len(values) * _chances(values[rows])[1]
            found += [target] if filled < 0.5 else []
    return found


def _chances(values: np.ndarray) -> tuple[np.ndarray, float]:
    """Estimates from `[n, columns]` distinct examples how often equal ones arise on their own.

    Returns:
      For each example, roughly how many equal ones its surroundings suggest; and the probability that
      two independent examples are equal.
    """
    size, hashes = len(values), _hashed(values)
    frequency = (_occurrences(hashes) - 1) / (size - 1)
    gaps = np.diff(np.sort(values, axis=0), axis=0)
    # Two values of a column are equal at least as often as two random points of its grid.
    step = np.where(gaps > 0, gaps, np.inf).min(axis=0)
    of_column = np.maximum(frequency.mean(axis=0), 1 / (1 + gaps.sum(axis=0) / step))

    # Columns often depend on each other. The examples that differ in only one column show by how much.
    neighbors = _occurrences(hashes.sum(axis=1, keepdims=True) - hashes) - 1
    odds = (1 / of_column - 1).sum()
    of_neighbors = neighbors.sum() / (size * (size - 1)) / odds if odds else 0

    # A row of zeros, such as that of a patient without any visit, is common and has no neighbours.
    is_empty = (values == 0) | (values == values.min(axis=0))
    is_blank = np.where(is_empty, 1, frequency).prod(axis=1) >= _COMMON
    crowding = np.where(is_blank, np.inf, neighbors @ of_column)
    return crowding, float(max(of_column.prod(), of_neighbors))


def _occurrences(values: np.ndarray) -> np.ndarray:
    """Returns for each entry how often its value occurs in the array."""
    _, inverse, counts = np.unique(values, return_inverse=True, return_counts=True)
    return counts[inverse]


def _hashed(values: np.ndarray) -> np.ndarray:
    """Maps each cell to a pseudorandom integer that depends on its value and its column."""
    salt, *factors = np.random.default_rng(0).integers(2**64, size=(3, values.shape[1]), dtype="u8")
    bits = np.ascontiguousarray(values).view(np.uint64) ^ salt
    return functools.reduce(lambda x, factor: (x ^ (x >> 32)) * (factor | 1), factors, bits)
