"""Compares the rows with a schema, in training and in prediction.

The messages quote cells, so a site checks its rows before it connects to any other.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from ccl_jax.tasks.tabular import cells, encoding
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.schema import Column

# A declared category that never occurs suggests that the unknown values are its other spelling.
_UNKNOWN_SHARE, _SHARE_IF_REPLACED = 0.2, 0.05
# So many rows can be extreme or rare by chance.
_FEW_ROWS = 4
# Drafted bounds exclude the most extreme values on purpose.
_UNUSUAL_SHARE = 0.05

NOT_ASCII = r"[^\x00-\x7f]"
ERROR = r"^#(DIV/0!|NAME\?|NULL!|NUM!|REF!|VALUE!|SPILL!|CALC!)$"


def check(
    rows: Rows, columns: Iterable[Column], parts: np.ndarray, fix: str | None, clips: bool
) -> list[str]:
    """Returns notes on the values outside the schema, and refuses a column that often has them.

    Args:
      rows: The cells of the declared columns.
      columns: The columns to check.
      parts: `[rows]`, the index of each row's site or file. Each is judged on its own.
      fix: The advice if the values are right; None to refuse only values that cannot be read.
      clips: Whether the model clips numbers to their bounds.
    """
    notes, refusals = [], {}
    for column in columns:
        is_outside, is_often = (_unknown if column.categories else _beyond)(rows, column, parts)
        if fix is not None and is_often.any():
            part = parts == is_often.argmax()
            problem = _describe(rows.select(part), column, is_outside[part])
            refusals[column.name] = f"{problem} {_cause(rows, column, is_outside & part)} {fix}"
        if column.categories and is_outside.any():
            notes.append(f'{_describe(rows, column, is_outside)} They count as "other".')
        elif is_outside.mean() > (0 if clips else _UNUSUAL_SHARE):
            notes.append(_describe(rows, column, is_outside) + " They are clipped." * clips)
    if refusals:
        first, *others = refusals
        more = f" Other columns that do not fit: {listed(others)}." if others else ""
        raise ValueError(refusals[first] + more)
    return notes


def _beyond(rows: Rows, column: Column, parts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns which rows are outside the bounds, and which parts have too many."""
    values = encoding.numbers(rows, column.name).astype(np.float32)
    low, high = np.array(column.bounds, np.float32)
    is_outside = (values < low) | (values > high)
    # Another unit affects most values, unlike a tight bound.
    allowed = np.maximum(np.bincount(parts, ~np.isnan(values)) / 2, _FEW_ROWS)
    return is_outside, np.bincount(parts, is_outside) > allowed


def _unknown(rows: Rows, column: Column, parts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Like `_beyond`, for categories. It refuses any value that cannot be a category."""
    found = rows.column(column.name)
    indices, is_filled = cells.indices(found, column.categories), cells.is_filled(found)
    is_unknown, filled = (indices < 0) & is_filled, np.bincount(parts, is_filled)
    if is_unknown.any():
        advice = ", the error of a formula. Correct the formula, or empty the cell."
        rows.refuse(column.name, is_unknown & cells.matches(found, ERROR), advice)
        refuse_guessed(rows, column.name, is_unknown)
    allowed = column.others * filled + _FEW_ROWS
    if not column.others:
        occurs = np.zeros((len(filled), len(column.categories) + 1), bool)
        occurs[parts, indices] = True
        allowed = np.where(occurs[:, :-1].all(axis=1), _UNKNOWN_SHARE, _SHARE_IF_REPLACED) * filled
    return is_unknown, np.bincount(parts, is_unknown) > allowed


def refuse_guessed(rows: Rows, name: str, is_meant: np.ndarray | bool = True) -> None:
    """Refuses cells whose text depends on a guess of the file's encoding."""
    is_guessed = np.array([bool(x.code_page) for x in rows.sources])[rows.origins[:, 0]]
    if is_guessed.any():
        rows.refuse(
            name,
            is_meant & is_guessed & cells.matches(rows.column(name), NOT_ASCII),
            ", but the file is not UTF-8, and its encoding is unknown. Save it as UTF-8, or train "
            'with a line such as schema.encoding = "cp1252" in the schema.',
        )


def _describe(rows: Rows, column: Column, is_outside: np.ndarray) -> str:
    found = rows.column(column.name)
    examples = listed(list(map(repr, cells.distinct(found.filter(is_outside))[0])), most=3)
    outside = "outside its bounds {:g} and {:g}".format(*column.bounds)
    if column.categories:
        outside = f"other than {listed(column.names)}"
    return (
        f"The column {column.name} has {is_outside.sum():,} of {cells.is_filled(found).sum():,} "
        f"values {outside}: {examples}, starting with {rows.locate(int(is_outside.argmax()))}."
    )


def _cause(rows: Rows, column: Column, is_outside: np.ndarray) -> str:
    if not column.categories:
        return "They probably have another unit, or stand for missing values. Convert them."
    # UTF-8 that another program has read as a code page turns each accent into two odd characters.
    if cells.matches(rows.column(column.name).filter(is_outside), NOT_ASCII).any():
        return (
            "They probably have another spelling, or the file has another encoding. Correct them."
        )
    return "They probably have another spelling. Correct them."


def listed(names: Sequence[str], most: int = 6) -> str:
    """Joins the first few names."""
    return ", ".join(names[:most]) + f" and {len(names) - most:,} more" * (len(names) > most)
