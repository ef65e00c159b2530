"""The first stage of the preprocessing, on the host: cells become numbers and category indices."""

from collections.abc import Collection

import numpy as np

from ccl_jax.tasks.tabular import cells
from ccl_jax.tasks.tabular.cells import Cells
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.preprocessing import Preprocessing
from ccl_jax.tasks.tabular.schema import LARGEST, Column, Schema, key


def declared(rows: Rows, schema: Schema, names: Collection[str | None], by_cell: bool) -> Rows:
    """Converts the columns of one file that a schema lists, and the identifiers with these `names`.

    With `by_cell`, no cell influences how another is read, as privacy requires.
    """
    identifiers = {key(name) for name in names if name}
    has_semicolons = rows.sources[0].has_semicolons
    numeric = {name for name, column in schema.columns.items() if not column.categories}
    has_commas = has_semicolons and cells.uses_decimal_commas(
        [found for name, found in rows.columns.items() if key(name) in numeric]
    )

    def convert(name: str, found: Cells) -> Cells | None:
        if (column := schema.columns.get(key(name))) is None:
            missing = schema.words_for_missing(Column(name))
            return cells.as_text(found, missing) if key(name) in identifiers else None
        if column.categories:
            return cells.as_text(found, schema.words_for_missing(column))
        return cells.as_numbers(found, schema.words_for_missing(column), has_commas, by_cell)

    converted = rows.converted(convert)
    for name in converted.columns if by_cell and has_semicolons else ():
        if key(name) in numeric:
            converted.refuse(
                name,
                cells.matches(converted.column(name), cells.AMBIGUOUS),
                ", which could have decimals or thousands. Save the table with commas between its "
                "cells, and numbers such as 1234.5.",
            )
    return converted


def inputs(rows: Rows, preprocessing: Preprocessing) -> dict[str, np.ndarray]:
    """Returns the inputs of the model. An array that would have no columns is omitted.

    Returns:
      "numbers": `[rows, numeric]` float32 in the units of the table, and 0 if missing.
      "missing": `[rows, numeric]` bool.
      "categories": `[rows, categorical]` int32, the index of each category, and -1 for "other".

    Raises:
      ValueError: If a column is absent, or a numeric column has a cell that is no number.
    """
    values = np.empty((len(rows), len(preprocessing.numeric)), np.float32)
    for position, numeric in enumerate(preprocessing.numeric):
        values[:, position] = numbers(rows, numeric.name)
    missing = np.isnan(values)
    values[missing] = 0
    indices = np.empty((len(rows), len(preprocessing.categorical)), np.int32)
    for position, column in enumerate(preprocessing.categorical):
        indices[:, position] = cells.indices(
            rows.column(column.name), preprocessing.spellings(column)
        )
    arrays = {"numbers": values, "missing": missing, "categories": indices}
    return {name: array for name, array in arrays.items() if array.shape[1]}


def targets(rows: Rows, label: Column, time: Column | None = None) -> np.ndarray:
    """Returns each row's class index, number, or time and event. Every row must have its outcome."""
    if not label.categories:
        return numbers(rows, label.name).astype(np.float32)
    indices = cells.indices(rows.column(label.name), label.categories)
    rows.refuse(
        label.name,
        indices < 0,
        f", which is none of the classes {', '.join(label.names)[:300]}. Correct the cell, or list "
        "all classes in --class_names or the schema when you train.",
    )
    if time is None:
        return indices
    advice = ", but it must be a duration. Give the time since the start of each row's observation."
    rows.refuse(time.name, np.isnan(cells.numbers(rows.column(time.name))), advice)
    times = numbers(rows, time.name)
    rows.refuse(time.name, times < 0, ", but a time cannot be negative. Correct the cell.")
    return np.stack([times, indices], axis=1, dtype=np.float32)


def numbers(rows: Rows, name: str) -> np.ndarray:
    """Returns the values of a numeric column; NaN if missing."""
    column = rows.column(name)
    values = cells.numbers(column)
    rows.refuse(
        name,
        cells.is_filled(column) & ~(np.abs(values) < LARGEST),
        ", but it must hold plain numbers. Write a number such as 1234.5, or empty the cell.",
    )
    return values
