"""Reads the rows of the task "text", with the same rules for classes, sites and groups."""

import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.data import declared_classes
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import _copies, _examples, _fitting, _roles, cells, encoding
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.preprocessing import Label


class Columns(NamedTuple):
    """The settings that select the columns and the classes."""

    text: str
    label: str | None
    site: str | None
    group: str | None
    class_names: str | None


class Texts(NamedTuple):
    """The rows that have a text and any label. `PreparedData` describes the other fields."""

    rows: Rows
    label: Label | None
    clients: np.ndarray | None
    groups: np.ndarray | None
    group: str | None
    contents: np.ndarray
    notes: list[str]


def read(
    path: Path, place: Site, total: Callable[[Any], Any], columns: Columns, is_private: bool
) -> Texts:
    """Reads one table, or a folder with a file or subfolder for each site."""
    required = filter(None, [columns.label, columns.text])
    rows, notes = _examples.filled_rows(path, *required, by_cell=is_private)
    names, of_row = _examples.find_sites(path, rows, columns.site, place)
    _, groups = _examples.find_groups(rows, columns.group, of_row)
    clients, label, group = np.array(names)[of_row], None, None
    if columns.label is not None:
        sites = _fitting.Sites(rows, names, of_row, groups, np.ones(len(rows), bool), place, total)
        label = Label(columns.label, _classes(sites, columns.label, columns.class_names))
        notes.append(f"The classes are {_examples.listed(list(filter(None, label.classes)))}.")
    if is_private:
        digests = np.array([hashlib.sha256(x.encode()).digest() for x in of(rows, columns.text)])
        records = (digests, encoding.targets(rows, label)) if label else (digests,)
        group, groups = _examples.named_groups(rows, columns.group, clients, records)
    has_clients = len(names) > 1 or place.name is not None
    contents = _copies.find(rows, columns.label, columns.site)
    return Texts(rows, label, clients if has_clients else None, groups, group, contents, notes)


def of(rows: Rows, column: str) -> list[str]:
    """Returns the text of each row. Raises ValueError if one has none."""
    rows.refuse(column, ~cells.is_filled(rows.column(column)), ". Add a text, or remove the row.")
    return list(rows.column(column).cast("string").to_pylist())


def _classes(sites: _fitting.Sites, label: str, class_names: str | None) -> tuple[str, ...]:
    """Returns the classes of a stored run, the declared ones, or those of all sites."""
    if stored := sites.place.preprocessing:
        return tuple(stored["label"]["classes"])
    if class_names is not None:
        return declared_classes.parse(class_names)
    fewest = 1 if len(sites.names) == sites.place.sites == 1 else _roles.FEWEST_ROWS
    column = sites.rows.column(label)
    named = {
        name: {"categories": _roles.frequent(column.filter(sites.of_row == number), fewest)}
        for number, name in enumerate(sites.names)
    }
    advice = "Correct it, or list all classes in --class_names."
    return _fitting.find_classes(sites, label, (), sites.gather(named), advice)
