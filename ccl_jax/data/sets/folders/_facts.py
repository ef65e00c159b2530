"""Stage 1: collects the paths, headers and tables of a folder, without choosing between them."""

import dataclasses
import functools
import os
import pathlib
from typing import NamedTuple

from ccl_jax.data.sets.file_names import File, words
from ccl_jax.data.sets.folders import _columns, _files, _join, _manifest_file, _tables
from ccl_jax.data.sets.folders._layout import Tree
from ccl_jax.data.sets.folders._lookup import FileIndex
from ccl_jax.data.sets.folders._manifest import LABEL_FILE, Row
from ccl_jax.data.sets.folders._settings import FOLDERS, NAMES, SITES, Layout, NothingSaid


class Problem(NamedTuple):
    """A table that refers to the images but cannot be joined, and the cells at its start."""

    error: ValueError
    cells: set[str]


@dataclasses.dataclass
class Facts:
    """What the files of a folder state.

    Attributes:
      stock: The files, and their DICOM headers.
      layout: The user's flags.
      selected: The label files that --labels selects.
      manifests: The rows of the manifest files.
      tables: The tables that are joined to images. Selected ones come last.
      unmatched: The rows of the tables that match no image.
      problems: The tables that refer to images, but cannot be joined.
    """

    stock: _files.Stock
    layout: Layout
    selected: list[File]
    manifests: dict[File, _tables.Rows] = dataclasses.field(default_factory=dict)
    tables: list[_join.Table] = dataclasses.field(default_factory=list)
    unmatched: dict[File, _tables.Rows] = dataclasses.field(default_factory=dict)
    problems: dict[File, Problem] = dataclasses.field(default_factory=dict)

    @functools.cached_property
    def tree(self) -> Tree:
        """The folders that contain images."""
        return Tree(self.stock, self.layout.legacy)

    def may_label(self, file: File) -> bool:
        """Returns whether the flags allow a table to provide labels."""
        return self.layout.labels is None or file in self.selected

    def other_rows(self) -> list[Row]:
        """Returns the manifest's rows for all files that are not images."""
        reasons = {file: why for why, files in self.stock.skipped.items() for file in files}
        reasons |= dict.fromkeys(self.stock.tables, "tables and text files that are not used")
        reasons |= dict.fromkeys(self.problems, "tables that cannot be read")
        used = [*self.manifests, *(table.file for table in self.tables)]
        reasons |= dict.fromkeys(used, LABEL_FILE)
        return [Row(file, skipped=reason) for file, reason in reasons.items()]

    def required_cells(self, flag: str, name: str) -> tuple[str, dict[File, str]]:
        """Returns the name and the cells of the column that a flag selects."""
        cells: dict[File, str] = {}
        for table in self.tables:
            if column := table.column_named(name):
                name = column
                cells |= table.cells(column)
        if cells:
            return name, cells
        if not self.tables:
            raise ValueError(
                f"{flag}={name} requires a label file, but none was found. Add a CSV file with the file "
                f"name of each image and a column {name}."
            )
        names = dict.fromkeys(column for table in self.tables for column in table.columns)
        raise ValueError(
            f"{flag}={name}: the label file has no such column, or it is empty. Its columns are: "
            f"{', '.join(names)}."
        )

    def has_column(self, name: str) -> bool:
        """Returns whether a table has this column, which then takes precedence over a keyword."""
        return any(table.column_named(name) for table in self.tables)


def collect(root: pathlib.Path, layout: Layout, remedy: str = "") -> Facts:
    """Lists a folder and joins its tables. `remedy` is the advice for a folder without images."""
    stock = _files.take_stock(root, layout.legacy)
    if not stock.images:
        if stock.tables and not remedy:
            remedy = (
                f"If {stock.tables[0]} is a table with one image per row, pass --dataset=table."
            )
        raise NothingSaid(_files.describe_lack_of_images(stock, remedy or "Check --data_dir."))
    selected, meaning = _selected_files(stock, layout)
    facts = Facts(stock, layout, selected)
    # A competition's sample submission has labels, but they are not the true ones.
    files = [file for file in stock.tables if "submission" not in words(file.name)]
    if not layout.folders_first:
        files += _label_spreadsheets(stock)
    if layout.legacy and selected:
        files = []
    errors = {}
    for file in dict.fromkeys([*files, *selected]):
        try:
            rows = _tables.read_rows(root / str(file))
        except ValueError as error:
            errors[file] = error
            continue
        if not _manifest_file.is_manifest(rows):
            facts.unmatched[file] = rows
        elif facts.may_label(file) and (selected or not layout.folders_first):
            facts.manifests[file] = rows
    if (facts.unmatched or errors) and not facts.manifests:
        index = FileIndex(stock)
        _join_tables(facts, index, meaning)
        for file, unparsed in errors.items():
            cells = _tables.first_cells(root / str(file))
            refers = any(_columns.group_unit(cell) or index.find(cell).files for cell in cells)
            is_named = file in stock.spreadsheets or words(file.name) & {*_columns.LABEL_WORDS}
            if refers or is_named or file in selected:
                facts.problems[file] = Problem(unparsed, cells)
    return facts


def _label_spreadsheets(stock: _files.Stock) -> list[File]:
    """The spreadsheets whose names say that they have labels, unless they were saved as CSV."""
    exported = {file.stem for file in stock.tables}
    return [
        file
        for file in stock.spreadsheets
        if words(file.name) & {"label", "labels", "manifest"}
        and file.stem not in exported
        and not file.name.startswith("~$")  # Excel creates this file while a workbook is open.
    ]


def _join_tables(facts: Facts, index: FileIndex, selected_meaning: str | None) -> None:
    order = {file: number for number, file in enumerate(facts.unmatched)}
    pending = {file: rows for file, rows in facts.unmatched.items() if rows and rows[0]}
    # A table of patients may need another table that names the patient of each file.
    for file in sorted(pending, key=lambda file: _join_order(pending[file])):
        meaning = selected_meaning if file in facts.selected else None
        if facts.layout.folders_first:
            meaning = _join.FILE
        join = _join.Join(
            facts.stock, index, file, pending[file], facts.tables, facts.layout.legacy
        )
        try:
            table = join.run(meaning)
        except ValueError as error:
            facts.problems[file] = Problem(error, set(facts.unmatched.pop(file)[0]))
            continue
        if table and table.images:
            facts.tables.append(table)
            del facts.unmatched[file]
    facts.tables.sort(key=lambda table: (table.file in facts.selected, order[table.file]))


def _join_order(rows: _tables.Rows) -> tuple[bool, int]:
    return not any(map(_columns.is_file, rows[0])), -len(rows)


def _selected_files(stock: _files.Stock, layout: Layout) -> tuple[list[File], str | None]:
    """The files that --labels names, and the meaning of their rows if the flag includes it."""
    if layout.labels is None or layout.labels_from_paths:
        return [], None
    name, _, suffix = layout.labels.rpartition(":")
    meaning = suffix if name and suffix in _join.MEANINGS else None
    name = name if meaning else layout.labels
    for path in (pathlib.Path(name).expanduser().absolute(), stock.root / name):
        if path.is_file():
            folder = os.path.relpath(path.parent, stock.root)
            if folder.split("/")[0] == "..":  # If the root is a link, ".." would lead elsewhere.
                folder = str(path.parent.absolute())
            return [File("" if folder == "." else folder, path.name)], meaning
    if files := [file for file in (*stock.tables, *stock.spreadsheets) if file.name == name]:
        return files, meaning
    raise ValueError(
        f"--labels={name} is neither an existing file nor a folder layout. Pass the path of a "
        f"label file, or one of {FOLDERS}, {NAMES}, {SITES} or class/part."
    )
