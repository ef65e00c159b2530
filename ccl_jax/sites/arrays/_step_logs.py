"""Files with one JSON line per step, which a resumed site cuts back to its checkpoint."""

import contextlib
import json
from pathlib import Path
from typing import Any

from ccl_jax.runs.storage import permissions


def drop_rows_after(path: Path, step: int) -> dict[str, Any] | None:
    """Removes the rows of later steps, and a row that a crash has cut off. Returns the last row left."""
    size, last = 0, None
    path.touch(permissions.FILE_MODE)
    with path.open("a+b") as file:
        file.seek(0)
        with contextlib.suppress(ValueError):
            for line in file:
                if not line.endswith(b"\n") or (row := json.loads(line))["step"] > step:
                    break
                size, last = size + len(line), row
        file.truncate(size)
    return last


def finite_values(path: Path, name: str) -> list[float]:
    """Returns a column, without the rows that have no value in it."""
    with path.open("a+b") as file:
        file.seek(0)
        return [value for line in file if (value := json.loads(line).get(name)) is not None]


def write_row(path: Path, row: dict[str, Any]) -> None:
    """Appends a row. If its step is repeated, it replaces the rows from that step on."""
    drop_rows_after(path, row["step"] - 1)
    with path.open("a") as file:
        file.write(json.dumps(row) + "\n")
