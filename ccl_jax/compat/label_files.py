"""The modules `reading` and `label_files` of release a927f09, on top of the manifest."""

import pathlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets.file_names import File
from ccl_jax.data.sets.folders import (
    FOLDERS,
    NONE,
    Layout,
    _facts,
    _join,
    _resolve,
    _table_labels,
    _tables,
)
from ccl_jax.data.sets.folders._files import Stock, take_stock
from ccl_jax.data.sets.folders._lookup import FileIndex
from ccl_jax.data.sets.folders._manifest import is_column

Labels = dict[File, str]


class Reading(NamedTuple):
    """The labels, sites and splits according to a label file or the folder names."""

    labels: Labels
    flag: str
    source: str
    sure: int = 2
    sites: Mapping[File, str] = {}
    parts: Mapping[File, str] = {}
    images: tuple[File, ...] = ()
    columns: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def classes(self) -> set[str]:
        """The names of the classes."""
        return set(self.labels.values())


class Names:
    """Finds images by their names."""

    def __init__(self, images: Sequence[File]) -> None:
        self.stock = Stock(pathlib.Path(), tuple(images), (), (), ())
        self.index = FileIndex(self.stock)

    def find(self, cell: str, near: File) -> tuple[File | None, int]:
        """Returns the image and the number of matching folders; (None, -1) if several images fit."""
        files, unmatched, _ = self.index.find(cell, near.folder)
        if len(files) != 1:
            return None, -bool(files)
        return files[0], cell.replace("\\", "/").count("/") - unmatched

    find_number = find


def read(root: pathlib.Path, file: File, names: Names, column: str | None = None) -> Reading | None:
    """Reads one label file; returns None if it lists none of the images."""
    rows = _tables.read_rows(root / str(file))
    stock = names.stock._replace(root=root)
    table = _join.Join(stock, names.index, file, rows).run(_join.FILE) if rows else None
    if table is None:
        return None
    layout = Layout(label_column=column)
    found = _table_labels.candidates(table, layout)
    if column is not None and not found.columns:
        raise ValueError(f"{file} has no column {column}. Pass one of: {', '.join(table.columns)}.")
    notes = list(table.notes)
    is_clear = len(found.columns) == 1
    return Reading(
        _table_labels.read(root, found, layout, notes) if is_clear else {},
        file.name,
        found.source,
        sure=2 if found.certainty >= _table_labels.Certainty.LIKELY else 0,
        parts=_table_labels.split_column(table)[1],
        images=tuple(table.images),
        columns=() if is_clear else tuple(found.columns),
        notes=tuple(notes),
    )


def read_folder(
    root: pathlib.Path, labels: str | None = None, column: str | None = None
) -> tuple[Stock, Reading]:
    """Lists a folder and reads its labels."""
    facts = _facts.collect(take_stock(root), Layout(labels, column, NONE, NONE))
    manifest = _resolve.resolve(facts, fewest_classes=2)
    rows = manifest.images
    source = rows[0].label.source
    return facts.stock, Reading(
        {row.file: row.label.text for row in rows},
        labels or (source.partition(", ")[0] if is_column(source) else FOLDERS),
        source,
        sites={row.file: row.site.text for row in rows if row.site.text},
        parts={row.file: row.split.text for row in manifest.rows if row.split.text},
        images=tuple(row.file for row in rows) if is_column(source) else (),
        notes=manifest.notes,
    )
