"""Writes CSV files that spreadsheets show and do not compute."""

import csv
import io
import re
from collections.abc import Iterable
from typing import TextIO

# What Excel and LibreOffice take for the beginning of a formula, in Asian widths, too.
_FORMULA = re.compile(r"\s*[=+\-@＝＋－＠]")


def write(file: TextIO, rows: Iterable[Iterable[object]]) -> None:
    """Writes rows of `escaped` cells."""
    for row in rows:
        # The writer quotes a carriage return only if it is part of its own line ending.
        line = io.StringIO()
        csv.writer(line).writerow(map(escaped, row))
        file.write(line.getvalue().removesuffix("\r\n") + "\n")


def escaped(cell: object) -> object:
    """Puts an apostrophe before a text that a spreadsheet would take for a formula."""
    if not isinstance(cell, str) or not _FORMULA.match(cell):
        return cell
    try:
        float(cell)
    except ValueError:
        return f"'{cell}"
    return cell
