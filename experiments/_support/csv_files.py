"""CSV files that spreadsheets show and do not compute."""

import csv
import io
import re
from collections.abc import Iterable
from typing import TextIO

# What Excel and LibreOffice take for the beginning of a formula, in Asian widths, too.
_FORMULA = re.compile(r"\s*[=+\-@＝＋－＠]")


def write_rows(file: TextIO, rows: Iterable[Iterable[object]]) -> None:
    """Writes rows; texts that a spreadsheet would take for formulas get an apostrophe before them."""
    for row in rows:
        # The writer quotes a carriage return only if it is part of its own line ending.
        line = io.StringIO()
        csv.writer(line).writerow(f"'{cell}" if _is_formula(cell) else cell for cell in row)
        file.write(line.getvalue().removesuffix("\r\n") + "\n")


def _is_formula(cell: object) -> bool:
    if not isinstance(cell, str) or not _FORMULA.match(cell):
        return False
    try:
        float(cell)
    except ValueError:
        return True
    return False
