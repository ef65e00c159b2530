"""Chooses the labels: flags come before label files, and label files before folder names."""

import dataclasses
import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import File, composed, part_of, words
from ccl_jax.data.sets.folders import (
    _advice,
    _columns,
    _doubts,
    _identifiers,
    _roles,
    _skipping,
    _table_labels,
)
from ccl_jax.data.sets.folders._facts import Facts
from ccl_jax.data.sets.folders._layout import FOLDER_NAMES, FolderReading, Tree
from ccl_jax.data.sets.folders._manifest import Value
from ccl_jax.data.sets.folders._settings import (
    FOLDERS,
    NAMES,
    SITES,
    Ambiguous,
    NothingSaid,
    WrongRole,
    flag,
)
from ccl_jax.data.sets.folders._table_labels import Candidates, Certainty, correspond
from ccl_jax.data.sets.folders._tables import Rows
from ccl_jax.data.sets.formats import spreadsheets

_FEWEST_STUDIES = 5  # Fewer folders in a short table may be classes.
_MOST_NOTES = 3


class Labels(NamedTuple):
    """The labels of a folder.

    Attributes:
      values: The label of each image that has one.
      folders: The reading of the folder names, if they are classes.
      tables: The columns that have the labels, if the folder names are not classes.
    """

    values: dict[File, Value]
    folders: FolderReading | None = None
    tables: Sequence[Candidates] = ()

    @property
    def columns(self) -> set[str]:
        """The names of the label columns, which are neither groups nor sites."""
        return {name for each in self.tables for name in each.columns}


def resolve(facts: Facts, notes: list[str], fewest_classes: int, expect_sites: bool) -> Labels:
    """Returns the labels, and appends to `notes`.

    Folders are classes only if there are at least `fewest_classes`. With `expect_sites`, two levels of
    folders mean `<site>/<class>/` in case of doubt.
    """
    layout = facts.layout
    if layout.labels == NAMES and (prefixes := _prefixes(facts)):
        return Labels(_with_source(prefixes, "the file names"))
    readings = _folder_readings(facts)
    is_given = layout.labels_from_paths
    folders = [
        each
        for each in readings
        if len(each.classes) >= fewest_classes
        and not _roles.are_containers(each.classes)
        and (is_given or layout.folders_first or not facts.tree.is_archive_structure(each))
    ]
    if layout.strict and len(folders) > 1:
        folders = [each for each in folders if len(each.classes) > 1] or folders
    try:
        labels = _from_tables(facts, [each for each in folders if len(each.classes) > 1], notes)
        if folders and not labels and (problems := unusable_label_files(facts)):
            file, problem = next(iter(problems.items()))
            raise ValueError(f"{facts.stock.root / str(file)} seems to have labels, but {problem}")
    except ValueError as error:
        if not folders or layout.label_column is not None:
            raise
        if not layout.folders_first:
            if isinstance(error, Ambiguous):
                raise
            raise type(error)(f"{error}{_folders_instead(facts, folders[0])}") from None
        notes.append(f"as when the run was started, a label file is not used: {error}")
        labels = None
    if labels:
        if labels.folders and labels.folders.sites:
            _check(facts, labels.folders)
        return labels
    if not folders:
        raise NothingSaid(_without_labels(facts, readings))
    if len(folders if layout.strict else readings) > 1 and expect_sites:
        folders = [facts.tree.read(SITES)]
    if len(folders) > 1:
        problem = f"{facts.stock.root}: the labels are ambiguous"
        message = _advice.explain(facts.tree, problem)
        if folders[0].sites and not _doubts.about_roles(facts.tree, folders[0]):
            message += " To assign one site to each agent, pass --partition=sites."
        raise Ambiguous(message)
    _check(facts, folders[0])
    if facts.guesses_layout and not facts.site:
        notes += _advice.report(facts.tree, folders[0])
    return Labels(_with_source(folders[0].labels, FOLDER_NAMES), folders[0])


def _check(facts: Facts, reading: FolderReading) -> None:
    """Refuses a doubtful reading of the folder names, unless the user has stated it."""
    if not facts.guesses_layout:
        return
    tree, root = facts.tree, facts.stock.root
    if doubt := _doubts.about_roles(tree, reading):
        message = _advice.explain(tree, f"{root}: {doubt}", reading)
        raise WrongRole(message + _on_unused_tables(facts), doubt)
    has_sites = reading.sites and not tree.has_patients_at(0)
    if (
        doubt := _doubts.about_sites(tree)
        if has_sites
        else _doubts.about_inner_folders(tree, reading)
    ):
        raise Ambiguous(_advice.explain(tree, f"{root}: {doubt}"))


def _folders_instead(facts: Facts, reading: FolderReading) -> str:
    """The advice to ignore an unusable label file; "" if the folders are no alternative."""
    if len(reading.classes) < 2 or _doubts.about_roles(facts.tree, reading):
        return ""
    flags = f"--labels={reading.flag}"
    if unreadable := [str(file) for file in facts.unreadable_origins()]:
        flags += f" {flag('skip', ','.join(unreadable))}"
    return f" To use the folder names as labels instead, pass {flags}."


def _folder_readings(facts: Facts) -> list[FolderReading]:
    layout = facts.layout
    if facts.pattern:
        return [facts.tree.read(facts.pattern)] if layout.labels_from_paths else []
    # A selected table may only add patients, sites or a split to the class folders.
    selected = [table for table in facts.tables if table.file in facts.selected]
    adds_to_folders = selected and not any(
        _table_labels.candidates(t, layout).columns for t in selected
    )
    if layout.labels not in (None, FOLDERS) and not adds_to_folders:
        return []
    patterns = [SITES] if layout.site_column == FOLDERS else facts.tree.patterns()
    return list(map(facts.tree.read, patterns))


def _from_tables(facts: Facts, folders: Sequence[FolderReading], notes: list[str]) -> Labels | None:
    """The labels according to the label files; None if there is no label file."""
    for file, problem in facts.problems.items():
        if facts.may_label(file):
            raise problem.error
    found = _label_tables(facts)
    if folders and facts.layout.strict:
        found = _next_to_folders(found, folders[0])
    # Numbered folders such as P001 may as well be patients as classes.
    has_classes = any(not _roles.are_owners(each.classes) for each in folders)
    in_doubt = not has_classes or any(map(facts.tree.may_be_series, folders))
    used = [each for each in found if not folders or _may_replace(each, folders, in_doubt)]
    labels = _merge(facts, used, notes)
    unused = [
        each
        for each in found
        if each not in labels.tables and not all(map(_columns.is_origin, each.columns))
    ]
    for each in unused[:_MOST_NOTES]:
        selection = _selection(facts, each)
        if len(each.columns) > 1:
            selection += f" --label_column=NAME with one of: {', '.join(each.columns)}"
        notes.append(
            f"the values in {each.source} are not used as labels. To use them, pass {selection}."
        )
    if not labels.values:
        return None
    for reading in folders:
        if combined := _combine(labels, reading, notes):
            return combined
    if folders:
        best, reading = labels.tables[0], folders[0]
        is_certain = best.certainty >= (Certainty.NAMED if has_classes else Certainty.LIKELY)
        is_partial = has_classes and len(labels.values) <= len(reading.labels) / 2
        if facts.layout.label_column is None and (is_partial or not is_certain):
            by_folders = (FOLDER_NAMES, reading.classes, f"--labels={reading.flag}")
            raise Ambiguous(_ambiguity(facts, _option(facts, best), by_folders))
        if has_classes:
            notes.append(
                f"the labels are read from {best.source}, not from the folder names "
                f"({_some(reading.classes)}). To change this, pass --labels={reading.flag}. If the "
                f"outermost folders are sites, pass --site_column={FOLDERS}."
            )
    return labels


def _next_to_folders(found: Sequence[Candidates], folders: FolderReading) -> list[Candidates]:
    """Uses the class folders to interpret the tables that have several unknown columns."""
    classes = folders.classes
    interpreted = []
    for each in found:
        if len(each.columns) > 1 or each.certainty == Certainty.METADATA:
            labels = {folders.labels.get(image) for image in each.table.images}
            if labels == {None}:
                each = _table_labels.with_known_classes(each, classes)
            elif len(labels) == 1 and all(map(str.isdecimal, each.table.columns)):
                continue  # Unnamed values within one class are, for example, bounding boxes.
        interpreted.append(each)
    return sorted(interpreted, key=lambda each: each.certainty, reverse=True)


def _label_tables(facts: Facts) -> list[Candidates]:
    """The tables that may have labels, the most certain first."""
    layout, root = facts.layout, facts.stock.root
    tables = [table for table in facts.tables if facts.may_label(table.file)]
    if facts.selected and not tables:
        raise ValueError(
            f"The label file {layout.labels} lists none of the images in {root}. Check that it has a "
            "column with their file names, or with the patients or studies in their DICOM headers."
        )
    found = [_table_labels.candidates(table, layout) for table in tables]
    found = [each for each in found if each.columns]
    if layout.label_column is not None and not found:
        if tables:
            raise ValueError(
                f"{root / str(tables[0].file)} has no column {layout.label_column}."
                + (_table_labels.column_advice(tables[0]) or " Omit --label_column.")
            )
        raise ValueError(
            f"--label_column requires a label file, but no file in {root} lists its images. Pass "
            "--labels=FILE, or omit --label_column."
        )
    if layout.strict and len(found) > 1:
        # A table of some of the images, such as one of bounding boxes, follows the complete one.
        most = set(max((each.table.images for each in found), key=len))
        found.sort(
            key=lambda each: set(each.table.images) < most and not part_of(each.table.file.name)
        )
    return sorted(found, key=lambda each: each.certainty, reverse=True)


def _may_replace(found: Candidates, folders: Sequence[FolderReading], in_doubt: bool) -> bool:
    """Whether a table may have the labels, although the folder names could be classes."""
    if found.certainty == Certainty.METADATA:
        return in_doubt and not all(map(_columns.is_metadata, found.columns))
    # If one of several columns repeats the folder names, there is no need to choose a column.
    return len(found.columns) == 1 or not any(
        correspond(zip(cells, (each.labels.get(i, "") for i in found.table.images), strict=True))
        for cells in found.columns.values()
        for each in folders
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


def _merge(facts: Facts, tables: Sequence[Candidates], notes: list[str]) -> Labels:
    """Combines tables such as train.csv and test.csv. Equally certain ones must not disagree."""
    values: dict[File, Value] = {}
    used: list[Candidates] = []
    classes: set[str] = set()
    for found in tables:
        is_weaker = bool(used) and found.certainty < used[0].certainty
        adds_images = any(image not in values for image in found.table.images)
        if is_weaker and facts.layout.strict:
            if len(found.columns) > 1:
                continue
            # A second opinion on the same classes, such as corrections, must not be ignored.
            is_weaker = found.certainty < Certainty.LIKELY or not _is_second_opinion(found, values)
        if is_weaker and not (
            adds_images and any(map(classes.intersection, found.columns.values()))
        ):
            continue
        labels = _table_labels.read(facts.stock.root, found, facts.layout, notes)
        if splits := facts.tree.splits:  # Images next to train/ and test/ belong to neither.
            labels = {image: label for image, label in labels.items() if image.folder in splits}
        pairs = {(values[image].text, label) for image, label in labels.items() if image in values}
        if all(first == second for first, second in pairs):
            values |= _with_source(labels, found.source)
            classes.update(labels.values())
            used.append(found)
        elif not is_weaker and (not correspond(pairs) or classes == set(labels.values())):
            raise Ambiguous(_ambiguity(facts, _option(facts, used[0]), _option(facts, found)))
    return Labels(values, tables=used)


def _is_second_opinion(found: Candidates, labels: Mapping[File, Value]) -> bool:
    """Whether a column has the same classes, and is not an unrelated column of numbers."""
    (cells,) = found.columns.values()
    classes = {label.text for label in labels.values()}
    return classes.issuperset(cells) and not all(map(str.isdecimal, classes))


def _combine(listed: Labels, folders: FolderReading, notes: list[str]) -> Labels | None:
    """Completes a label file by folders that have the same classes; None if they have others."""
    labels = {image: value.text for image, value in listed.values.items()}
    spellings = {spelling.class_key(name): name for name in folders.classes}
    names = {label: spellings.get(spelling.class_key(label), "") for label in set(labels.values())}
    pairs = {(labels[image], name) for image, name in folders.labels.items() if image in labels}
    source = listed.tables[0].source
    if not all(names.values()):
        if not correspond(pairs) or all(
            map(_identifiers.ARCHIVE_FOLDER.fullmatch, folders.classes)
        ):
            return None
        names = dict(pairs)
        notes.append(f"the labels in {source} agree with the folders, whose names are used.")
    values = _with_source(folders.labels, FOLDER_NAMES)
    changes = {
        image: listed.values[image]._replace(text=names.get(label, label))
        for image, label in labels.items()
        if names.get(label) != spellings.get(spelling.class_key(folders.labels.get(image, "")), "")
    }
    if moved := [image for image in changes if image in values]:
        if len(moved) > len(labels) / 4:  # Folders 0, 1, 2 ... only happen to include the labels.
            return None
        notes.append(
            f"{len(moved):,} images, for example {moved[0]}, have another label in {source} than the "
            "name of their folder. The label file is used."
        )
    values |= changes
    # The order of equally named images affects the random split, so it must not change.
    by_file = [each.table for each in reversed(listed.tables) if not each.table.key]
    order = [image for table in by_file for image in table.images]
    return Labels({image: values[image] for image in order if image in values} | values, folders)


def _with_source(labels: Mapping[File, str], source: str) -> dict[File, Value]:
    return {image: Value(label, source) for image, label in labels.items()}


def _prefixes(facts: Facts) -> dict[File, str]:
    """The text before the number in each file name."""
    found = {
        image: re.match(r"(.*?)[\W_]*\d", composed(image.name)) for image in facts.stock.images
    }
    return {image: match[1] for image, match in found.items() if match and match[1]}


_Option = tuple[str, Collection[str], str]  # A source, its classes, and the flag that selects it.


def _option(facts: Facts, found: Candidates) -> _Option:
    return found.source, set().union(*found.columns.values()), _selection(facts, found)


def _selection(facts: Facts, found: Candidates) -> str:
    """The flag that selects a table, and those with the same columns for the remaining images."""
    files = [found.table.file]
    listed = set(found.table.images)
    suffix = found.table.file.name.rpartition(".")[2]
    for table in sorted(facts.tables, key=lambda table: not table.file.name.endswith(suffix)):
        if table.columns.keys() >= found.columns.keys() and listed.isdisjoint(table.images):
            files.append(table.file)
            listed.update(table.images)
    return flag("labels", ",".join(map(str, files)))


def _ambiguity(facts: Facts, *options: _Option) -> str:
    sources = " or ".join(f"from {source} ({_some(classes)})" for source, classes, _ in options)
    flags = " or ".join(selection for _, _, selection in options)
    return f"{facts.stock.root}: the labels are ambiguous. They could come {sources}. Pass {flags}."


def _some(names: Collection[str]) -> str:
    return spelling.examples(sorted(names))


def _on_unused_tables(facts: Facts) -> str:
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


def _without_labels(facts: Facts, readings: Sequence[FolderReading]) -> str:
    """Explains why no labels were found, and how to provide them."""
    stock = facts.stock
    classes = set().union(*(each.classes for each in readings))
    also = _on_unused_tables(facts)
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
    prefixes = set(_prefixes(facts).values())
    if 1 < len(prefixes) <= len(stock.images) / 2 and not _roles.are_splits(prefixes):
        return (
            f"{stock.root}: no labels were found. The images {where}, but their file names begin "
            f"with possible class names ({_some(prefixes)}). Pass --labels={NAMES} to use these "
            f"prefixes, or move the images into one folder per class.{also}"
        )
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
