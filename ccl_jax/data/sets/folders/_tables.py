"""Parses files that may list images: CSV, spreadsheets, JSON, Parquet, and lines such as `0001.jpg 3`.

All cells are text, so that identifiers such as 007 and 1.10 keep their spelling.
"""

import json
import pathlib
import re
from collections.abc import Sequence
from typing import Any

from ccl_jax.data.sets.file_names import composed, suffixes
from ccl_jax.data.sets.formats import csv_files, spreadsheets

Rows = list[list[str]]


def read_rows(path: pathlib.Path) -> Rows:
    """The rows of a file, all of one length, the names of columns first; [] if it has none."""
    ending = path.name.lower().removesuffix(".gz").rpartition(".")[2]
    if ending in ("jsonl", "ndjson", "json"):
        return _of_records(_read_json(path))
    if ending == "parquet":
        import pyarrow.parquet  # Which starts threads.

        table = pyarrow.parquet.read_table(path)
        nested = pyarrow.types.is_nested
        return _of_records(
            table.select([f.name for f in table.schema if not nested(f.type)]).to_pylist()
        )
    rows = _read_lines(path) if ending == "txt" else []
    if not rows:
        try:
            found = csv_files.open_csv(path)
        except ValueError:
            if f".{ending}" in spreadsheets.SUFFIXES:
                raise
            return []  # Empty, or no table.
        rows = [found.header or [], *csv_files.rows(path, found)][found.header is None :]
    width = max(map(len, rows), default=0)
    return [[*row, *[""] * (width - len(row))] for row in rows]


def _read_lines(path: pathlib.Path) -> Rows:
    """Lines that have an image and its label, as `images/my cat.jpg 3`; [] if others are among them."""
    endings = "|".join(re.escape(ending) for ending in sorted(suffixes(), key=len, reverse=True))
    line = re.compile(rf"(.+?(?:{endings}))(?:[\s,;:]+(.*))?", re.IGNORECASE)
    lines = filter(None, map(str.strip, csv_files.read_text(path).splitlines()))
    found = [line.fullmatch(text) for text in lines]
    return [[each[1], each[2] or ""] for each in found if each] if all(found) else []


def _read_json(path: pathlib.Path) -> list[Any]:
    """The records of a JSON file: one a line, a list of them, or labels by the names of images."""
    text = csv_files.read_text(path)
    try:
        try:
            found = json.loads(text, parse_float=str)
        except ValueError:
            return [json.loads(line, parse_float=str) for line in text.splitlines() if line.strip()]
    except ValueError as error:
        raise ValueError(
            f"{path} cannot be read as JSON or JSON Lines ({error}). Correct the file."
        ) from error
    if isinstance(found, dict) and all(isinstance(label, (str, int)) for label in found.values()):
        return [{"file": name, "label": label} for name, label in found.items()]
    return found if isinstance(found, list) else [found]


def _of_records(records: Sequence[Any]) -> Rows:
    """Rows of the plain values of records, with their names first."""
    records = [record for record in records if isinstance(record, dict)]
    names = dict.fromkeys(name for record in records for name in record)
    cell = lambda value: (
        "" if value is None or isinstance(value, (dict, list)) else composed(str(value))
    )
    return [[*names], *([cell(record.get(name)) for name in names] for record in records)]


def first_cells(path: pathlib.Path) -> set[str]:
    """Returns the cells at the start of a file, even if it cannot be parsed as a table."""
    try:
        text = csv_files.read_text(path)[: csv_files.HEAD_BYTES]
    except (OSError, ValueError):
        return set()
    return {cell.strip() for cell in re.split(r'[,;\t|"\n]', text)}
