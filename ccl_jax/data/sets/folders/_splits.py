"""Finds the split that columns, folders and lists of files define."""

import re
from collections.abc import Collection, Sequence

from ccl_jax.data.sets.file_names import PARTS, File, part_of, words
from ccl_jax.data.sets.folders import _roles, _table_labels
from ccl_jax.data.sets.folders._facts import Facts
from ccl_jax.data.sets.folders._join import Table
from ccl_jax.data.sets.folders._layout import FOLDER_NAMES
from ccl_jax.data.sets.folders._manifest import TRAIN, VALIDATION, Value
from ccl_jax.data.sets.folders._settings import Ambiguous, flag

BY_NAME = "the name of "
"""The start of the source of a split that the name of a list gives."""

_SPLIT_WORD = re.compile("|".join(sorted(_roles.SPLIT_NAMES, reverse=True)), re.IGNORECASE)


def given(facts: Facts, notes: list[str]) -> dict[File, Value]:
    """A column comes before a folder such as test/, and that before a file name such as test.csv."""
    splits = {
        image: Value(split, FOLDER_NAMES)
        for image in facts.stock.images
        if (split := facts.tree.splits.get(image.folder))
    }
    tables = _tables_with_a_say(facts)
    files = {table.file for table in tables}
    for table in facts.tables:
        column, cells = _table_labels.split_column(table)
        if column and table.file in files:
            source = f"{table.file}, column {column}"
            splits |= {image: Value(split, source) for image, split in cells.items()}
        elif not facts.tree.splits and (name := column or table.column_named("split")):
            notes.append(
                f"the column {name} of {table.file} is not used. A split must be in the label file, "
                "with train, test or val in every row."
            )
    return _by_name(facts, tables, splits.keys()) | splits


def _tables_with_a_say(facts: Facts) -> list[Table]:
    """--labels chooses between sources of labels, so a mere list of the test images still applies."""
    allowed = [table for table in facts.tables if facts.may_label(table.file)]
    if not facts.layout.strict or (facts.selected and any(map(_defines_split, allowed))):
        return allowed
    return [
        table
        for table in facts.tables
        if facts.may_label(table.file)
        or (facts.layout.labels_from_paths and part_of(table.file.name))
        or not _table_labels.has_labels(table)
    ]


def _defines_split(table: Table) -> bool:
    return bool(part_of(table.file.name) or _table_labels.split_column(table)[0])


def _by_name(facts: Facts, tables: Sequence[Table], settled: Collection[File]) -> dict[File, Value]:
    splits: dict[File, Value] = {}
    for table in tables:
        split = part_of(table.file.name)
        # train_val.txt lists the images that are not for testing, which is the default.
        is_mixed = split == VALIDATION and bool(words(table.file.name) & {*PARTS[TRAIN]})
        if not split or (is_mixed and facts.layout.strict):
            continue
        value = Value(split, f"{BY_NAME}{table.file}")
        for image in table.images:
            earlier = splits.get(image, value)
            is_conflict = (earlier.text == TRAIN) != (split == TRAIN) and image not in settled
            if is_conflict and facts.layout.strict:
                raise Ambiguous(_conflict(facts, tables, image, earlier, table.file))
            splits[image] = value
    return splits


def _conflict(
    facts: Facts, tables: Sequence[Table], image: File, earlier: Value, file: File
) -> str:
    """Datasets with several folds have lists such as train1.txt, test1.txt and train2.txt."""
    other = earlier.source.removeprefix(BY_NAME)
    problem = f"{facts.stock.root}: {other} and {file} disagree about the split of {image}."
    fold = _SPLIT_WORD.sub("", str(file))
    if _SPLIT_WORD.sub("", other) == fold:
        return f"{problem} Remove it from one of them."
    lists = [str(table.file) for table in tables if part_of(table.file.name)]
    others = [name for name in lists if _SPLIT_WORD.sub("", name) != fold]
    return f"{problem} To use the split of {file}, pass {flag('skip', ','.join(others))}."
