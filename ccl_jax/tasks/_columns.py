"""The names of the columns of a task's inputs, which the model itself matches only by position."""

import itertools
from collections.abc import Mapping
from typing import Any

import jax

from ccl_jax import trees

PyTree = Any
Columns = Mapping[str, list[str]]


def of_inputs(inputs: PyTree) -> dict[str, list[str]]:
    """Returns the columns of each DataFrame among some inputs, by its path."""
    labels = {path: trees.pandas_labels(x) for path, x in jax.tree.leaves_with_path(inputs)}
    tables = {trees.name_of(path) or "inputs": x[1] for path, x in labels.items() if len(x) == 2}
    # A table without a header has numbers instead of names.
    return {path: names for path, names in tables.items() if not all(map(str.isdecimal, names))}


def check(found: Columns, trained: Columns, run: str) -> None:
    """Raises ValueError if a table has other columns than those with which a run was trained."""
    for name in sorted(found.keys() & trained.keys()):
        pairs = itertools.zip_longest(found[name], trained[name], fillvalue="missing")
        for position, (now, before) in enumerate(pairs):
            if now != before:
                raise ValueError(
                    f"Column {position} of {name} is {now}, but it was {before} when {run} was trained. "
                    "Pass the same columns, in the same order."
                )
