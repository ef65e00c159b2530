"""Reads the names of columns, which are lost when tables become arrays and are matched by position."""

import json
from collections.abc import Mapping
from typing import Any

import jax

from ccl_jax.sites._transport import comparison, frames, labels

Columns = dict[str, list[str]]
"""The names of the columns of each array that has some, by a name such as inputs['labs']."""

# The names of all sites travel in one frame, together with other values.
_MAX_CHARACTERS = frames.MAX_FRAME_BYTES // 4


def of_data(data: Any) -> Columns:
    """Returns the columns of the checked argument `data` or `validation`."""
    is_source = not isinstance(data, tuple | list)
    found = {}
    for part, tree in zip(("inputs", "targets"), data[0] if is_source else data, strict=False):
        for path, leaf in jax.tree.leaves_with_path(tree):
            # The labels of the examples are data, and must stay at the site.
            axes = of_axes(leaf)[0 if is_source else 1 :]
            is_column = not is_source and getattr(leaf, "ndim", 0) == 1
            if is_column and isinstance(name := getattr(leaf, "name", None), str):
                axes = [[name]] if hasattr(leaf, "iloc") else []
            if axes and axes[-1]:
                found[part + jax.tree_util.keystr(path)] = axes[-1]
    return found


def of_axes(x: Any) -> list[list[str]]:
    """Returns the labels along each axis of an object of pandas, xarray, Arrow or Polars."""
    if hasattr(x, "iloc"):
        axes = x.axes
    elif hasattr(x, "dims") and hasattr(x, "indexes"):
        axes = [x.indexes.get(name, ()) for name in x.dims]
    else:
        axes = [(), getattr(x, "column_names", getattr(x, "columns", ()))]
    return [list(map(str, axis)) for axis in axes]


def combine(training: Columns, validation: Columns) -> Columns:
    """Returns a site's columns. Raises ValueError if those of its validation data differ."""
    for name in sorted(training.keys() & validation.keys()):
        problem = comparison.describe_columns(
            name, "in data", training[name], "in validation", validation[name]
        )
        if problem is not None:
            raise ValueError(problem)
    return validation | training


def to_settings(columns: Mapping[str, list[str]], sites: int) -> dict[str, Any]:
    """Returns the values that the sites compare. Very many names are replaced by their checksum."""
    is_short = sites * len(json.dumps(columns)) <= _MAX_CHARACTERS
    return {
        labels.COLUMNS + name: {
            "checksum": frames.checksum(names),
            "names": names if is_short else [],
        }
        for name, names in columns.items()
    }
