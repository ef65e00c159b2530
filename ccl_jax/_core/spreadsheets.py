"""Reads the cells of Excel and OpenDocument spreadsheets."""

import pathlib
import posixpath
import unicodedata
import zipfile
from collections.abc import Mapping
from xml.etree import ElementTree

import python_calamine

from ccl_jax._core import _sheet_sizes

UNCOMPUTED = "#UNCOMPUTED!"
"""The text of a formula whose result is not stored in the file."""

_DAMAGE = (
    python_calamine.CalamineError,
    OSError,
    KeyError,
    ValueError,
    zipfile.BadZipFile,
    ElementTree.ParseError,
)
_RELATIONSHIP = "{http://schemas.openxmlformats.org/officeDocument/2006/relationships}id"

UNCOMPUTED_ADVICE = (
    "has formulas whose results are not stored. Open the file in a spreadsheet program, recalculate it "
    "and save it."
)

Position = tuple[int, int]
"""The row and column of a cell, counted from 0."""


def read(path: pathlib.Path) -> dict[str, list[list[str]]]:
    """Returns the text of the cells of each sheet that is not empty, row by row and starting at A1.

    Raises:
      ValueError: The file cannot be read, or a sheet is too large.
    """
    sheets = {}
    try:
        if zipfile.is_zipfile(path):
            _sheet_sizes.check_archive(path)
        with python_calamine.CalamineWorkbook.from_path(path) as book:
            unread = _unread_by_sheet(path) if path.suffix.lower() == ".xlsx" else {}
            for name in book.sheet_names:
                sheet = book.get_sheet_by_name(name)
                if sheet.end is not None and path.suffix.lower() == ".xls":
                    # This format is limited to 17 million cells, and needs several bytes per value.
                    _sheet_sizes.check(sheet.end[0] + 1, sheet.end[1] + 1, path.stat().st_size // 4)
                if sheet.height:
                    sheets[name] = _displayed(sheet, unread.get(name, {}))
    except _DAMAGE as error:
        raise ValueError(
            f"{path} cannot be read as a spreadsheet ({error}). Save the table as CSV."
        ) from error
    return sheets


def _displayed(
    sheet: python_calamine.CalamineSheet, unread: Mapping[Position, str]
) -> list[list[str]]:
    """Returns the cells as a person reads them, for whom a merged cell applies to all its rows."""
    values = sheet.to_python(skip_empty_area=False)
    width = max([len(values[0]), *(column + 1 for _, column in unread)])
    rows = [[*map(_cell_text, row), *[""] * (width - len(row))] for row in values]
    for (row, column), text in unread.items():
        if row < len(rows):
            rows[row][column] = text
    for (top, left), (bottom, _) in sheet.merged_cell_ranges or []:
        if left < width:
            for cells in rows[top + 1 : bottom + 1]:
                cells[left] = rows[top][left]
    return rows


def _cell_text(value: object) -> str:
    # Spreadsheets store all numbers as floats, but patient 7 must not become 7.0.
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return unicodedata.normalize("NFC", str(value)).strip()


def _unread_by_sheet(path: pathlib.Path) -> dict[str, dict[Position, str]]:
    """Calamine reads errors as empty cells, and also the formulas that a program has not computed."""
    with zipfile.ZipFile(path) as archive:
        book = ElementTree.fromstring(archive.read("xl/workbook.xml"))
        links = ElementTree.fromstring(archive.read("xl/_rels/workbook.xml.rels"))
        files = {link.get("Id"): posixpath.join("/xl", link.get("Target", "")) for link in links}
        # Some programs store 0 for every result, and ask the spreadsheet to compute it on opening.
        is_stale = book.find("{*}calcPr[@fullCalcOnLoad='1']") is not None
        return {
            sheet.attrib["name"]: _unread_cells(archive.read(file[1:]), is_stale)
            for sheet in book.iterfind("{*}sheets/{*}sheet")
            if (file := files.get(sheet.get(_RELATIONSHIP)))
        }


def _unread_cells(sheet: bytes, is_stale: bool) -> dict[Position, str]:
    if b"f>" not in sheet and b't="e"' not in sheet:  # Parsing a large sheet would waste time.
        return {}
    results, texts = {}, {}
    for cell in ElementTree.fromstring(sheet).iterfind(".//{*}c[@r]"):
        if cell.get("t") == "e":
            texts[cell.attrib["r"]] = cell.findtext("{*}v", "")
        # The type "str" marks a computed text, which may be empty.
        elif cell.find("{*}f") is not None and cell.get("t") != "str":
            results[cell.attrib["r"]] = cell.findtext("{*}v", "")
    placeholders = {"", "0"} if is_stale and set(results.values()) == {"0"} else {""}
    texts |= {name: UNCOMPUTED for name, result in results.items() if result in placeholders}
    return {_position(name): text for name, text in texts.items()}


def _position(reference: str) -> Position:
    """Converts a reference such as AB12."""
    letters = reference.rstrip("0123456789")
    return int(reference[len(letters) :]) - 1, _sheet_sizes.column_number(letters) - 1
