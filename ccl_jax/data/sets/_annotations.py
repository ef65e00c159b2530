"""The columns of label files that name the group (patient, lesion) or the site of each image."""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets import _cells
from ccl_jax.data.sets.stock import File

NONE = "none"
"""The value of --group_column and --site_column that turns the detection off."""

_ID = "(id|no|nr|num|number|name|key|uid|code)"

# Coarser groups come first: a split by patient also keeps the patient's lesions together. Without a
# suffix, "lesion" and "group" often name a category.
GROUP_NAMES = (
    f"(patient|subject|participant|person){_ID}?",
    f"(case|study|lesion|specimen|slide|group){_ID}",
)
# In medicine, "site" often means the part of the body, so the unambiguous names come first.
SITE_NAMES = (
    f"(hospital|clinic|center|centre|institution){_ID}?",
    f"(site|plant|client|domain){_ID}?",
)

Table = Mapping[str, Mapping[File, str]]
"""The cells of a label file, by column name and image."""


class Annotation(NamedTuple):
    """The groups or the sites of images.

    Attributes:
      source: Where they are from, for example "the column patient_id".
      values: The value of each image that has one.
      notes: What the user should know about the values, one line each.
    """

    source: str
    values: Mapping[File, str]
    notes: tuple[str, ...] = ()


def describes_origin(column: str) -> bool:
    """Returns whether a column name suggests groups or sites rather than classes."""
    return any(matches(pattern, column) for pattern in (*GROUP_NAMES, *SITE_NAMES))


def matching_columns(table: Table, patterns: Sequence[str], label_column: str) -> list[str]:
    """Returns the columns with one of the usual names and at least one value, best first."""
    return [
        name
        for pattern in patterns
        for name, cells in table.items()
        if name != label_column
        and matches(pattern, name)
        and not all(map(_cells.is_missing, cells.values()))
    ]


def named_cells(tables: Sequence[Table], column: str) -> Annotation | None:
    """Returns the non-empty cells of a column in all tables, or None if there are none."""
    names = [name for table in tables for name in table if name.lower() == column.strip().lower()]
    values = {
        image: cell.strip()
        for table in tables
        for name in names
        for image, cell in table.get(name, {}).items()
        if cell.strip()
    }
    return Annotation(f"the column {names[0]}", values) if values else None


def required_cells(tables: Sequence[Table], flag: str, column: str) -> Annotation:
    """Like `named_cells`, for a column that the user has selected with a flag."""
    if found := named_cells(tables, column):
        return found
    if not tables:
        raise ValueError(
            f"{flag}={column} requires a label file, but none was found. Add a CSV file with the file "
            f"name of each image and a column {column}."
        )
    names = dict.fromkeys(name for table in tables for name in table)
    raise ValueError(
        f"{flag}={column}: the label file has no such column, or it is empty. Its columns are: "
        f"{', '.join(names)}."
    )


def find_sites(tables: Sequence[Table], column: str | None, label_column: str) -> Annotation | None:
    """Returns the sites that label files name, or None. `column` is the value of --site_column."""
    if column is not None and column.lower() == NONE:
        return None
    notes: tuple[str, ...] = ()
    if column is not None:
        source, cells, _ = required_cells(tables, "--site_column", column)
    else:
        candidates = [matching_columns(table, SITE_NAMES, label_column) for table in tables]
        best = [(table, names[0]) for table, names in zip(tables, candidates, strict=True) if names]
        if not best:
            return None
        chosen = dict.fromkeys(name for _, name in best)
        source = f"the column {' or '.join(chosen)}"
        cells = {image: cell for table, name in best for image, cell in table[name].items() if cell}
        if others := [name for names in candidates for name in names if name not in chosen]:
            notes = (
                f"the sites are read from {source}, not from the column {others[0]}. To change this, "
                f"pass --site_column={others[0]}.",
            )
    known = {image: cell.strip() for image, cell in cells.items() if not _cells.is_missing(cell)}
    values, on_spellings = _cells.unify(known, source, "site")
    on_markers = _cells.marker_notes(values.values(), source, "site")
    return Annotation(source, values, (*notes, *on_spellings, *on_markers))


def matches(pattern: str, column: str) -> bool:
    """Returns whether a column name matches a pattern, ignoring case and punctuation."""
    return re.fullmatch(pattern, re.sub(r"[\W_]", "", column.lower())) is not None
