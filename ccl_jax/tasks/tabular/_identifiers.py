"""The part of a draft that looks for identifiers, by their names and by their values."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from ccl_jax.data.dataset import PATIENT
from ccl_jax.data.sets import column_names
from ccl_jax.tasks.tabular import cells
from ccl_jax.tasks.tabular.cells import Cells

MOST_CATEGORIES = 30

# Fewer different values are categories or codes, whatever the column is called.
_FEW_VALUES, _MANY_VALUES = 10, 20
_COMPARED_COLUMNS, _COMPARED_ROWS = 40, 20_000
COMPACT_DATE = r"^(19|20)\d\d(0[1-9]|1[0-2])[0-3]\d$"
_NAME = r"^\p{Lu}[\pL'.-]+,?( \p{Lu}[\pL'.-]*){1,2}$"
_CODE = r"^[\pL\d_#/-]{3,}$"


class Identifiers(NamedTuple):
    """The result of `find`.

    Attributes:
      reasons: Why a column is no input, by its header.
      patient: The column that best identifies the patients.
      doubts: A message if that column could also be something else.
    """

    reasons: dict[str, str]
    patient: str | None
    doubts: list[str]


def find(columns: Mapping[str, Cells], label: Cells, sites: np.ndarray, asks: bool) -> Identifiers:
    """Judges the `columns`. With `asks`, it also searches for patients under an unknown name."""
    reasons, ranks, codes = {}, {}, {}
    for name, column in columns.items():
        codes[name] = _codes(column)
        size = codes[name].max() + 1
        repeats = size < len(column) - column.null_count
        unit = column_names.group_unit(name)
        # A column named subject can also hold school subjects.
        has_words = name.lower() == "subject" and size <= _FEW_VALUES
        if unit and not (has_words and not cells.matches(column, r"\d").any()):
            reasons[name], ranks[name] = (
                "named like an identifier",
                (unit == PATIENT, repeats, -size),
            )
        elif column_names.is_row_number(name):
            reasons[name] = "row numbers"
        elif column_names.is_identifier(name) and size > (
            MOST_CATEGORIES if repeats else _FEW_VALUES
        ):
            reasons[name] = "named like an identifier"
            if not column_names.site_rank(name):
                ranks[name] = (False, repeats, -size)
        elif column_names.is_personal(name) and size > 2:
            reasons[name] = "named like a personal detail"
        elif size > _FEW_VALUES / 2 and _are_names(column):
            reasons[name] = "written like people's names"
        elif size >= _MANY_VALUES and _are_serial(name, column, codes[name], sites):
            reasons[name], ranks[name] = "serial numbers", (False, False, -len(column) - 1)
    patient = max(ranks, key=ranks.__getitem__, default=None)
    if not asks or (patient and any(ranks[patient][:2])):
        return Identifiers(reasons, patient, [])

    measured = [
        name for name in columns if name not in ranks and reasons.get(name) != "row numbers"
    ]
    compared = measured[:_COMPARED_COLUMNS]
    others = np.array([_as_numbers(x) for x in (label, *(columns[name] for name in compared))])
    for name in measured:
        is_other = [True, *(other != name for other in compared)]
        if _may_be_patients(name, columns[name], codes[name], others, np.array(is_other)):
            reasons[name] = "a guess, because its values repeat like those of an identifier"
            doubt = (
                f"The values of the column {name} repeat like those of patients, whose rows must not "
                f"be in both training and test. Pass --group_column={name} if it identifies patients, "
                "and otherwise --group_column=none."
            )
            return Identifiers(reasons, name, [doubt])
    return Identifiers(reasons, patient, [])


def _are_names(column: Cells) -> bool:
    if not np.isnan(cells.numbers(column[:1])).all():
        return False
    return bool(cells.matches(pa.chunked_array([column.drop_null().unique()]), _NAME).mean() > 0.8)


def _are_serial(name: str, column: Cells, codes: np.ndarray, sites: np.ndarray) -> bool:
    """Whether numbers count the rows, of the table or of each site, or are long record numbers."""
    values = cells.numbers(column)
    if (values != np.round(values)).any() or len(
        np.unique(codes * (sites.max() + 1) + sites)
    ) < len(codes):
        return False
    if column_names.is_metadata(name):  # A year counts, too.
        return False
    is_long = values.min() >= 1e8 and np.ptp(np.floor(np.log10(values))) == 0
    return bool(is_long or np.ptp(values) < 2 * len(values) or cells.matches(column, r"^0\d").any())


def _may_be_patients(
    name: str, column: Cells, codes: np.ndarray, others: np.ndarray, is_other: np.ndarray
) -> bool:
    """Whether many values repeat, and are written like codes or fix some of the other columns."""
    sizes = np.bincount(codes[codes >= 0])
    if len(sizes) <= _FEW_VALUES or sizes[sizes > 1].sum() < len(codes) / 4:
        return False
    values = cells.numbers(column)
    is_number = np.isnan(values).sum() == column.null_count
    if column_names.is_metadata(name) or (is_number and (values > np.floor(values)).any()):
        return False
    if column_names.is_identifier(name) or _are_names(column):
        return True
    if len(sizes) < _MANY_VALUES:
        return False
    if _are_codes(column.drop_null(), is_number):
        return True
    # Neighbours in this order have the same value, or the next larger one.
    rows = np.flatnonzero(codes >= 0)
    rows = rows[np.argsort((values if is_number else codes)[rows], kind="stable")][:_COMPARED_ROWS]
    steps, is_same = np.sign(np.diff(others[np.ix_(is_other, rows)])), np.diff(codes[rows]) == 0
    within = steps[:, is_same & steps.any(axis=0)] != 0  # Copies of a row show nothing.
    if within.shape[1] < _MANY_VALUES or is_same.all():
        return False
    # An age fixes the age group and the year of birth, too, but these follow it in one direction.
    turns = np.minimum(*((steps[:, ~is_same] == sign).mean(axis=1) for sign in (-1, 1)))
    is_fixed = (turns > 0.05) & (within.mean(axis=1) < turns / 10)
    return bool(is_fixed[0] or is_fixed.sum() >= (2 if is_number else 1))  # The label is first.


def _are_codes(filled: Cells, is_number: bool) -> bool:
    """Whether values are like P017, or are long numbers that are neither round nor dates."""
    if not is_number:
        return all(cells.matches(filled, pattern).all() for pattern in (_CODE, r"\pL", r"\d"))
    values = cells.numbers(filled)
    is_long = values.min() >= 1e5 and np.ptp(np.floor(np.log10(values))) == 0
    is_round = cells.matches(filled, "0$").mean() > 0.5
    return bool(is_long and not is_round and not cells.matches(filled, COMPACT_DATE).all())


def _codes(column: Cells) -> np.ndarray:
    """Numbers the different values from 0; a missing one gets -1."""
    return column.combine_chunks().dictionary_encode().indices.fill_null(-1).to_numpy()


def _as_numbers(column: Cells) -> np.ndarray:
    values = cells.numbers(column)
    return _codes(column) if np.isnan(values).sum() > column.null_count else np.nan_to_num(values)
