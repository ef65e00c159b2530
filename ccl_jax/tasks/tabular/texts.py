"""Reads the rows of the task "text", with the rules of tables for classes, sites and groups."""

import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ccl_jax._core import tables
from ccl_jax.data import declared_classes
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import _copies, _examples, _sites, cells, checks, draft, encoding, files
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.preprocessing import Label
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS, MISSING, key


class Columns(NamedTuple):
    """The settings that select the columns and the classes."""

    texts: list[str]
    label: str | None
    site: str | None
    group: str | None
    class_names: str | None


class Texts(NamedTuple):
    """The rows that have their texts and any label. `PreparedData` describes the other fields."""

    rows: Rows
    label: Label | None
    clients: np.ndarray | None
    groups: np.ndarray | None
    group: str | None
    contents: np.ndarray
    notes: list[str]


def headers(path: Path, text_column: str) -> list[str]:
    """Splits the value of --text_column at its commas, unless the table has a column of that name."""
    names = [name.strip() for name in text_column.split(",")]
    if len(names) == 1 or files.read(files.find(path)[0], [*names, text_column]).find(text_column):
        return [text_column]
    if "" in names:
        raise ValueError(f"--text_column={text_column} has an empty name. Remove its comma.")
    return names


def read(
    path: Path, place: Site, total: Callable[[Any], Any], columns: Columns, is_private: bool
) -> Texts:
    """Reads one table, or a folder with a file or subfolder for each site."""
    if len(set(map(key, columns.texts))) < len(columns.texts):
        raise ValueError(f"The column {columns.texts[0]} is named twice. Pass two different ones.")
    stored = (place.preprocessing or {}).get("label")
    declared = declared_classes.parse(columns.class_names) if columns.class_names else ()
    classes = tuple(stored["classes"]) if stored else declared
    rows, notes = _filled_rows(path, columns, classes)
    names, of_row = _sites.find_sites(path, rows, columns.site, place)
    patients = _sites.Patients.of(columns.group, None, rows.columns)
    groups = patients.groups(rows, of_row)
    clients, label, group = np.array(names)[of_row], None, None
    if columns.label is not None:
        fewest = 1 if len(names) == place.sites == 1 else FEWEST_PATIENTS
        classes = classes or _classes(rows, columns.label, of_row, fewest, place, total)
        label = Label(columns.label, classes)
        notes.append(f"The classes are {checks.listed(list(filter(None, classes)))}.")
    if is_private:
        digests = [
            np.array([hashlib.sha256(text.encode()).digest() for text in of(rows, name)])
            for name in columns.texts
        ]
        records = (*digests, encoding.targets(rows, label.column)) if label else tuple(digests)
        group, groups = patients.names(rows, clients, records)
    has_clients = len(names) > 1 or place.name is not None
    contents = _copies.find(rows, columns.label, columns.site)
    return Texts(rows, label, clients if has_clients else None, groups, group, contents, notes)


def of(rows: Rows, column: str) -> list[str]:
    """Returns the text of each row."""
    return list(rows.column(column).cast("string").to_pylist())


def _filled_rows(path: Path, columns: Columns, classes: tuple[str, ...]) -> tuple[Rows, list[str]]:
    """Returns the rows that have their texts and any label, and notes on the others."""
    required = list(filter(None, [columns.label, *columns.texts]))

    def convert(name: str, column: cells.Cells) -> cells.Cells:
        is_label = key(name) == key(columns.label or "")
        return cells.as_text(column, frozenset(MISSING) - set(map(key, classes * is_label)))

    parts, notes = [], []
    for file in files.find(path):
        rows = files.read(file, required).converted(convert)
        for name in required:
            rows, of_column = _examples.filled_rows(rows, name)
            notes += of_column
        values = [text for name in required for text in cells.distinct(rows.column(name))[0]]
        notes += tables.describe_code_page(file, [*values, *rows.columns])
        parts.append(rows)
    return files.join(parts), notes


def _classes(
    rows: Rows, name: str, sites: np.ndarray, fewest: int, place: Site, total: Callable[[Any], Any]
) -> tuple[str, ...]:
    """Returns the classes of all sites. If one has another, all stop, but only that one learns which."""
    texts, codes = draft.united(rows.column(name))
    if 2 * (unique := (np.bincount(codes) == 1).sum()) > len(rows):
        raise ValueError(
            f"The column {name} does not hold classes: {unique:,} of {len(rows):,} rows have a value "
            "that no other row has. To train a language model on these answers, replace "
            f"--label_column with --text_column={name}, and pass the questions as --prompt_column. "
            "Otherwise, list all classes in --class_names."
        )
    if place.is_check:  # Other sites may name this site's rare classes.
        return (*texts, "")
    named = []
    for site in np.unique(sites):
        counts = np.bincount(codes[sites == site], minlength=len(texts))
        named.append([text for text, count in zip(texts, counts, strict=True) if count >= fewest])
    named = _gather(named, place, total)
    advice = "Correct it, or list all classes in --class_names."
    keys = [set(map(key, x)) for x in named if len(x) > 1]
    for position, own in enumerate(keys if len(keys) > 1 else []):
        if own.isdisjoint(set().union(*keys[:position], *keys[position + 1 :])):
            raise ValueError(
                f"The column {name} has the classes {checks.listed(sorted(own))} at one site, but "
                f"different ones at all others. {advice}"
            )
    spellings = {key(text): text for of_site in reversed(named) for text in of_site}
    classes = tuple(sorted(spellings.values(), key=draft.order))
    is_unknown = np.array([key(text) not in spellings for text in texts])[codes]
    if total(int(is_unknown.any())):
        problem = f"that no site has in {fewest} rows. {advice}"
        rows.refuse(name, is_unknown, f", a class {problem}")
        raise ValueError(f"Another site has a class of {name} {problem}")
    if len(classes) < 2:
        raise ValueError(f"All rows have the same {name}, {classes[0]}. Check --label_column.")
    return classes


def _gather(values: list[Any], place: Site, total: Callable[[Any], Any]) -> list[Any]:
    """Joins a list of each real site. Each writes its JSON into its own row of a sum."""
    if place.sites == 1:
        return values
    text = np.frombuffer(json.dumps(values).encode(), np.uint8)
    is_here = np.arange(place.sites) == place.number
    lengths = total(is_here * len(text))
    texts = total(np.outer(is_here, np.pad(text, (0, lengths.max() - len(text)))))
    return [x for row in texts for x in json.loads(row.astype(np.uint8).tobytes().rstrip(b"\0"))]
