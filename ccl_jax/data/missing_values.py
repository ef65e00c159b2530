"""Finds missing values in a user's arrays, which would be misread or look like a divergence."""

import math
import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax._core import messages

MISSING_TEXTS = ("", "nan", "<NA>")
"""What NumPy and pandas make of a missing value when they convert it to a string."""


class BadValueError(ValueError):
    """A value cannot be used. A caller can add what it knows about the example in that `row`."""

    def __init__(self, problem: str, fix: str = "", row: int = 0) -> None:
        super().__init__(f"{problem}. {fix}" if fix else problem)
        self.problem, self.fix, self.row = problem, fix, row


def refuse_masked(name: str, tree: Any, weights: Any = None) -> None:
    """Raises ValueError for a masked entry, unless `weights` give its example or token the weight 0.

    The conversion to an array would turn the entry into the number under the mask.
    """
    for leaf in filter(np.ma.is_masked, jax.tree.leaves(tree)):
        is_masked = np.atleast_1d(np.ma.getmaskarray(leaf)).copy()
        if np.shape(weights)[:1] == is_masked.shape[:1]:
            is_ignored = np.asarray(weights) == 0
            if is_ignored.shape != is_masked.shape[: is_ignored.ndim]:
                is_ignored = is_ignored.reshape(len(is_masked), -1).all(axis=1)
            is_masked[is_ignored] = False
        if is_masked.any():
            position = np.argwhere(is_masked)[0].tolist()
            raise ValueError(
                f"{name} has a masked value at the position {position}. Replace such values with "
                "array.filled(value), or remove their examples."
            )


def refuse_missing(name: str, tree: Any) -> None:
    """Raises ValueError for an entry that is masked, missing or infinite. Tracers are not checked."""
    refuse_masked(name, tree)
    for leaf in jax.tree.leaves(tree):
        if not isinstance(leaf, jax.core.Tracer):
            refuse_missing_in(name, leaf)


def refuse_missing_in(name: str, values: Any, rows: Any = None) -> None:
    """Like `refuse_missing`, for one array, list or table. `rows` numbers a part of the data."""
    fix = "Replace missing and infinite values, or remove their examples."
    _refuse_first(name, values, is_missing(values), fix, rows)


def refuse_missing_targets(name: str, targets: Any, mask: np.ndarray, rows: np.ndarray) -> None:
    """Raises ValueError for NaN in the targets of the examples `rows`, unless its weight in `mask` is 0.

    A finite loss does not show that NaN is handled: a conversion to an integer makes it the class 0.
    """
    for path, leaf in jax.tree.leaves_with_path(targets):
        if not jnp.issubdtype(leaf.dtype, jnp.inexact) or not (is_nan := np.isnan(leaf)).any():
            continue
        is_counted = np.asarray(mask) != 0
        if leaf.shape[: mask.ndim] != mask.shape:
            is_counted = is_counted.reshape(*rows.shape, -1).any(axis=-1)
        is_nan[~is_counted] = False
        shape = (rows.size, *leaf.shape[rows.ndim :])
        fix = (
            "Remove the examples with a missing target. To use their other targets, replace the missing "
            "values by numbers, and pass a mask for the loss as a further target."
        )
        array = f"The array targets{jax.tree_util.keystr(path)} of {name}"
        _refuse_first(array, leaf.reshape(shape), is_nan.reshape(shape), fix, rows.ravel())


def refuse_overflow(name: str, tree: Any, rows: Any = None) -> None:
    """Raises ValueError for a number that JAX's conversion to 32 bits would wrap or make infinite."""
    for leaf in jax.tree.leaves(tree):
        if not isinstance(leaf, np.ndarray) or leaf.dtype.kind not in "fiu":
            continue
        dtype = jax.dtypes.canonicalize_dtype(leaf.dtype)
        if dtype == leaf.dtype:
            continue
        with np.errstate(over="ignore"):
            converted = leaf.astype(dtype)
        is_lost = np.isinf(converted) != np.isinf(leaf) if dtype.kind == "f" else converted != leaf
        _refuse_first(name, leaf, is_lost, f"It does not fit in {dtype}, so rescale it.", rows)


def is_missing(values: Any) -> np.ndarray:
    """Returns whether each entry of an array, a list or a table is masked, missing or infinite."""
    if np.ma.is_masked(values):
        return np.ma.getmaskarray(values)
    if hasattr(values, "iloc"):
        return np.asarray(values.isna() | values.isin([np.inf, -np.inf]), bool)
    array = np.asarray(values, object if isinstance(values, list) else None)
    if array.dtype == object:
        return np.vectorize(_is_missing_object, otypes=[bool])(array)
    is_float = jnp.issubdtype(array.dtype, jnp.inexact)
    return ~np.isfinite(array) if is_float else np.zeros(array.shape, bool)


def _is_missing_object(value: Any) -> bool:
    # Values of pandas can exist only if the user has imported it.
    if value is None or value is getattr(sys.modules.get("pandas"), "NA", None):
        return True
    return isinstance(value, float | np.floating) and not math.isfinite(value)


def _refuse_first(name: str, values: Any, is_bad: np.ndarray, fix: str, rows: Any) -> None:
    if not is_bad.any():
        return
    row, *rest = np.argwhere(np.atleast_1d(is_bad))[0].tolist()
    if hasattr(values, "columns"):
        value, rest = values.iloc[row, rest[0]], [str(values.columns[rest[0]])]
    else:
        value = np.atleast_1d(np.asanyarray(values))[row, *rest]
    value = "a masked value" if value is np.ma.masked else value
    row = row if rows is None else int(rows[row])
    raise BadValueError(f"{name} has {value} at the position {[row, *rest]}", fix, row)


class MissingValues:
    """Refuses missing targets. Other values that are not finite may be masked, and cause one warning.

    The batches are checked instead of the whole arrays, which may be too large to read in advance.
    """

    def __init__(self) -> None:
        self._has_warned = False

    def check(self, inputs: Any, labels: Any, mask: np.ndarray, rows: np.ndarray) -> None:
        """Checks arrays `[agents, batch, ...]` that hold the samples `rows [agents, batch]`."""
        refuse_missing_targets("the dataset", labels, mask, rows)
        for name, tree in (("inputs", inputs), ("labels", labels)):
            for path, array in jax.tree.leaves_with_path(tree):
                if self._has_warned or array.dtype.kind != "f" or np.isfinite(array).all():
                    continue
                is_missing = ~np.isfinite(array)
                if name == "labels" and array.shape[: mask.ndim] == mask.shape:
                    is_missing[mask == 0] = False  # Targets are often undefined under padding.
                for agent, position, *rest in np.argwhere(is_missing)[:1].tolist():
                    index, value = (
                        [int(rows[agent, position]), *rest],
                        array[agent, position, *rest],
                    )
                    messages.warn(
                        f"{name}{jax.tree_util.keystr(path)}{index} is {value}, in a sample of agent "
                        f"{agent}. Unless your model or loss masks such values, their gradient is not "
                        "finite at any learning rate. Replace them, or remove these samples."
                    )
                    self._has_warned = True
