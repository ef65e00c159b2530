"""CSV files that spreadsheets show and do not compute."""

import contextlib
import csv
import io
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TextIO, cast

from experiments._support import commands

# What Excel and LibreOffice take for the beginning of a formula, in Asian widths, too.
_FORMULA = re.compile(r"\s*[=+\-@＝＋－＠]")


def write_rows(file: TextIO, rows: Iterable[Iterable[object]]) -> None:
    """Writes rows; texts that a spreadsheet would take for formulas get an apostrophe before them."""
    for row in rows:
        # The writer quotes a carriage return only if it is part of its own line ending.
        line = io.StringIO()
        csv.writer(line).writerow(f"'{cell}" if _is_formula(cell) else cell for cell in row)
        file.write(line.getvalue().removesuffix("\r\n") + "\n")


def write_columns(path: Path | None, columns: Mapping[str, Any]) -> None:
    """Like `write_rows`, but quick for long NumPy or Arrow columns. Without a path, it prints them."""
    import pyarrow.csv  # It starts threads.

    table = pyarrow.table(dict(columns))
    for position, column in enumerate(table.columns):
        if not pyarrow.types.is_primitive(column.type):
            cells = [f"'{cell}" if _is_formula(cell) else cell for cell in column.to_pylist()]
            table = table.set_column(position, table.column_names[position], [cells])
    body = io.BytesIO()
    pyarrow.csv.write_csv(table, body, pyarrow.csv.WriteOptions(include_header=False))
    with commands.new_text(path) if path else contextlib.nullcontext(sys.stdout) as file:
        write_rows(cast(TextIO, file), [columns])
        file.write(body.getvalue().decode())


def _is_formula(cell: object) -> bool:
    if not isinstance(cell, str) or not _FORMULA.match(cell):
        return False
    try:
        float(cell)
    except ValueError:
        return True
    return False
