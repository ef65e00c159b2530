"""Formats the tables of a study for Markdown, LaTeX, CSV and the terminal."""

import io
import itertools
import math
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path

from ccl_jax.runs.summary import text_table
from experiments._support import csv_files
from experiments.study import grid
from experiments.study.grid import Grid
from experiments.study.outcome import Outcome, Table, heading, scale

# So many entries and their row's label fit the width of a page, and of a terminal.
_COLUMNS_PER_BLOCK = 4

# Pairs of a character and the name of its macro in math mode.
_SYMBOLS = """
α alpha  β beta  γ gamma  δ delta  ε varepsilon  ζ zeta  η eta  θ theta  ι iota  κ kappa  λ lambda
μ mu  ν nu  ξ xi  π pi  ρ rho  σ sigma  τ tau  υ upsilon  φ phi  χ chi  ψ psi  ω omega
Γ Gamma  Δ Delta  Θ Theta  Λ Lambda  Ξ Xi  Π Pi  Σ Sigma  Φ Phi  Ψ Psi  Ω Omega
± pm  × times  ≤ leq  ≥ geq  ≈ approx  ∞ infty  → to
"""
_LATEX = str.maketrans(
    {character: f"\\{character}" for character in "_%&#${}"}
    # After \\, LaTeX would read a bracket or an asterisk as an option of the line break.
    | {character: f"{{{character}}}" for character in "[]*"}
    | {character: f"${character}$" for character in "<>|"}
    | {character: f"$\\{name}$" for character, name in re.findall(r"(\S) (\w+)", _SYMBOLS)}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"−": "$-$", "–": "--"}
)


def write(outcome: Outcome, folder: Path) -> None:
    """Writes table.md, table.tex and table.csv, which contain a table for each metric."""
    title = outcome.study.title
    grids = [grid.of(outcome, metric) for metric in outcome.study.metrics]
    pages = [markdown(each.table(), escape_markdown(each.caption)) for each in grids]
    contents = {
        "table.md": "\n\n".join([f"# {escape_markdown(title)}", *pages]) + "\n",
        "table.tex": "\n".join(latex(each, title) for each in grids),
        "table.csv": csv(grids),
    }
    for name, text in contents.items():
        (folder / name).write_text(text, encoding="utf-8")


def escape_markdown(text: str) -> str:
    """Escapes the characters that would start a tag, a column or a formula."""
    return re.sub(r"([\\<|$])", r"\\\1", " ".join(text.split()))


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
    for block in _blocks(table):
        first, *others = ([row[0], *row[1:][block]] for row in (header, *rows))
        blocks.append(text_table(first, others))
    return "\n\n".join([*blocks, textwrap.fill(table.caption, width=100)])


def csv(tables: Sequence[Grid]) -> str:
    """Returns a row per metric and method, with four numeric columns per grid point."""
    header = ["method", "metric"]
    for cell in tables[0].columns:
        prefix = f"{', '.join(cell)}: " if cell else ""
        header += [prefix + name for name in ("mean", "std", "runs", "diverged")]
    rows = [header]
    for table in tables:
        for method, entries in table.rows.items():
            row = [method, heading(table.metric)]
            for (runs, mean, std), diverged in entries:
                row += [
                    "" if math.isnan(x) else f"{scale(table.metric) * x:.6g}" for x in (mean, std)
                ]
                row += [str(runs), str(diverged)]
            rows.append(row)
    file = io.StringIO()
    csv_files.write_rows(file, rows)
    return file.getvalue()


def escape_latex(text: str) -> str:
    """Escapes LaTeX's special characters, and replaces Greek letters and common symbols."""
    return " ".join(text.split()).translate(_LATEX)


def latex(table: Grid, title: str) -> str:
    """Returns a `table` environment that needs no package."""
    caption = escape_latex(f"{title.rstrip('.')}. {table.caption}")
    blocks = "\n\\par\\medskip\n".join(_tabular(table, block) for block in _blocks(table))
    return (
        "\\begin{table}\n\\centering\\footnotesize\\setlength{\\tabcolsep}{4pt}\n"
        f"\\caption{{{caption}}}\n\\smallskip\n{blocks}\n\\end{{table}}\n"
    )


def _tabular(table: Grid, block: slice) -> str:
    """The header has a line per axis. Adjacent columns share the labels that they have in common."""
    columns = [cell or (heading(table.metric),) for cell in table.columns[block]]
    axes = len(columns[0])
    header = []
    for axis in range(axes):
        line = ["Method" if axis == axes - 1 else ""]
        for labels, group in itertools.groupby(cell[: axis + 1] for cell in columns):
            line.append(f"\\multicolumn{{{len(list(group))}}}{{c}}{{{escape_latex(labels[-1])}}}")
        header.append(" & ".join(line) + r" \\")
    body = [
        " & ".join(map(escape_latex, [method, *map(table.text, entries[block])])) + r" \\"
        for method, entries in table.rows.items()
    ]
    begin = f"\\begin{{tabular}}{{l{'c' * len(columns)}}}"
    return "\n".join([begin, r"\hline", *header, r"\hline", *body, r"\hline", r"\end{tabular}"])


def _blocks(table: Grid) -> list[slice]:
    """Divides the columns of a wide table into blocks that are printed one below the other."""
    count = len(table.columns)
    width = math.ceil(count / math.ceil(count / _COLUMNS_PER_BLOCK))
    return [slice(start, start + width) for start in range(0, count, width)]
