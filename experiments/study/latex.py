"""The tables of a study as LaTeX that needs no package and fits the page of a standard article."""

import itertools
import re
from collections.abc import Sequence

from ccl_jax.runs.reporting import statistics
from experiments.study import grid, ranking, symbols
from experiments.study.outcome import DIVERGED, Outcome, Table, as_table, capital
from experiments.study.plan import Cell

# The capacity of a page of the class `article` in \footnotesize, with room for a caption.
_CHARACTERS_PER_LINE = 78
_LINES_PER_PAGE = 44
_GRID_POINT_CHARACTERS, _LABEL_CHARACTERS = 22, 44

# Pairs of a character and the name of its macro in math mode.
_SYMBOLS = """
Γ Gamma  Δ Delta  Θ Theta  Λ Lambda  Ξ Xi  Π Pi  Σ Sigma  Φ Phi  Ψ Psi  Ω Omega
± pm  × times  ≤ leq  ≥ geq  ≈ approx  ∞ infty  → to
"""
_MACROS = symbols.GREEK | dict(re.findall(r"(\S) (\w+)", _SYMBOLS))
_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "_%&#${}"}
    # After \\, LaTeX would read a bracket or an asterisk as an option of the line break.
    | {character: f"{{{character}}}" for character in "[]*"}
    | {character: f"${character}$" for character in "<>|"}
    | {character: f"$\\{name}$" for character, name in _MACROS.items()}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"−": "$-$", "–": "--", "`": r"\textasciigrave{}"}
)
_TWO_LINE_HEADINGS = {
    "difference [95% interval]": ("Difference", "[95% interval]"),
    statistics.SEEDS_NEEDED: ("Seeds", "needed"),
    statistics.FROM_SEEDS: ("Seeds", "alone"),
    DIVERGED: ("", "Div."),
}


def escape(text: str) -> str:
    """Escapes LaTeX's special characters, and typesets Greek letters and common symbols."""
    line = " ".join(re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", text).split())
    return symbols.typeset(line, _escape_text)


def _escape_text(text: str) -> str:
    # LaTeX joins two hyphens to a dash.
    parts = re.split(r"(?<=-)(?=-)", text)
    return "{}".join(part.translate(_ESCAPES) for part in parts)


def tables(outcome: Outcome) -> str:
    """Returns any ranking, the means and paired differences of each metric, and the tuned rates."""
    study = outcome.study
    parts = []

    def add(name: str, caption: str, tabulars: Sequence[str]) -> None:
        label = re.sub(r"[^A-Za-z0-9.]+", "-", f"{study.name}-{study.label}-{name}")
        parts.extend(_floats(tabulars, f"{study.title.rstrip('.')}. {caption}", f"tab:{label}"))

    if study.ranking:
        notes = grid.diverged_note(outcome, outcome.deciding.key), grid.edge_note(outcome)
        caption = " ".join(filter(None, [ranking.CAPTION, outcome.deciding.direction, *notes]))
        add("ranking", caption, _ranking_tabulars(outcome))
    for metric in outcome.metrics:
        means = grid.of(outcome, metric)
        add(metric, means.caption, _grid_tabulars(means.table(), means.columns))
        header, rows = differences = grid.differences(outcome, metric)
        caption = grid.differences_caption(outcome, metric)
        if DIVERGED in header:
            caption += " Div.: their number for the method and for its baseline."
        if statistics.FROM_SEEDS in header:
            caption += " Seeds alone: the margin if the test set is treated as fixed."
        if statistics.SEEDS_NEEDED in header:
            caption += f" Seeds needed: the approximate number of {statistics.SEEDS_NEEDED}."
        if rows:
            add(f"{metric}-differences", caption, _difference_tabulars(differences))
    if study.tune is not None:
        rates = _grid_tabulars(grid.learning_rates(outcome), outcome.cells)
        add("learning-rates", grid.learning_rates_caption(outcome), rates)
    return "\n".join(parts)


def _floats(tabulars: Sequence[str], caption: str, label: str) -> list[str]:
    """Stacks tabulars in floats, of which each fits a page and spans all its columns."""
    pages: list[list[str]] = []
    for tabular in tabulars:
        if not pages or "\n".join([*pages[-1], tabular]).count("\n") > _LINES_PER_PAGE:
            pages.append([])
        pages[-1].append(tabular)
    floats = []
    for number, page in enumerate(pages, 1):
        part = f" Part {number} of {len(pages)}." if len(pages) > 1 else ""
        suffix = f"-{number}" if number > 1 else ""
        lines = [
            r"\begin{table*}",
            r"\centering\footnotesize\setlength{\tabcolsep}{4pt}",
            rf"\caption{{{escape(caption + part)}}}",
            rf"\label{{{label}{suffix}}}",
            r"\smallskip",
            "\n\\par\\medskip\n".join(page),
            r"\end{table*}",
        ]
        floats.append("\n".join(lines) + "\n")
    return floats


def _ranking_tabulars(outcome: Outcome) -> list[str]:
    """Formats the deciding metric and the costs of the ranked methods at each grid point."""
    quantity = outcome.deciding
    tabulars = []
    for cell in outcome.cells:
        rows = []
        for method in ranking.ranked(outcome, cell):
            value = quantity.show_spread(outcome.spread(cell, method, quantity.key))
            if diverged := outcome.diverged(cell, method):
                value += f" ({diverged} diverged)"
            row = {"method": method, quantity.short_heading: value}
            rows.append(row | ranking.cost_columns(outcome, cell, method))
        header, entries = as_table(rows)
        title = rf"\multicolumn{{{len(header)}}}{{c}}{{{escape(', '.join(cell))}}} \\"
        # Headings are wrapped, because they are much wider than the numbers below them.
        headings = [symbols.wrap(capital(heading), 12) for heading in header]
        top = [title] if cell else []
        top += map(_line, itertools.zip_longest(*headings, fillvalue=""))
        body = list(map(_labelled_line, entries))
        for page in grid.blocks(len(body), _LINES_PER_PAGE - 8):
            tabulars.append(_tabular(len(header) - 1, top, body[page]))
    return tabulars


def _grid_tabulars(table: Table, cells: Sequence[Cell]) -> list[str]:
    """Formats a row per method and a column per grid point, in blocks that fit the line width."""
    header, rows = table
    columns = [cell or (header[1],) for cell in cells]
    label_width = min(max(len(row[0]) for row in rows), _LABEL_CHARACTERS)
    widths = [
        2 + max(map(len, [*labels, *(row[index] for row in rows)]))
        for index, labels in enumerate(columns, 1)
    ]
    for size in range(len(columns), 0, -1):
        blocks = grid.blocks(len(columns), size)
        if all(label_width + sum(widths[block]) <= _CHARACTERS_PER_LINE for block in blocks):
            break
    tabulars = []
    for block in blocks:
        body = [_labelled_line([row[0], *row[1:][block]]) for row in rows]
        for page in grid.blocks(len(body), _LINES_PER_PAGE):
            tabulars.append(_tabular(len(columns[block]), _grid_header(columns[block]), body[page]))
    return tabulars


def _grid_header(columns: Sequence[Cell]) -> list[str]:
    """Returns a line per axis. Adjacent columns share the labels that they have in common."""
    axes = len(columns[0])
    header = []
    for axis in range(axes):
        line = ["Method" if axis == axes - 1 else ""]
        for labels, group in itertools.groupby(cell[: axis + 1] for cell in columns):
            line.append(rf"\multicolumn{{{len(list(group))}}}{{c}}{{{escape(labels[-1])}}}")
        header.append(" & ".join(line) + r" \\")
    return header


def _difference_tabulars(table: Table) -> list[str]:
    """Formats the differences. The first two columns, method and baseline, become subheadings."""
    header, rows = table
    headings = [_TWO_LINE_HEADINGS.get(name, ("", capital(name))) for name in header[2:]]
    top = [_line(line) for line in zip(*headings, strict=True)]
    pages: list[list[str]] = [[]]
    for (method, baseline), group in itertools.groupby(rows, key=lambda row: row[:2]):
        titles = symbols.wrap(f"{method} minus {baseline}", _CHARACTERS_PER_LINE - 8)
        texts = [rf"\emph{{{escape(title)}}}" for title in titles]
        texts[0] = rf"\rule{{0pt}}{{3ex}}{texts[0]}"
        subheading = [rf"\multicolumn{{{len(headings)}}}{{@{{}}l}}{{{text}}} \\" for text in texts]
        lines = []
        for _, _, first, *others in group:
            wrapped = (
                symbols.wrap(first, _GRID_POINT_CHARACTERS) if "grid point" in header else [first]
            )
            lines.append(_line([wrapped[0], *(entry.removeprefix("about ") for entry in others)]))
            lines += [rf"\quad {_line([rest])}" for rest in wrapped[1:]]
        for block in grid.blocks(len(lines), _LINES_PER_PAGE // 2):
            # The space above subheadings takes up to a fifth of the page.
            if len(pages[-1]) + len(lines[block]) > 0.8 * _LINES_PER_PAGE:
                pages.append([])
            pages[-1] += [*subheading, *lines[block]]
    return [_tabular(len(headings) - 1, top, body) for body in pages]


def _line(entries: Sequence[str]) -> str:
    return " & ".join(map(escape, entries)) + r" \\"


def _labelled_line(entries: Sequence[str]) -> str:
    """Like `_line`, but continues a long first entry on further lines."""
    first, *rest = symbols.wrap(entries[0], _LABEL_CHARACTERS) or [""]
    return "\n".join([_line([first, *entries[1:]]), *(rf"\quad {_line([x])}" for x in rest)])


def _tabular(value_columns: int, header: Sequence[str], body: Sequence[str]) -> str:
    begin = rf"\begin{{tabular}}{{@{{}}l{'c' * value_columns}@{{}}}}"
    return "\n".join([begin, r"\hline", *header, r"\hline", *body, r"\hline", r"\end{tabular}"])
