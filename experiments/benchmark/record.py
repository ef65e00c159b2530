"""Measurements as JSON lines, with what they were made on, and as tables."""

import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
from absl import flags

from ccl_jax.runs.preparation import Run
from ccl_jax.runs.preparation.provenance import made_with
from ccl_jax.runs.storage.directory import plain
from ccl_jax.runs.summary import text_table
from experiments._support import commands, machine

Log = Callable[..., dict[str, Any]]

# Of all tables: a column's heading, the field that it shows, by what that is multiplied, and its format.
COLUMNS = (
    ("ms per step", "seconds_median", 1e3, ".1f"),
    ("min", "seconds_min", 1e3, ".1f"),
    ("max", "seconds_max", 1e3, ".1f"),
    ("CPU ms", "cpu_seconds_median", 1e3, ".1f"),
    ("/ QG", "ratio_to_qg", 1, ".2f"),
    ("/ torch", "ratio_to_torch", 1, ".2f"),
    ("GFLOP/s", "gflops", 1, ".1f"),
    ("of matmul", "matmul_share", 1, ".1%"),
    ("trace s", "seconds_trace", 1, ".1f"),
    ("compile s", "seconds_compile", 1, ".1f"),
    ("executable MB", "program_bytes", 1e-6, ".0f"),
    ("agents at once", "agents_at_once", 1, "d"),
    ("chip MB", "chip_bytes", 1e-6, ".1f"),
    ("temporary MB", "temporary_bytes", 1e-6, ".1f"),
    ("device peak MB", "device_peak_bytes", 1e-6, ".0f"),
    ("RSS peak MB", "rss_peak_bytes", 1e-6, ".0f"),
    ("M cycles", "cycles", 1e-6, ".2f"),
    ("collectives", "collective_count", 1, "d"),
    ("collective KB", "collective_bytes", 1e-3, ".0f"),
)


def make_log(values: flags.FlagValues) -> Log:
    """`log(kind, run, **fields)` appends one JSON line on a run's step to the file of --output.

    It returns the fields.
    """
    path = writable(values.output)
    about = {
        "platform": jax.default_backend(),
        **machine.describe(),
        "repeats": values.repeats,
        "steps": values.steps,
        "xla_flags": os.environ.get("XLA_FLAGS", ""),
        # Results are shared: without the path of this checkout.
        "made_with": made_with() | {"command": ["python -m experiments.benchmark", *sys.argv[1:]]},
    }
    settings = ("model", "norm", "dtype", "topology", "agents", "batch_size")

    def log(kind: str, run: Run, **fields: Any) -> dict[str, Any]:
        what = {name: getattr(run.config, name) for name in settings}
        where = {"devices": run.plan.devices, "spmd": run.plan.form}
        append(path, {"kind": kind} | what | where | fields | about)
        return fields

    return log


def writable(name: str) -> Path:
    """The file of this name, which is made if need be; ValueError if it cannot be written."""
    path = commands.output(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def append(path: Path, fields: Mapping[str, Any]) -> None:
    """Writes one JSON line."""
    with path.open("a") as file:
        file.write(json.dumps(plain(fields)) + "\n")


def table(
    first: str,
    rows: Mapping[str, Mapping[str, Any]],
    columns: Sequence[tuple[str, str, float, str]] = COLUMNS,
) -> str:
    """A table with a row for each measurement, by name, and the columns of which it has something."""
    cell = lambda value, scale, form: "" if value is None else format(scale * value, form)
    shown = {first: list(rows)}
    for head, field, scale, form in columns:
        cells = [cell(row.get(field), scale, form) for row in rows.values()]
        shown |= {head: cells} if any(cells) else {}
    return text_table(list(shown), list(zip(*shown.values(), strict=True)))
