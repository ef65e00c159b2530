"""Writes long columns as a CSV file."""

import contextlib
import io
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TextIO, cast

from ccl_jax._core import csv_rows
from experiments._support import commands


def write_columns(path: Path | None, columns: Mapping[str, Any]) -> None:
    """Like `csv_rows.write`, but quick for NumPy or Arrow columns. Without a path, it prints them."""
    import pyarrow.csv  # It starts threads.

    table = pyarrow.table(dict(columns))
    for position, column in enumerate(table.columns):
        if not pyarrow.types.is_primitive(column.type):
            cells = list(map(csv_rows.escaped, column.to_pylist()))
            table = table.set_column(position, table.column_names[position], [cells])
    body = io.BytesIO()
    pyarrow.csv.write_csv(table, body, pyarrow.csv.WriteOptions(include_header=False))
    with commands.new_text(path) if path else contextlib.nullcontext(sys.stdout) as file:
        csv_rows.write(cast(TextIO, file), [columns])
        file.write(body.getvalue().decode())
