"""Finds missing values that are not NaN: None, the NA of pandas, and masked entries."""

import math
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

PARTS = ("inputs", "targets", "weights")


class Missing(NamedTuple):
    """A missing value: the name of its array, and its position, which starts with the row."""

    array: str
    position: list[Any]


def is_missing(values: Any) -> np.ndarray:
    """Returns whether each entry of an array, a list or a table is missing."""
    if np.ma.isMaskedArray(values):
        return np.ma.getmaskarray(values)
    if hasattr(values, "isna"):
        return np.asarray(values.isna())
    array = np.asarray(values, object if isinstance(values, list) else None)
    if array.dtype.kind == "O":
        return np.vectorize(_is_missing_object, otypes=[bool])(array)
    return np.asarray(array != array)


def _is_missing_object(value: Any) -> bool:
    # Values of pandas can exist only if the user has imported it.
    if value is None or value is getattr(sys.modules.get("pandas"), "NA", None):
        return True
    return isinstance(value, float | np.floating) and math.isnan(value)


def in_arrays(examples: tuple[Any, ...]) -> Missing | None:
    """Returns the first missing value of `(inputs, targets)` or `(inputs, targets, weights)`."""
    has_weights = len(examples) == len(PARTS)
    for name, values in _leaves(examples):
        if np.ma.isMaskedArray(values):
            is_searched = not has_weights  # Otherwise, the reader checks that their weight is 0.
        elif isinstance(values, np.ndarray):
            # NaN in the inputs and the targets is found later, when they are read in pieces.
            is_searched = values.dtype.kind == "O" or name == "weights"
        else:
            is_searched = isinstance(values, list) or hasattr(values, "isna")
        if not is_searched:
            continue
        if len(found := np.argwhere(is_missing(values))):
            position = found[0].tolist()
            if hasattr(values, "columns"):
                position[1] = str(values.columns[position[1]])
            return Missing(name, position)
    return None


def in_source(source: Any) -> Missing | None:
    """Returns the first missing value of a random-access source."""
    if len(source) >= 2**31:  # It repeats itself without end.
        return None
    ends = [dict(_leaves(source[row])) for row in (0, len(source) - 1)]
    # A part that no example has, such as the targets of an autoencoder, is not missing.
    absent = {name for name in ends[0] if all(end.get(name) is None for end in ends)}
    for row in range(len(source)):
        for name, values in _leaves(source[row]):
            if name not in absent and len(found := np.argwhere(is_missing(values))):
                return Missing(name, [row, *found[0].tolist()])
    return None


def _leaves(parts: Any) -> Iterator[tuple[str, Any]]:
    def is_leaf(x: Any) -> bool:
        # A list of numbers is an array, whereas a list of arrays is a container.
        is_list = isinstance(x, list)
        return x is None or (is_list and not any(map(np.ndim, jax.tree.leaves(x))))

    for part, tree in zip(PARTS, parts, strict=False):
        for path, leaf in jax.tree.leaves_with_path(tree, is_leaf=is_leaf):
            yield part + jax.tree_util.keystr(path), leaf
