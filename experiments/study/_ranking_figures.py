"""The figures of a study that ranks its methods."""

import itertools
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from ccl_jax import plots
from ccl_jax.runs.reporting import statistics
from experiments.study import figures, ranking
from experiments.study.figure_files import BASELINE_COLOR, Drawing
from experiments.study.figures import (
    MOST_CELLS,
    _cell_title,
    _color,
    _name_axis,
    _name_rows,
    _remark,
    _rows_height,
    _style,
    _title,
    _with_counts,
)
from experiments.study.outcome import AXES, Outcome
from experiments.study.plan import Cell

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# The number of methods that the figure of costs names in its legend.
_MOST_NAMED = 12


def of_page(outcome: Outcome) -> list[Drawing]:
    """Returns the ranking, the costs, and the usual figures that stay readable with many methods."""
    omitted = {"differences"} if figures.has_curves(outcome) else {"differences", "curves"}
    usual = [drawing for drawing in figures.of_page(outcome) if drawing.name not in omitted]
    ranked = figures.attempt(_ranked, outcome, "ranking")
    return [*ranked, *figures.attempt(_costs, outcome, "costs"), *usual]


def _ranked(outcome: Outcome) -> Drawing:
    """The first metric of every method, with a panel for each cell and the same order in all."""
    cells = outcome.cells[:MOST_CELLS]
    methods = [*dict.fromkeys(m for cell in cells for m in ranking.ranked(outcome, cell))]
    columns = min(3, len(cells))
    quantity = outcome.deciding

    def draw(cell: Cell, axes: "Axes") -> None:
        for row, method in enumerate(methods):
            color = plots.COLORS[0] if len(methods) > len(plots.COLORS) else _color(outcome, method)
            if outcome.runs(cell, method):
                _, mean, std = outcome.spread(cell, method, outcome.metric)
                length, error = quantity.scale * mean, np.nan_to_num(quantity.scale * std)
                axes.barh(row, length, xerr=error, color=color, height=0.7)
                has_percent = quantity.is_share and np.isfinite(mean)
                value = f"{length:.1f}" if has_percent else quantity.show(mean)
                diverged = outcome.diverged(cell, method)
                _remark(axes, row, value + (f" ({diverged} div.)" if diverged else ""))
            else:
                reason = "not run" if outcome.study.applies(method, cell) else "not supported"
                if quantity.is_image_accuracy:
                    axes.text(1, row, reason, va="center", fontsize="small")
                else:
                    _remark(axes, row, reason)
        _name_rows(axes, methods)
        axes.tick_params(labelleft=cells.index(cell) % columns == 0)
        axes.grid(False, axis="y")
        axes.set_axisbelow(True)
        _name_axis(axes, "x", outcome, outcome.metric, 30)

    panels = [(_cell_title(outcome, cell, outcome.metric), partial(draw, cell)) for cell in cells]
    caption = "Bars show the mean over seeds, and lines the standard deviation."
    title = f"{_title(quantity)} by method"
    height = 1 + _rows_height(methods, gap=0.03)
    return Drawing("ranking", title, caption, panels, height, columns, shared="x")


def _costs(outcome: Outcome) -> Drawing:
    """The final value of the first metric against the rounds and megabytes of a whole run."""
    from matplotlib import ticker

    cells = outcome.cells[:MOST_CELLS]
    named = list(outcome.study.methods)
    if len(named) > _MOST_NAMED:
        by_rank = itertools.zip_longest(*(ranking.ranked(outcome, cell) for cell in cells))
        named = [*dict.fromkeys(filter(None, itertools.chain(*by_rank)))][:_MOST_NAMED]
    styles = {method: _style(index, line=False) for index, method in enumerate(named)}
    unnamed = {"marker": ".", "color": BASELINE_COLOR, "zorder": 1}

    def draw(cell: Cell, axis: str, axes: "Axes") -> None:
        for method in ranking.ranked(outcome, cell):
            cost = statistics.spread(ranking.final_costs(outcome, cell, method, axis)).mean
            value = outcome.deciding.scale * outcome.spread(cell, method, outcome.metric).mean
            style = styles.get(method, unnamed)
            if cost > 0:
                axes.plot(cost, value, **style)
            elif cost == 0:
                figures.draw_level(axes, value, style | {"linestyle": ":"})
        axes.set_xscale("log")
        # The default labels of a logarithmic axis overlap if it spans about one decade.
        low, high = axes.get_xlim()
        linear = ticker.MaxNLocator(4, steps=[1, 2, 5, 10])
        logarithmic = ticker.LogLocator(subs=(1, 3) if high < 100 * low else (1,))
        axes.xaxis.set_major_locator(linear if high < 10 * low else logarithmic)
        axes.xaxis.set_major_formatter("{x:,.10g}")
        axes.xaxis.set_minor_formatter(ticker.NullFormatter())
        axes.set_xlabel(AXES[axis])
        _name_axis(axes, "y", outcome, outcome.metric, 30)

    treatment = f"{outcome.deciding.treatment}, not in costs"
    panels = [
        (_with_counts(", ".join(cell), outcome, [cell], treatment), partial(draw, cell, axis))
        for cell, axis in itertools.product(cells, ("rounds", "megabytes"))
    ]
    title = f"{_title(outcome.deciding)} against communication rounds and traffic"
    caption = "Each point is the mean of a method's runs. A method needs a complete run to appear."
    if any(figures.sends_nothing(outcome, *pair) for pair in outcome.pairs):
        caption += f" {figures.SENDS_NOTHING}"
    if len(outcome.study.methods) > _MOST_NAMED:
        caption += f" The best {_MOST_NAMED} methods are named."
    return Drawing("costs", title, caption, panels, 3.0, legend=list(styles.items()), shared="y")
