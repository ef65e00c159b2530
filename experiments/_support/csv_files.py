"""CSV files that spreadsheets show and do not compute."""

import csv
import re
from collections.abc import Iterable
from typing import TextIO

# What Excel and LibreOffice take for the beginning of a formula, in Asian widths, too.
_FORMULA = re.compile(r"\s*[=+\-@＝＋－＠]")


def write_rows(file: TextIO, rows: Iterable[Iterable[object]]) -> None:
    """Writes rows; texts that a spreadsheet would take for formulas get an apostrophe before them."""
    plain = ((f"'{cell}" if _is_formula(cell) else cell for cell in row) for row in rows)
    csv.writer(file, lineterminator="\n").writerows(plain)


def _is_formula(cell: object) -> bool:
    if not isinstance(cell, str) or not _FORMULA.match(cell):
        return False
    try:
        float(cell)
    except ValueError:
        return True
    return False
