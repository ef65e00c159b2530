"""The figures of a study that ranks its methods."""

import itertools
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from ccl_jax import plots
from ccl_jax.runs.reporting import statistics
from experiments.study import figures, ranking
from experiments.study.figures import (
    _BASELINE_COLOR,
    MOST_CELLS,
    Drawing,
    _color,
    _name_rows,
    _title,
)
from experiments.study.outcome import AXES, Outcome, heading
from experiments.study.plan import Cell

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# The number of methods that the figure of costs names in its legend.
_MOST_NAMED = 12


def of_page(outcome: Outcome) -> list[Drawing]:
    """Returns the ranking, the costs, and the usual figures that stay readable with many methods."""
    has_curves = any(len(record["rows"].get("step", ())) > 1 for record in outcome.records)
    omitted = {"differences"} if has_curves else {"differences", "curves"}
    usual = [drawing for drawing in figures.of_page(outcome) if drawing.name not in omitted]
    return [_ranked(outcome), _costs(outcome), *usual]


def _ranked(outcome: Outcome) -> Drawing:
    """The first metric of every method, with a panel for each cell and the same order in all."""
    cells = [*dict.fromkeys(cell for cell, _ in outcome.pairs)][:MOST_CELLS]
    methods = [*dict.fromkeys(m for cell in cells for m in ranking.ranked(outcome, cell))]
    columns = min(3, len(cells))

    def draw(cell: Cell, axes: "Axes") -> None:
        for row, method in enumerate(methods):
            color = plots.COLORS[0] if len(methods) > len(plots.COLORS) else _color(outcome, method)
            if outcome.runs(cell, method):
                _, mean, std = ranking.score(outcome, cell, method)
                axes.barh(row, 100 * mean, xerr=np.nan_to_num(100 * std), color=color, height=0.7)
                axes.text(1, row, f"{100 * mean:.1f}", va="center", color="white", fontsize=8)
            else:
                reason = "not run" if outcome.study.applies(method, cell) else "not supported"
                axes.text(1, row, reason, va="center", fontsize=8)
        _name_rows(axes, methods)
        axes.tick_params(labelleft=cells.index(cell) % columns == 0)
        axes.grid(False, axis="y")
        axes.set_axisbelow(True)
        axes.set_xlabel(heading(outcome.metric))

    panels = [(", ".join(cell), partial(draw, cell)) for cell in cells]
    caption = "Bars show the mean over seeds, and lines the standard deviation."
    title = f"{_title(outcome.metric)} by method"
    return Drawing("ranking", title, caption, panels, 1 + 0.2 * len(methods), columns, shared="x")


def _costs(outcome: Outcome) -> Drawing:
    """The final value of the first metric against the rounds and megabytes of a whole run."""
    from matplotlib import ticker

    def draw(cell: Cell, axis: str, axes: "Axes") -> None:
        for rank, method in enumerate(ranking.ranked(outcome, cell)):
            cost = statistics.spread(ranking.final_costs(outcome, cell, method, axis)).mean
            if not cost > 0:  # A logarithmic axis cannot show a method that sends nothing.
                continue
            accuracy = 100 * ranking.score(outcome, cell, method).mean
            is_named = rank < _MOST_NAMED
            color = plots.COLORS[rank % len(plots.COLORS)] if is_named else _BASELINE_COLOR
            label = plots.text(method) if is_named else None
            # Squares distinguish the named methods for which the colors repeat.
            marker = "s" if is_named and rank >= len(plots.COLORS) else "o"
            axes.plot(cost, accuracy, marker, color=color, label=label, zorder=2 + is_named)
        axes.set_xscale("log")
        # The default labels of a logarithmic axis overlap if it spans about one decade.
        low, high = axes.get_xlim()
        axes.xaxis.set_major_locator(
            ticker.LogLocator(subs=(1, 2, 5) if high < 100 * low else (1,))
        )
        axes.xaxis.set_major_formatter("{x:,.10g}")
        axes.xaxis.set_minor_formatter(ticker.NullFormatter())
        axes.set_xlabel(AXES[axis])
        axes.set_ylabel(heading(outcome.metric))
        if axis == "megabytes" and axes.get_legend_handles_labels()[0]:
            axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), fontsize=8)

    cells = [*dict.fromkeys(cell for cell, _ in outcome.pairs)][:MOST_CELLS]
    panels = [
        (", ".join(cell), partial(draw, cell, axis))
        for cell, axis in itertools.product(cells, ("rounds", "megabytes"))
    ]
    title = f"{_title(outcome.metric)} against communication rounds and traffic"
    caption = "Each point is the mean of a method's runs."
    if len(outcome.study.methods) > _MOST_NAMED:
        caption += f" The best {_MOST_NAMED} methods are named."
    return Drawing("costs", title, caption, panels, 3.0, shared="y")
