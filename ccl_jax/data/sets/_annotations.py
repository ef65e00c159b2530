"""The group (patient, lesion) and the site of each image, from the columns of label files."""

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets.stock import File

NONE = "none"
"""The value of --group_column and --site_column that turns the detection off."""

_ID = "(id|no|nr|num|number|name|key|uid|code)"

# Coarser groups come first: a split by patient also keeps the patient's lesions together. Without a
# suffix, "lesion" and "group" often name a category.
_GROUP_NAMES = (
    f"(patient|subject|participant|person){_ID}?",
    f"(case|study|lesion|specimen|slide|group){_ID}",
)
_SITE_NAMES = (f"(site|hospital|clinic|center|centre|institution|plant|client|domain){_ID}?",)

Table = Mapping[str, Mapping[File, str]]
"""The cells of a label file, by column name and image."""


class Annotation(NamedTuple):
    """A column of the label files.

    Attributes:
      column: Its name.
      values: Its non-empty cells, by image.
    """

    column: str
    values: Mapping[File, str]


def describes_origin(column: str) -> bool:
    """Returns whether a column name suggests groups or sites rather than classes."""
    return any(_matches(pattern, column) for pattern in (*_GROUP_NAMES, *_SITE_NAMES))


def find_groups(
    tables: Sequence[Table], column: str | None, label_column: str
) -> Annotation | None:
    """Returns the column of groups, or None. `column` is the value of --group_column."""
    return _find(tables, "--group_column", column, _GROUP_NAMES, label_column)


def find_sites(tables: Sequence[Table], column: str | None, label_column: str) -> Annotation | None:
    """Returns the column of sites, or None. `column` is the value of --site_column."""
    return _find(tables, "--site_column", column, _SITE_NAMES, label_column)


def _find(
    tables: Sequence[Table],
    flag: str,
    column: str | None,
    usual_names: Iterable[str],
    label_column: str,
) -> Annotation | None:
    names = list(dict.fromkeys(name for table in tables for name in table))
    if column is None:
        others = [name for name in names if name != label_column]
        candidates = [name for usual in usual_names for name in others if _matches(usual, name)]
        return next(_non_empty(tables, candidates), None)
    if column.lower() == NONE:
        return None
    candidates = [name for name in names if name.lower() == column.strip().lower()]
    with contextlib.suppress(StopIteration):
        return next(_non_empty(tables, candidates))
    if not tables:
        raise ValueError(
            f"{flag}={column} requires a label file, but none was found. Add a CSV file with the file "
            f"name of each image and a column {column}."
        )
    raise ValueError(
        f"{flag}={column}: the label file has no such column, or it is empty. Its columns are: "
        f"{', '.join(names)}."
    )


def _non_empty(tables: Sequence[Table], names: Iterable[str]) -> Iterator[Annotation]:
    for name in names:
        cells = [cell for table in tables for cell in table.get(name, {}).items()]
        if values := {image: value.strip() for image, value in cells if value.strip()}:
            yield Annotation(name, values)


def _matches(pattern: str, column: str) -> bool:
    return re.fullmatch(pattern, re.sub(r"[\W_]", "", column.lower())) is not None
