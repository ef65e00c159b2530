"""The figures of a report. Call these functions within `plots.plain_text`."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from ccl_jax import plots
from ccl_jax.tasks.tabular.preprocessing import Effect, Preprocessing
from ccl_jax.tasks.tabular.report import effects
from ccl_jax.tasks.tabular.report._curves import Curves

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MOST_SHAPES, MOST_EFFECTS = 16, 60

_MOST_CATEGORIES = 12
_GUIDE: dict[str, Any] = {"color": "0.6", "linewidth": 0.8, "linestyle": "--", "zorder": 0}


def term(effect: Effect, fitted: Preprocessing) -> str:
    """Returns the description of a coefficient."""
    change = f"{effect.level} against {effect.reference}" if effect.level else "per unit"
    text = f"{effect.column}: {change}" if effect.column else "intercept"
    return f"{text} ({effect.outcome})" if len(fitted.label.classes) > 2 else text


def curves(found: Sequence[Curves]) -> "Figure":
    """Draws the calibration, and beside it any ROC curves."""
    has_roc = bool(found[0].roc)
    figure = plots.new_figure(figsize=(9 if has_roc else 4.5, 4.2), layout="constrained")
    calibration = figure.add_subplot(1, 1 + has_roc, 1)
    for index, of_outcome in enumerate(found):
        _, predicted, observed = zip(*of_outcome.calibration, strict=True)
        plots.curve(calibration, predicted, observed, index, label=plots.text(of_outcome.outcome))
    limits = [*calibration.get_xlim(), *calibration.get_ylim()]
    unit = " risk" * has_roc
    _square(calibration, (0 if has_roc else min(limits), max(limits)))
    calibration.set(title="Calibration", xlabel=f"predicted{unit}", ylabel=f"observed{unit}")
    calibration.legend(fontsize=9, loc="upper left")
    if has_roc:
        roc = figure.add_subplot(1, 2, 2)
        for index, of_outcome in enumerate(found):
            roc.plot(*zip(*of_outcome.roc, strict=True), clip_on=False, **plots.look(index))
        _square(roc, (0, 1))
        roc.set(title="ROC curve", xlabel="1 \N{MINUS SIGN} specificity", ylabel="sensitivity")
    return figure


def _square(axes: "Axes", limits: tuple[float, float]) -> None:
    axes.plot(limits, limits, **_GUIDE)
    axes.set(xlim=limits, ylim=limits, aspect="equal")
    axes.grid()


def forest(fitted: Preprocessing, found: Sequence[Effect]) -> "Figure":
    """Draws the coefficients or their ratios, with any intervals."""
    found, ratio = [x for x in found if x.column][:MOST_EFFECTS], effects.ratio_name(fitted)
    figure = plots.new_figure(figsize=(9, 0.9 + 0.27 * len(found)), layout="constrained")
    axes, positions = figure.subplots(), range(len(found))
    numbers = np.array([(x.coefficient, x.low, x.high) for x in found], float).reshape(-1, 3).T
    values, lows, highs = np.exp(numbers.clip(-30, 30)) if ratio else numbers
    axes.hlines(positions, lows, highs, color=plots.COLORS[0])
    axes.plot(values, positions, "s", color=plots.COLORS[0], markersize=5)
    axes.axvline(1 if ratio else 0, **_GUIDE)
    if ratio:
        _logarithmic(axes, "x")
    axes.set_yticks(positions, [plots.text(term(x, fitted), 60) for x in found])
    axes.set_ylim(len(found) - 0.5, -0.5)
    interval = "" if fitted.is_public else " with 95% interval"
    axes.set_xlabel(plots.text(f"{ratio or 'change'} of {fitted.label.name}{interval}", 90))
    return figure


def shapes(fitted: Preprocessing, found: Sequence[effects.Shape]) -> "Figure":
    """Draws a panel for each of the first columns."""
    found, ratio, classes = found[:MOST_SHAPES], effects.ratio_name(fitted), fitted.label.classes
    rows = math.ceil(len(found) / 4)
    figure = plots.new_figure(figsize=(9, 0.3 + 2.2 * rows), layout="constrained")
    panels = figure.subplots(rows, 4, sharey=True, squeeze=False).ravel()
    for axes, (name, points, changes) in zip(panels, found, strict=False):
        values = (np.exp(changes.clip(-30, 30)) if ratio else changes)[:, : len(plots.COLORS)]
        axes.set_prop_cycle(color=plots.COLORS)
        if isinstance(points[0], str):
            strongest = np.sort(np.argsort(-np.abs(changes).max(axis=1))[:_MOST_CATEGORIES])
            axes.plot(values[strongest], "o", markersize=4)
            names = [plots.text(points[k], 14) for k in strongest]
            axes.set_xticks(range(len(names)), names, rotation=45, ha="right")
            axes.set_xlim(-0.5, len(names) - 0.5)
        else:
            axes.plot(points, values)
        axes.axhline(1 if ratio else 0, **_GUIDE)
        axes.set_title(plots.text(name, 26))
        axes.tick_params(labelsize=8)
    for axes in panels[len(found) :]:
        axes.set_axis_off()
    if ratio:
        _logarithmic(panels[0], "y")
    if len(classes) > 2:
        names = [plots.text(x, 20) for x in classes[: len(plots.COLORS)]]
        figure.legend(panels[0].lines[: len(names)], names, loc="outside upper center", ncols=4)
    figure.supylabel(plots.text(f"{ratio or 'change'} of {fitted.label.name}"), fontsize=10)
    return figure


def _logarithmic(axes: "Axes", name: str) -> None:
    """Gives the axis "x" or "y" a logarithmic scale with plain numbers."""
    from matplotlib import ticker

    axes.set(**{f"{name}scale": "log"})
    axis = axes.xaxis if name == "x" else axes.yaxis
    low, high = axis.get_view_interval()
    if high / low < 4:
        axis.set_major_locator(ticker.MaxNLocator(6))
    elif high / low < 300:
        steps = (1, 1.5, 2, 3, 5, 7) if high / low < 15 else (1, 2, 5)
        axis.set_major_locator(ticker.LogLocator(subs=steps))
    axis.set_major_formatter("{x:g}")
    axis.set_minor_locator(ticker.NullLocator())
