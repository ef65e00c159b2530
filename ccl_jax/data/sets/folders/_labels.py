"""Chooses the labels: flags come before label files, and label files before folder names."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import File, composed, words
from ccl_jax.data.sets.folders import _columns, _identifiers, _layout, _table_labels
from ccl_jax.data.sets.folders._facts import Facts
from ccl_jax.data.sets.folders._layout import FOLDER_NAMES, FolderReading
from ccl_jax.data.sets.folders._manifest import Value
from ccl_jax.data.sets.folders._settings import FOLDERS, NAMES, SITES, Ambiguous, NothingSaid
from ccl_jax.data.sets.folders._table_labels import Candidates, Certainty, correspond
from ccl_jax.data.sets.folders._tables import Rows
from ccl_jax.data.sets.formats import spreadsheets

_FEWEST_STUDIES = 5  # Fewer folders in a short table may be classes.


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
    is_given = layout.labels is not None
    folders = [
        each
        for each in readings
        if len(each.classes) >= fewest_classes
        and not _layout.are_containers(each.classes)
        and (is_given or layout.folders_first or not facts.tree.is_archive_structure(each))
    ]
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
            advice = f"To use the folder names as labels instead, pass --labels={folders[0].flag}."
            raise type(error)(f"{error} {advice}") from None
        notes.append(f"as when the run was started, a label file is not used: {error}")
        labels = None
    if labels:
        return labels
    if not folders:
        raise NothingSaid(_without_labels(facts, readings))
    if len(readings) > 1 and expect_sites:
        folders = [facts.tree.read(SITES)]
    if len(folders) > 1:
        first, second = ((FOLDER_NAMES, each.classes, each.flag) for each in folders)
        advice = " To assign one site to each agent, pass --partition=sites."
        raise Ambiguous(_ambiguity(facts, first, second) + (advice if folders[0].sites else ""))
    if not is_given and folders[0].flag == FOLDERS:
        _check_inner_folders(facts, folders[0], notes)
    return Labels(_with_source(folders[0].labels, FOLDER_NAMES), folders[0])


def _check_inner_folders(facts: Facts, outer: FolderReading, notes: list[str]) -> None:
    """`<class>/<patient>/<series>/` may also be `<site>/<patient>/<class>/`."""
    pairs = {(names[:2], names[2]) for names in facts.tree.levels.values() if len(names) == 3}
    inner, flag = {name for _, name in pairs}, "site/part/class"
    if not 1 < len(inner) <= len(pairs) / 2 or all(
        map(_identifiers.ARCHIVE_FOLDER.fullmatch, inner)
    ):
        return
    has_patients = facts.tree.has_patients_at(1) or any(
        _identifiers.PATIENT_FOLDER.match(middle) for (_, middle), _ in pairs
    )
    if has_patients and _layout.are_diagnoses(pairs) and not facts.layout.folders_first:
        by_outer = ("the outer folders", outer.classes, outer.flag)
        raise Ambiguous(_ambiguity(facts, by_outer, ("the inner folders", inner, flag)))
    notes.append(
        f"the classes are the outer folders ({_some(outer.classes)}). If these are sites, and the "
        f"innermost folders ({_some(inner)}) are the classes, pass --labels={flag}."
    )


def _folder_readings(facts: Facts) -> list[FolderReading]:
    layout = facts.layout
    if layout.pattern:
        return [facts.tree.read(layout.pattern)]
    if layout.labels not in (None, FOLDERS):
        return []
    patterns = [SITES] if layout.site_column == FOLDERS else facts.tree.patterns()
    return list(map(facts.tree.read, patterns))


def _from_tables(facts: Facts, folders: Sequence[FolderReading], notes: list[str]) -> Labels | None:
    """The labels according to the label files; None if there is no label file."""
    for file, problem in facts.problems.items():
        if facts.may_label(file):
            raise problem.error
    found = _label_tables(facts)
    # Numbered folders such as P001 may as well be patients as classes.
    has_classes = any(not _layout.are_owners(each.classes) for each in folders)
    in_doubt = not has_classes or any(map(facts.tree.may_be_series, folders))
    used = [each for each in found if not folders or _may_replace(each, folders, in_doubt)]
    labels = _merge(facts, used, notes)
    notes += [
        f"the values in {each.source} are not used as labels. To use them, pass "
        f"--labels={each.table.file} and --label_column=NAME."
        for each in found
        if each not in labels.tables and not all(map(_columns.is_origin, each.columns))
    ]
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
            by_folders = (FOLDER_NAMES, reading.classes, reading.flag)
            raise Ambiguous(_ambiguity(facts, _option(best), by_folders))
        if has_classes:
            notes.append(
                f"the labels are read from {best.source}, not from the folder names "
                f"({_some(reading.classes)}). To change this, pass --labels={reading.flag}. If the "
                f"outermost folders are sites, pass --site_column={FOLDERS}."
            )
    return labels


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
                f"{root / str(tables[0].file)} has no column {layout.label_column}. Pass "
                f"--label_column=NAME with one of: {', '.join(tables[0].columns)}."
            )
        raise ValueError(
            f"--label_column requires a label file, but no file in {root} lists its images. Pass "
            "--labels=FILE, or omit --label_column."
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
            if len(rows) <= 2 or _repeats_folder_names(rows, folders):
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
            raise Ambiguous(_ambiguity(facts, _option(used[0]), _option(found)))
    return Labels(values, tables=used)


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


_Option = tuple[str, Collection[str], str]  # A source, its classes, and its value of --labels.


def _option(found: Candidates) -> _Option:
    return found.source, set().union(*found.columns.values()), str(found.table.file)


def _ambiguity(facts: Facts, *options: _Option) -> str:
    sources = " or ".join(f"from {source} ({_some(classes)})" for source, classes, _ in options)
    flags = " or ".join(f"--labels={flag}" for _, _, flag in options)
    return f"{facts.stock.root}: the labels are ambiguous. They could come {sources}. Pass {flags}."


def _some(names: Collection[str]) -> str:
    return spelling.examples(sorted(names))


def _without_labels(facts: Facts, readings: Sequence[FolderReading]) -> str:
    """Explains why no labels were found, and how to provide them."""
    stock = facts.stock
    classes = set().union(*(each.classes for each in readings))
    if {name.lower() for name in classes} & _layout.OTHER_TASKS:
        return (
            f"{stock.root} looks like a detection or segmentation dataset (folders "
            f"{_some(classes)}). Only classification is supported: put the images in one folder "
            f"per class, and move the masks and annotations out of {stock.root}."
        )
    also = ""
    if facts.tables:
        also = f" To select a column of {facts.tables[0].file}, pass --label_column=NAME."
    elif tables := [file for file in stock.tables if not file.name.lower().endswith(".txt")]:
        also = f" {tables[0]} lists none of the images."
    elif sheets := stock.spreadsheets:
        also = f" If {sheets[0]} has the labels, pass --labels={sheets[0]}."
    if classes and facts.tree.is_archive_structure(readings[0]):
        return (
            f"{stock.root}: no labels were found, and the folders seem to be patients, studies or "
            "series. Add a CSV file with the columns patient_id and label. If the folders are classes, "
            f"pass --labels={readings[0].flag.replace('site', 'part')}.{also}"
        )
    where = f"are in {_some(classes)}" if classes else "are all in one folder"
    prefixes = set(_prefixes(facts).values())
    if 1 < len(prefixes) <= len(stock.images) / 2:
        return (
            f"{stock.root}: no labels were found. The images {where}, but their file names begin "
            f"with possible class names ({_some(prefixes)}). Pass --labels={NAMES} to use these "
            f"prefixes, or move the images into one folder per class.{also}"
        )
    return (
        f"{stock.root}: no labels were found, and the images {where}. Move them into one folder "
        f"per class, or add a CSV file with a column of file names and a column named label.{also}"
    )
