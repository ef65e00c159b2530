"""Finds the patients and other groups of arrays and tables, by the rules for label files."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.data.dataset import IMAGE, PATIENT, Origins
from ccl_jax.data.sets import column_names, linking

NONE = "none"
"""The value of --group_column that ignores all groups."""

_USER = "user"


class Column(NamedTuple):
    """`[n]` identifiers with "" for an unknown one, and their source, such as "the array groups"."""

    source: str
    values: np.ndarray


Columns = Mapping[str, Column]
"""The identifiers of a split, by what they identify."""


def choose(
    names: Sequence[str],
    users: Collection[str],
    setting: str | None,
    key: Callable[[str], str] = str.lower,
) -> dict[str, str]:
    """Returns the first name for each kind of identifier, such as "patient" or "lesion".

    Args:
      names: The columns or arrays of a split.
      users: The keys of the names for users, who stand in for patients if there are none.
      setting: The value of --group_column.
      key: Removes the parts of a name that do not affect its meaning.
    """
    chosen: dict[str, str] = {}
    for name in [] if (setting or "").lower() == NONE else names:
        unit = _USER if key(name) in users else column_names.group_unit(key(name))
        if setting is not None:
            unit = (unit or PATIENT) if key(name) == key(setting) else None
        if unit:
            chosen.setdefault(unit, name)
    if PATIENT in chosen:
        chosen.pop(_USER, None)
    return chosen


def link(
    splits: Sequence[Columns], sizes: Sequence[int], is_detected: bool, notes: list[str]
) -> list[Origins | None]:
    """Returns the groups of each split, or None if it has none, and appends to `notes`."""
    units = list(dict.fromkeys(unit for columns in splits for unit in columns))
    units.sort(key=lambda unit: unit not in (PATIENT, _USER))
    # Images with equal identifiers share one key, which keeps large tables fast.
    rows = [
        list(zip(*(x[u].values.tolist() if u in x else [""] * size for u in units), strict=True))
        for x, size in zip(splits, sizes, strict=True)
    ]
    keys = dict.fromkeys(row for split in rows for row in split)
    sources = []
    for k, unit in enumerate(units):
        name = next(columns[unit].source for columns in splits if unit in columns)
        values = {row: row[k] for row in keys if row[k]}
        prefix = f"{unit}:" if k else ""
        source = linking.Source(name, values, prefix, PATIENT if unit == _USER else unit)
        sources.append(source if unit == _USER else linking.clean(source, notes))
    if is_detected:
        sources = linking.without_placeholders(sources, keys, {}, notes)
    groups = linking.link(sources, {})
    return [
        _origins(prefix, [groups.get(row) for row in split], notes) if groups and columns else None
        for prefix, split, columns in zip(("training image ", ""), rows, splits, strict=False)
    ]


def _origins(prefix: str, groups: Sequence[linking.Group | None], notes: list[str]) -> Origins:
    """The images of an array have no files, so their numbers name them."""
    files = [f"{prefix}{k}" for k in range(len(groups))]
    known = [group or linking.Group(f"file:{x}") for group, x in zip(groups, files, strict=True)]
    names, _, units, identifiers = map(np.array, zip(*known, strict=True))
    if alone := np.count_nonzero(units == IMAGE):
        notes.append(f"{alone:,} images have no patient. Each forms its own group.")
    are_patients = (units == PATIENT).all()
    return Origins(np.array(files), names, None if are_patients else units, identifiers)
