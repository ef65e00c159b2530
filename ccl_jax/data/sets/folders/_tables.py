"""Parses files that may list images: CSV, spreadsheets, JSON, Parquet, MATLAB and plain text.

All cells are text, so that identifiers such as 007 and 1.10 keep their spelling.
"""

import json
import pathlib
import re
from collections.abc import Callable, Sequence
from typing import Any

from ccl_jax._core import limits, spreadsheets, tables, text
from ccl_jax.data.sets import column_names
from ccl_jax.data.sets.file_names import composed, suffixes
from ccl_jax.data.sets.folders import _lookup
from ccl_jax.data.sets.folders._settings import Layout

Rows = list[list[str]]


_HEAD_ROWS = 20


def read_rows(path: pathlib.Path, layout: Layout, names_image: Callable[[str], bool]) -> Rows:
    """Returns the rows of a file, all of one length and the header first; [] if it has none.

    `names_image` tells whether a cell names an image.
    """
    ending = path.name.lower().removesuffix(".gz").rpartition(".")[2]
    if ending == "mat":
        return _of_records(_read_matlab(path))
    if ending in ("jsonl", "ndjson", "json"):
        return _of_records(_read_json(path))
    if ending == "parquet":
        import pyarrow.parquet  # Which starts threads.

        table = pyarrow.parquet.read_table(path)
        nested = pyarrow.types.is_nested
        return _of_records(
            table.select([f.name for f in table.schema if not nested(f.type)]).to_pylist()
        )
    if tables.is_workbook(path.name):
        rows = _from_header(_read_sheet(path, names_image))
        _check_formulas(path, rows, layout)
        return rows
    (table,) = tables.read(path)
    rows = _read_lines(table.content, names_image) if ending == "txt" else []
    return _from_header(rows or _below_title([row.cells for row in table.rows()]))


def _below_title(rows: Rows) -> Rows:
    return rows[tables.first_row(rows) :] if rows else []


def _read_sheet(path: pathlib.Path, names_image: Callable[[str], bool]) -> Rows:
    """Returns the sheet that describes the images, unlike a legend."""
    sheets = tables.read(path)
    if not sheets:
        raise ValueError(f"{path} is empty.")
    found = [each for each in sheets if len(sheets) == 1 or _describes_images(each, names_image)]
    if len(found) != 1:
        names = ", ".join(each.sheet for each in found or sheets)
        raise ValueError(
            f"{path} has several sheets ({names}). Save the one with the labels as {path.stem}.csv."
        )
    # People leave empty columns as margins.
    columns = filter(any, zip(*(row.cells for row in found[0].rows()), strict=True))
    return _below_title([list(row) for row in zip(*columns, strict=True)])


def _describes_images(sheet: tables.Table, names_image: Callable[[str], bool]) -> bool:
    head = [row.cells for row in sheet.head()]
    # Legends have numbers and column names too, but the latter in a column instead of a row.
    lists_images = sum(any(names_image(c) for c in row if not c.isdecimal()) for row in head) > 1
    return lists_images or any(sum(map(column_names.is_known, row)) > 1 for row in head[:-2])


def _check_formulas(path: pathlib.Path, rows: Rows, layout: Layout) -> None:
    """Refuses formulas without a result, unless their column is of no use to the reader."""
    flags = (layout.label_column, layout.group_column, layout.site_column)
    selected = {flag.removeprefix("site/").lower() for flag in flags if flag}
    for name, *cells in zip(*rows, strict=True):
        is_used = (
            column_names.is_file(name) or name.lower() in selected or column_names.has_role(name)
        )
        if is_used and spreadsheets.UNCOMPUTED in cells:
            raise ValueError(f"The column {name} of {path} {spreadsheets.UNCOMPUTED_ADVICE}")


def _read_lines(content: str, names_image: Callable[[str], bool]) -> Rows:
    """Returns the rows of a text whose lines start with an image and are not CSV; otherwise []."""
    lines = list(filter(None, map(str.strip, content.splitlines())))
    rows = _images_and_labels(lines)
    if any("\t" in label for _, label in rows):
        return [line.split("\t") for line in lines]
    return rows or _stems_and_words(lines, names_image)


def _from_header(rows: Rows) -> Rows:
    """Skips lines such as `Exported by: Smith`, and joins the lines of each column name."""
    if not rows:
        return []
    width = max(map(len, rows))
    rows = [[*row, *[""] * (width - len(row))] for row in rows]
    known = [sum(map(column_names.is_known, row)) for row in rows[:_HEAD_ROWS]]
    best = known.index(max(known))
    header, *others = rows[best if known[best] > max(1, known[0]) else 0 :]
    return [[re.sub(r"\s*\n\s*", " ", name) for name in header], *others]


def _images_and_labels(lines: Sequence[str]) -> Rows:
    """Lines that have an image and its label, as `images/my cat.jpg 3`; [] if others are among them."""
    endings = "|".join(re.escape(ending) for ending in sorted(suffixes(), key=len, reverse=True))
    line = re.compile(rf"(.+?(?:{endings}))(?:[\s,;:]+(.*))?", re.IGNORECASE)
    found = list(map(line.fullmatch, lines))
    return [[each[1], each[2] or ""] for each in found if each] if all(found) else []


def _stems_and_words(lines: Sequence[str], names_image: Callable[[str], bool]) -> Rows:
    """Lines such as `Beagle_12 5 2`, which name an image without its suffix; else []."""
    lines = [line for line in lines if not line.startswith("#")]
    if not lines or names_image(lines[0]) or "\t" in lines[0]:
        return []
    stem = lines[0].split()[0]
    if _lookup.has_small_numbers([stem]) or not names_image(stem):
        return []
    rows = [line.split() for line in lines]
    return rows if len(set(map(len, rows))) == 1 else [line.split(maxsplit=1) for line in lines]


def _read_matlab(path: pathlib.Path) -> list[dict[str, Any]]:
    """The records of the longest array of structures in a MATLAB file."""
    from scipy.io import loadmat  # Takes a moment to import.

    try:
        variables = loadmat(path, simplify_cells=True)
    except Exception as error:  # SciPy raises many types for damaged files and for HDF5.
        raise ValueError(f"{path} cannot be read ({error}). Save the table as CSV.") from error
    arrays = [value for value in variables.values() if isinstance(value, list)]
    return max(arrays, key=len, default=[])


def _read_json(path: pathlib.Path) -> list[Any]:
    """The records of a JSON file: one a line, a list of them, or labels by the names of images."""
    content = text.read(path).content
    try:
        try:
            found = limits.parse(json.loads, content, parse_float=str)
        except json.JSONDecodeError:
            lines = filter(str.strip, content.splitlines())
            return [limits.parse(json.loads, line, parse_float=str) for line in lines]
    except ValueError as error:
        raise ValueError(
            f"{path} cannot be read as JSON or JSON Lines ({error}). Correct the file."
        ) from error
    if isinstance(found, dict) and all(isinstance(label, (str, int)) for label in found.values()):
        # In a dictionary, the last label of an image would hide the others.
        pairs = json.loads(content, parse_float=str, object_pairs_hook=list)
        return [{"file": name, "label": label} for name, label in pairs]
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
        heads = [table.content[: tables.HEAD_CHARACTERS] for table in tables.read(path)]
    except ValueError:
        return set()
    return {cell.strip() for head in heads for cell in re.split(r'[,;\t|"\n]', head)}
