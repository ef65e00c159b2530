"""Reads the rows for which a trained model predicts, and compares them with the training rows."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax.data.sets import column_names
from ccl_jax.tasks import _profile
from ccl_jax.tasks.tabular import _sites, cells, checks, encoding, files
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.preprocessing import Numeric, Preprocessing
from ccl_jax.tasks.tabular.schema import Schema, key
from ccl_jax.tasks.tabular.survival import OTHER_TIME_UNIT

# For example, cholesterol in mmol/L is 39 times smaller than in mg/dL, but only five deviations away.
_SMALLER_UNIT = 15
_FEWEST_TIMES = 10


def read(
    table: Any, names: Sequence[str], schema: Schema, also: Sequence[str | None] | None = ()
) -> Rows:
    """Reads a file, a folder of files or a DataFrame.

    Args:
      table: The path or the DataFrame.
      names: The columns that it must have. Those that the schema lacks are read as text.
      schema: The declared columns.
      also: Further columns of text, if it has them. So are all that are named like identifiers.
        None keeps every column.
    """
    if isinstance(table, str | os.PathLike):
        if not (path := Path(table).expanduser()).exists():
            raise ValueError(f"The file {path} does not exist. Check its path.")
        parts = [files.read(file, names, schema.encoding) for file in files.find(path)]
    else:
        parts = [files.of_frame(table, names)]
    converted = []
    for part in parts:
        for name in names:
            part.column(name)
        texts = [
            *names,
            *(part.columns if also is None else also),
            *filter(_is_identifier, part.columns),
        ]
        converted.append(encoding.declared(part, schema, texts, by_cell=False))
    return files.join(converted)


def _is_identifier(name: str) -> bool:
    return column_names.is_identifier(name) or column_names.is_row_number(name)


def inputs(
    rows: Rows, preprocessing: Preprocessing, check_scale: bool
) -> tuple[dict[str, np.ndarray], list[str]]:
    """Returns the inputs of the model, and notes on the cells that differ from the training rows."""
    columns = [preprocessing.schema.columns[key(name)] for name in preprocessing.input_names]
    fix = _profile.OVERRIDE if check_scale else None
    notes = checks.check(rows, columns, rows.origins[:, 0], fix, preprocessing.is_public)
    encoded, in_other_units = encoding.inputs(rows, preprocessing), []

    def some(name: str, is_meant: np.ndarray, kind: str) -> str:
        row = int(is_meant.argmax())
        value = rows.column(name)[row].as_py()
        return (
            f"The column {name} has {kind} in {is_meant.sum():,} of {len(rows):,} rows, first "
            f"{'' if value is None else f'{value:g} '}in {rows.locate(row)}."
        )

    for position, column in enumerate(preprocessing.numeric):
        is_missing = encoded["missing"][:, position]
        values, filled = encoded["numbers"][:, position], (~is_missing).sum()
        is_far = _is_far(values, column) & ~is_missing & (not preprocessing.is_public)
        if is_far.sum() > 0.05 * filled:
            notes.append(
                f"{some(column.name, is_far, 'a value far from the training data')} It was "
                f"{column.mean:.3g} ± {column.deviation:.3g} in training, so check its unit and scale."
            )
        if is_far.sum() > filled / 2:
            in_other_units.append((filled, notes[-1]))
        if is_missing.all() or (is_missing.any() and not column.marks_missing):
            used = "middle of its bounds" if preprocessing.is_public else "training mean"
            notes.append(f"{some(column.name, is_missing, 'no value')} The {used} is used.")
    for filled, problem in in_other_units if check_scale else ():
        if _profile.is_systematic(len(in_other_units), len(preprocessing.numeric), filled):
            raise ValueError(f"{problem} {_profile.OVERRIDE}")
    for categorical in preprocessing.categorical:
        if (is_missing := ~cells.is_filled(rows.column(categorical.name))).all():
            notes.append(some(categorical.name, is_missing, "no value"))
    return encoded, notes


def check_times(rows: Rows, preprocessing: Preprocessing, check_scale: bool) -> list[str]:
    """Compares the times of labelled rows with those of the training rows, and returns notes."""
    column, survival = preprocessing.schema.time, preprocessing.survival
    if column is None or survival is None:
        return []
    fix = _profile.OVERRIDE if check_scale else None
    notes = checks.check(rows, [column], rows.origins[:, 0], fix, clips=False)
    median, usual = np.median(encoding.numbers(rows, column.name)), survival.median
    if usual is None or usual / OTHER_TIME_UNIT <= median <= usual * OTHER_TIME_UNIT:
        return notes
    problem = (
        f"The column {column.name} is typically {median:.4g}, but it was about {usual:.4g} in "
        "training, so check its unit."
    )
    if check_scale and len(rows) >= _FEWEST_TIMES and not column.differs_by_site:
        raise ValueError(f"{problem} {_profile.OVERRIDE}")
    return [*notes, problem]


def _is_far(values: np.ndarray, column: Numeric) -> np.ndarray:
    distant = np.abs(values - column.mean) > _profile.FAR * column.deviation
    is_positive = column.mean > 3 * column.deviation
    is_tiny = is_positive & (values < column.mean / _SMALLER_UNIT)
    is_indicator = (0 <= column.mean <= 1) & np.isin(values, (0, 1))
    return (distant | is_tiny) & ~is_indicator & (column.deviation > 0)


def numbers(rows: Rows, name: str, dtype: np.dtype) -> np.ndarray:
    """Returns a column for a user's own task, which accepts neither text nor missing values."""
    if dtype.kind == "b":
        values = cells.indices(rows.column(name), [("false", "0"), ("true", "1")])
        rows.refuse(name, values < 0, ". Write true or false.")
        return values == 1
    values = encoding.numbers(rows, name)
    rows.refuse(name, np.isnan(values), ", but the task needs a number. Fill the cell.")
    if dtype.kind != "f":
        rows.refuse(name, values != values.astype(dtype), f", but the task needs {dtype} values.")
    return values.astype(dtype)


def identifiers(rows: Rows, schema: Schema, *preferred: str | None) -> dict[str, Any]:
    """Returns the column that identifies the rows, or else their numbers from 1."""
    others = [name for name in rows.columns if key(name) not in schema.columns]
    candidates = [rows.find(name) for name in preferred if name]
    for is_named in (column_names.group_unit, column_names.is_identifier, _is_identifier):
        candidates += [name for name in others if is_named(name)]
    candidates += [name for name in others if _tells_rows_apart(name, rows.columns[name])]
    if (header := next(filter(None, candidates), None)) is None:
        return {"row": np.arange(1, len(rows) + 1)}
    checks.refuse_guessed(rows, header)
    return {header: rows.column(header)}


def _tells_rows_apart(name: str, column: cells.Cells) -> bool:
    return len(column.drop_null().unique()) == len(column) and not column_names.is_personal(name)


def groups(rows: Rows, schema: Schema, column: str | None) -> np.ndarray:
    """Numbers the groups from 0, by the rule of training. Without any, each row is a group."""
    others = [name for name in rows.columns if key(name) not in schema.columns]
    patients = _sites.Patients.of(column, schema.patient, others)
    if patients.header and not rows.find(patients.header):
        patients = _sites.Patients.of(None, None, others)
    found = patients.groups(rows, rows.origins[:, 0])
    return np.arange(len(rows)) if found is None else np.unique(found, return_inverse=True)[1]
