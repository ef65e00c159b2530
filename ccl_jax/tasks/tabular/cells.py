"""Interprets the cells of one column, which are text or float64. A missing value is null."""

import contextlib
import functools
from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ccl_jax.tasks.tabular.schema import MISSING, key

Cells: TypeAlias = pa.ChunkedArray

AMBIGUOUS = r"^[-+]?[1-9]\d{0,2}[.,]\d{3}$"
"""A number whose point or comma could separate either decimals or thousands."""

_HEAD = 1000
_NUMBER = r"^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$"
_WITH_COMMA = r"^([-+]?\d+),(\d+([eE][-+]?\d+)?)$"
_WITH_THOUSANDS = r"^[-+]?[1-9]\d{0,2},\d{3}$"
_WITH_DOTS = r"^[-+]?[1-9]\d{0,2}(\.\d{3})+(,\d+)?$"
# In these numbers, the comma or the point cannot separate thousands.
_COMMA = r"^\s*[-+]?(0,\d+|[\d.]+,(\d\d?|\d{4,}))\s*$"
_POINT = r"^\s*[-+]?(0\.\d+|\d+\.(\d\d?|\d{4,}))\s*$"


def uses_decimal_commas(columns: Sequence[Cells]) -> bool:
    """Judges a file with semicolons, which has decimal commas unless it shows only decimal points."""
    heads = pa.chunked_array([x for column in columns for x in column[:_HEAD].chunks], pa.string())
    return bool(matches(heads, _COMMA).any() or not matches(heads, _POINT).any())


def as_text(column: Cells, missing: frozenset[str] = frozenset(MISSING)) -> Cells:
    """Returns a column of a file as it is written, without spaces around the cells.

    Args:
      column: Values of any type.
      missing: The keys of the missing values.
    """
    if pa.types.is_floating(column.type):
        column = pc.if_else(pc.is_nan(column), None, column)
        with contextlib.suppress(pa.ArrowException):  # pandas stores integers with gaps as floats.
            column = column.cast(pa.int64())
    try:
        column = column.cast(pa.string())
    except pa.ArrowException:  # Parquet also has lists and UUIDs.
        texts = [None if value is None else str(value) for value in column.to_pylist()]
        column = pa.chunked_array([texts], pa.string())
    column = pc.utf8_trim_whitespace(column)
    return _without(column, missing)


def as_numbers(
    column: Cells,
    missing: frozenset[str] = frozenset(MISSING),
    has_decimal_commas: bool = False,
    by_cell: bool = False,
) -> Cells:
    """Like `as_text`, but returns float64, or text with decimal points if some cell is no number.

    With `by_cell`, no cell influences another, as privacy requires, and `AMBIGUOUS` cells stay text.
    """
    if not pa.types.is_floating(column.type):
        column = with_points(as_text(column, missing), has_decimal_commas, by_cell)
    if by_cell and pa.types.is_string(column.type):
        return column
    with contextlib.suppress(pa.ArrowInvalid):
        column = column.cast(pa.float64())
        return _without(pc.if_else(pc.is_nan(column), None, column), missing)
    return column


def with_points(column: Cells, has_decimal_commas: bool, by_cell: bool = False) -> Cells:
    """Gives the numbers among some texts a decimal point, and no separators of thousands."""

    def ungrouped() -> Cells:
        plain = pc.replace_substring(column, ".", "")
        return pc.if_else(matches(column, _WITH_DOTS), plain, column)

    if by_cell:
        plain = pc.replace_substring_regex(ungrouped(), _WITH_COMMA, r"\1.\2")
        return pc.if_else(matches(column, AMBIGUOUS), column, plain)
    if has_decimal_commas and not matches(column, _POINT).any():  # Then 1.234 is over a thousand.
        column = ungrouped()
    if len(with_comma := column.filter(pc.match_substring(column, ","))):
        with_comma = with_comma.filter(pc.match_substring_regex(with_comma, _WITH_COMMA))
        # 1,234 could be a thousand, unless the file or another cell shows that the comma is decimal.
        if has_decimal_commas or not matches(with_comma, _WITH_THOUSANDS).all():
            column = pc.replace_substring_regex(column, _WITH_COMMA, r"\1.\2")
    return column


def _without(column: Cells, missing: frozenset[str]) -> Cells:
    words, codes = _words_and_codes(missing)
    if pa.types.is_string(column.type):
        column = pc.if_else(pc.is_in(pc.utf8_lower(column), words), None, column)
    return pc.if_else(np.isin(numbers(column), codes), None, column) if codes else column


@functools.lru_cache(maxsize=16)
def _words_and_codes(missing: frozenset[str]) -> tuple[pa.Array, list[float]]:
    words = pa.array(sorted(missing))
    values = numbers(pa.chunked_array([words]))
    return words, values[~np.isnan(values)].tolist()


def is_filled(column: Cells) -> np.ndarray:
    """Returns whether each cell has a value."""
    return column.is_valid().to_numpy()


def matches(column: Cells, pattern: str) -> np.ndarray:
    """Returns whether each cell matches a regular expression."""
    return pc.match_substring_regex(column.cast(pa.string()), pattern).fill_null(False).to_numpy()


def numbers(column: Cells) -> np.ndarray:
    """Returns the value of each cell; NaN if it is missing or no number."""
    with contextlib.suppress(pa.ArrowInvalid):
        return column.cast(pa.float64()).to_numpy()
    return pc.if_else(matches(column, _NUMBER), column, None).cast(pa.float64()).to_numpy()


def distinct(column: Cells) -> tuple[list[str], np.ndarray]:
    """Returns the different texts in the order of their first rows, and the index of each cell's."""
    encoded = column.combine_chunks().dictionary_encode(null_encoding="encode")
    texts = encoded.dictionary.cast(pa.string()).fill_null("")
    return texts.to_pylist(), encoded.indices.to_numpy()


def indices(column: Cells, categories: Sequence[Sequence[str]]) -> np.ndarray:
    """Returns the position of each cell among some categories or classes; -1 for any other."""
    exact, similar = positions(categories)
    texts, codes = distinct(column)
    found = [exact.get(text, similar.get(key(text), -1)) for text in texts]
    return np.array(found, np.int32)[codes]


def positions(categories: Sequence[Sequence[str]]) -> tuple[dict[str, int], dict[str, int]]:
    """Returns the category of each spelling, and of each key; -1 for a shared key, as of Aa and aa."""
    exact = {text: k for k, spellings in enumerate(categories) for text in spellings}
    similar: dict[str, int] = {}
    for text, k in exact.items():
        similar[key(text)] = k if similar.get(key(text), k) == k else -1
    return exact, similar
