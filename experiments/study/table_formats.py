"""Formats the tables of a study for Markdown, LaTeX, CSV and the terminal."""

import io
import math
import re
import textwrap
from collections.abc import Callable, Sequence
from pathlib import Path

from ccl_jax._core import csv_rows
from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.summary import text_table
from experiments.study import grid, latex, symbols
from experiments.study._quantities import Quantity
from experiments.study.grid import Grid
from experiments.study.outcome import Outcome, Table
from experiments.study.plan import Cell

# So many entries and their row's label fit the width of a terminal.
_COLUMNS_PER_BLOCK = 4

# Characters that are markup only in some places stay readable elsewhere, as in lambda_m and [0.1, 0.3].
_MARKUP = re.compile(
    r"""
    [\\<|$*`~]
    | (?<![^\W_])_ | _(?![^\W_])  # Emphasis cannot start or end inside a word.
    | \](?=[(\[:])                # A link, or the definition of one.
    | &(?=\#?\w+;)                # An entity.
    | (?<!\S)\#                   # A heading, or its closing sequence.
    | ^> | ^[-+=](?=[-=\s]|$)     # A quotation, a list, a rule or an underline.
    """,
    re.VERBOSE,
)
_LIST_NUMBER = re.compile(r"^(\d+)([.)])(?= |$)")
_IN_FORMULAS = str.maketrans({"<": r"\lt ", "|": r"\vert ", "*": r"\ast ", "~": r"\ "})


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
    parts = [markdown(table, caption) for table, caption in tables]
    return "\n\n".join([f"# {escape_markdown(outcome.study.title)}", *filter(None, parts)]) + "\n"


def escape_markdown(text: str) -> str:
    """Returns Markdown that shows a text literally and in one line, except for its formulas."""
    escaped = symbols.replace_formulas(
        " ".join(text.split()), _markdown_formula, lambda other: _MARKUP.sub(r"\\\g<0>", other)
    )
    return _LIST_NUMBER.sub(r"\1\\\2", escaped)


def _markdown_formula(formula: str) -> str:
    """Rewrites a formula so that it has no markup. Spaces do not change how it is typeset."""
    formula = formula.replace(r"\|", r"{\Vert}").translate(_IN_FORMULAS).replace("](", "] (")
    return re.sub(r"(?<![^\W_])(?<!\\)_", " _ ", formula)


def markdown(table: Table, note: str = "", escape: Callable[[str], str] = escape_markdown) -> str:
    """Returns a table with a note below it, or "" if the table has no rows."""
    header, rows = table
    if not rows:
        return ""
    first, *others = (f"| {' | '.join(map(escape, row))} |" for row in (header, *rows))
    text = "\n".join([first, "|" + "---|" * len(header), *others])
    return f"{text}\n\n{escape(note)}" if note else text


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
    csv_rows.write(file, [list(rows[0]), *(list(row.values()) for row in rows)])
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
        add(cell, {"learning rate": grid.learning_rate(outcome, cell, method, is_marked=False)})
        is_at_edge = grid.is_at_edge(outcome, cell, method)
        add(cell, {"rate at the edge of its grid": "yes" if is_at_edge else ""})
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
        "interval basis": difference.basis,
        statistics.FROM_SEEDS: _number(difference.seed_margin, quantity)
        if difference.n > 1
        else "",
        "paired seeds": str(difference.n),
        "verdict": quantity.verdict(difference),
        statistics.SEEDS_NEEDED: str(difference.seeds_needed or "") if quantity.is_share else "",
    }
    is_compared = difference.n and outcome.study.reference_of(method)
    return columns if is_compared else dict.fromkeys(columns, "")


def _number(value: float, quantity: Quantity) -> str:
    return "" if math.isnan(value) else f"{quantity.scale * value:.6g}"
