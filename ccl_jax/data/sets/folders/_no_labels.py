"""Explains why a folder or a table gives no labels, and finds what could provide them."""

import dataclasses
import re
from collections.abc import Collection, Sequence

from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import File, composed, words
from ccl_jax.data.sets.folders import (
    _advice,
    _columns,
    _doubts,
    _roles,
    _skipping,
    _table_labels,
)
from ccl_jax.data.sets.folders._facts import Facts
from ccl_jax.data.sets.folders._layout import FolderReading, Tree
from ccl_jax.data.sets.folders._settings import (
    NAMES,
)
from ccl_jax.data.sets.folders._tables import Rows
from ccl_jax.data.sets.formats import spreadsheets

_FEWEST_STUDIES = 5  # Fewer folders in a short table may be classes.


def explain(facts: Facts, readings: Sequence[FolderReading]) -> str:
    """Explains why no labels were found, and how to provide them."""
    stock = facts.stock
    classes = set().union(*(each.classes for each in readings))
    also = on_unused_tables(facts)
    if facts.pattern and facts.layout.labels_from_paths:
        tree = Tree(stock, dataclasses.replace(facts.layout, labels=None))
        if tree.depth:
            problem = f"{stock.root}: no labels were found with the layout {facts.pattern}"
            return _advice.explain(tree, problem)
    if classes and facts.tree.is_archive_structure(readings[0]):
        return (
            f"{stock.root}: no labels were found, and the folders seem to be patients, studies or "
            "series. Add a CSV file with the columns patient_id and label. If the folders are classes, "
            f"pass --labels={readings[0].flag.replace('site', 'part')}.{also}"
        )
    if not facts.pattern and _advice.fitting_layouts(facts.tree):
        return _advice.explain(facts.tree, f"{stock.root}: no labels were found") + also
    where = f"are in {_some(classes)}" if classes else "are all in one folder"
    if advice := names_advice(facts):
        return f"{stock.root}: no labels were found, and the images {where}.{advice}{also}"
    masks = stock.set_aside.get(_skipping.MASKS, ())
    names = classes | {mask.folder.rpartition("/")[2] for mask in masks} - {""}
    if masks or {name.lower() for name in names} & _roles.OTHER_TASKS:
        return (
            f"{stock.root} looks like a detection or segmentation dataset (folders "
            f"{_some(names or ['.'])}). Only classification is supported: put the images in one folder "
            f"per class, or add a CSV file with a column of file names and a column named label.{also}"
        )
    return (
        f"{stock.root}: no labels were found, and the images {where}. Move them into one folder "
        f"per class, or add a CSV file with a column of file names and a column named label.{also}"
    )


def on_unused_tables(facts: Facts) -> str:
    """Explains why the tables of a folder gave no labels."""
    stock = facts.stock
    if facts.layout.labels_from_paths:
        return ""
    for table in facts.tables:
        if advice := _table_labels.column_advice(table):
            return f" {table.file} has no column that is named like labels.{advice}"
    joined = {table.file for table in facts.tables}
    for file in (*stock.tables, *stock.spreadsheets):
        if file in stock.spreadsheets and file not in joined and file not in facts.unmatched:
            return f" {file} cannot be read as a table of images."
        if file not in joined and not file.name.lower().endswith(".txt"):
            return (
                f" {file} lists none of the images. If it has their labels, add a column of paths."
            )
    return ""


def prefixes(facts: Facts) -> dict[File, str]:
    """Returns the text before the number in each file name."""
    found = {
        image: re.match(r"(.*?)[\W_]*\d", composed(image.name)) for image in facts.stock.images
    }
    return {image: match[1] for image, match in found.items() if match and match[1]}


def names_advice(facts: Facts) -> str:
    """Returns a sentence that offers the prefixes of the file names, if they could be classes."""
    names = set(prefixes(facts).values())
    if not 1 < len(names) <= len(facts.stock.images) / 2 or _doubts.about_names(names, "classes"):
        return ""
    return (
        f" The file names begin with possible class names ({_some(names)}). Pass --labels={NAMES} to "
        "use these prefixes."
    )


def unusable_label_files(facts: Facts) -> dict[File, str]:
    """Returns the problem of each file that seems to have labels, but is joined to no image."""
    if facts.layout.labels is not None:
        return {}
    problems = {}
    if facts.unmatched:
        folders = {spelling.key(name) for names in facts.tree.levels.values() for name in names}
        for file, rows in facts.unmatched.items():
            if len(rows) <= 2 or facts.is_exported(file) or _repeats_folder_names(rows, folders):
                continue
            if _looks_like_labels(file, rows[0]) or _has_row_per_folder(rows, folders):
                problems[file] = (
                    "its rows match no file name, DICOM header or folder. Add a column with the path "
                    "of each image."
                )
    return problems


def _repeats_folder_names(rows: Rows, folders: set[str]) -> bool:
    columns = [set(map(spelling.key, cells)) for cells in zip(*rows, strict=True)]
    # The header is the one cell of a list of the classes that is not a folder.
    return any(
        (cells & folders and len(cells - folders) <= 1) or folders <= cells for cells in columns
    )


def _looks_like_labels(file: File, header: Sequence[str]) -> bool:
    is_tabular = file.name.lower().endswith((".csv", *spreadsheets.SUFFIXES))
    if "labels" in words(file.name) and is_tabular and len(header) > 1:
        return True
    # Any JSON object is parsed into the columns file and label.
    has_files = any(map(_columns.is_file, header)) and not file.name.lower().endswith(".json")
    return any(map(_columns.is_label, header)) and (
        has_files or any(map(_columns.group_unit, header))
    )


def _has_row_per_folder(rows: Rows, folders: set[str]) -> bool:
    """Whether most rows have a path through a folder of their own, such as a study or a series."""
    paths = (re.split(r"[/\\]", cell) for row in rows for cell in row)
    names = {spelling.key(name) for path in paths if len(path) > 1 for name in path}
    return len(rows[0]) > 1 and len(names & folders) > max(len(rows) / 2, _FEWEST_STUDIES)


def _some(names: Collection[str]) -> str:
    return spelling.examples(sorted(names))
