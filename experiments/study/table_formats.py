"""Formats the tables of a study for Markdown, LaTeX, CSV and the terminal."""

import io
import math
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path

from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.summary import text_table
from experiments._support import csv_files
from experiments.study import grid, latex, symbols
from experiments.study._quantities import Quantity
from experiments.study.grid import Grid
from experiments.study.outcome import Outcome, Table
from experiments.study.plan import Cell

# So many entries and their row's label fit the width of a terminal.
_COLUMNS_PER_BLOCK = 4


def write(outcome: Outcome, folder: Path) -> None:
    """Writes table.md, table.tex and table.csv: means, paired differences and learning rates."""
    contents = {
        "table.md": _markdown_page(outcome),
        "table.tex": latex.tables(outcome),
        "table.csv": csv(outcome),
    }
    for name, text in contents.items():
        (folder / name).write_text(text, encoding="utf-8")


def _markdown_page(outcome: Outcome) -> str:
    tables = []
    for metric in outcome.metrics:
        means = grid.of(outcome, metric)
        tables.append((means.table(), means.caption))
        tables.append(
            (grid.differences(outcome, metric), grid.differences_caption(outcome, metric))
        )
    if outcome.study.tune is not None:
        tables.append((grid.learning_rates(outcome), grid.learning_rates_caption(outcome)))
    parts = [markdown(table, escape_markdown(caption)) for table, caption in tables]
    return "\n\n".join([f"# {escape_markdown(outcome.study.title)}", *filter(None, parts)]) + "\n"


def escape_markdown(text: str) -> str:
    """Escapes the characters that would start a tag or a column, and dollars outside of formulas."""
    macros = str.maketrans({"<": r"\lt ", "|": r"\vert "})
    return symbols.replace_formulas(
        " ".join(text.split()),
        lambda formula: formula.replace(r"\|", r"{\Vert}").translate(macros),
        lambda other: re.sub(r"([\\<|$])", r"\\\1", other),
    )


def markdown(table: Table, note: str = "") -> str:
    """Returns a table with a note below it, or "" if the table has no rows."""
    header, rows = table
    if not rows:
        return ""
    first, *others = (f"| {' | '.join(map(escape_markdown, row))} |" for row in (header, *rows))
    text = "\n".join([first, "|" + "---|" * len(header), *others])
    return f"{text}\n\n{note}" if note else text


def terminal(table: Grid) -> str:
    """Returns a table as aligned text, followed by its caption."""
    header, rows = table.table()
    blocks = []
    for block in grid.blocks(len(table.columns), _COLUMNS_PER_BLOCK):
        first, *others = ([row[0], *row[1:][block]] for row in (header, *rows))
        blocks.append(text_table(first, others))
    return "\n\n".join([*blocks, textwrap.fill(table.caption, width=100)])


def csv(outcome: Outcome) -> str:
    """Returns a row per metric and method, with columns for each grid point and for their mean."""
    rows = [
        _csv_row(outcome, method, metric)
        for metric in outcome.metrics
        for method in grid.of(outcome, metric).rows
    ]
    file = io.StringIO()
    csv_files.write_rows(file, [list(rows[0]), *(list(row.values()) for row in rows)])
    return file.getvalue()


def _csv_row(outcome: Outcome, method: str, metric: str) -> dict[str, str]:
    quantity = outcome.study.quantity(metric)
    row = {"method": method, "metric": quantity.heading}

    def add(labels: Sequence[str], columns: dict[str, str]) -> None:
        prefix = f"{', '.join(labels)}: " if labels else ""
        row.update({prefix + name: text for name, text in columns.items()})

    for cell in outcome.cells:
        runs, mean, std = outcome.spread(cell, method, metric)
        add(cell, {"mean": _number(mean, quantity), "std": _number(std, quantity)})
        add(cell, {"runs": str(runs), "diverged": str(outcome.diverged(cell, method))})
    row["treatment of diverged runs"] = quantity.treatment
    row["baseline"] = outcome.study.reference_of(method) or ""
    for cell in outcome.cells:
        add(cell, {"learning rate": grid.learning_rate(outcome, cell, method)})
        add(cell, _csv_difference(outcome, [cell], method, metric))
    if len(outcome.cells) > 1:
        cells = outcome.cells_of(method)
        add(["overall"], _csv_difference(outcome, cells, method, metric))
        included = outcome.effect(cells, method, metric).included
        add(["overall"], {"grid points": str(len(included) or "")})
    return row


def _csv_difference(
    outcome: Outcome, cells: Sequence[Cell], method: str, metric: str
) -> dict[str, str]:
    difference = outcome.effect(cells, method, metric).difference
    quantity = outcome.study.quantity(metric)
    columns = {
        "difference": _number(difference.mean, quantity),
        "95% interval low": _number(difference.low, quantity),
        "95% interval high": _number(difference.high, quantity),
        "paired seeds": str(difference.n),
        "verdict": quantity.verdict(difference),
        statistics.SEEDS_NEEDED: str(difference.seeds_needed or "") if quantity.is_share else "",
    }
    is_compared = difference.n and outcome.study.reference_of(method)
    return columns if is_compared else dict.fromkeys(columns, "")


def _number(value: float, quantity: Quantity) -> str:
    return "" if math.isnan(value) else f"{quantity.scale * value:.6g}"
