"""The figures of a study's page."""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np

from ccl_jax import plots
from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.curves import shared_epochs
from experiments.study import _time_captions, plan, ranking, scores
from experiments.study._quantities import Quantity
from experiments.study.figure_files import BASELINE_COLOR, Drawing, Panel, label
from experiments.study.outcome import AXES, Outcome, Table, as_table, capital, lost
from experiments.study.plan import Cell

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MOST_CELLS = 8
"""Cells of which curves and partitions are drawn; more would be a wall of pictures."""

# Longer names of rows are wrapped, to leave room for the data in a narrow column.
_ROW_NAME_CHARACTERS = 28
_MOST_DIFFERENCES = 12
# A longer list of methods does not fit the title of a panel.
_LIST_CHARACTERS = 60
# If the values of a metric span more than this factor, a linear axis would hide all but the largest.
_LINEAR_RANGE = 30
_LINE_WIDTH = 1.5
_MARKER_SIZE = 5

# A position, the mean, the lowest and the highest seed, and the number of diverged runs so far.
_Point = tuple[float, float, float, float, int]

SENDS_NOTHING = "A method that sends nothing is a horizontal line at its final value."


def of_page(outcome: Outcome) -> list[Drawing]:
    """All figures of a study. A page opens with the first: that of its plan, unless it shows dots."""
    own: list[Drawing] = []
    for spec in outcome.study.figures:
        options = {k: v for k, v in spec.items() if k not in ("kind", "title")}
        for drawing in attempt(partial(KINDS[spec["kind"]], **options), outcome, spec["kind"]):
            number = sum(other.name.startswith(drawing.name) for other in own) + 1
            name = f"{drawing.name}-{number}" if number > 1 else drawing.name
            own.append(drawing._replace(name=name, title=spec.get("title", drawing.title)))
    found = [
        *attempt(differences, outcome, "differences"),
        *own,
        *attempt(curves, outcome, "curves"),
        *attempt(partitions, outcome, "partition"),
    ]
    if own and own[0].name != "dots":
        found[:2] = found[1::-1]
    return [drawing for drawing in found if drawing.panels]


def attempt(build: Callable[[Outcome], Drawing], outcome: Outcome, name: str) -> list[Drawing]:
    """Returns a list with one figure, or an empty one if it fails, so that the report is written."""
    drawings = []
    with plots.attempt(name):
        drawings.append(build(outcome))
    return drawings


def differences(outcome: Outcome) -> Drawing:
    """A row for each of `Outcome.short_comparisons`; small strokes are the cells of an average."""
    study, metric, rows = (
        outcome.study,
        outcome.metric,
        outcome.short_comparisons(_MOST_DIFFERENCES),
    )
    quantity, found = outcome.deciding, []
    for method, cells, average in rows:
        single = [outcome.difference(c, method, metric).mean for c in cells if len(cells) > 1]
        found.append(quantity.scale * np.array([*average[1:4], *single]))
    # Two seeds that disagree can have an interval beside which nothing else would be seen.
    # All means are shown.
    widths = sorted(high - low for _, low, high, *_ in found if high > low)
    widest = 10 * widths[(len(widths) - 1) // 2] if widths else 0.0
    shown = (np.delete(x, (1, 2)) if x[2] - x[1] > widest else x for x in found)
    ends = np.nan_to_num([0.0, *itertools.chain(*shown)])
    if quantity.is_share:  # An interval can exceed the range of possible differences.
        ends = np.clip(ends, -100, 100)
    margin = 0.05 * np.ptp(ends) or 1.0
    names, any_diverged = [], False
    for method, cells, _ in rows:
        cell = cells[0] if len(study.cells) > 1 == len(cells) else ()
        diverged = outcome.effect(cells, method, metric).diverged
        any_diverged |= any(diverged)
        first, second = (f" ({count} div.)" if count else "" for count in diverged)
        reference = study.reference_of(method)
        names.append(f"{', '.join([method, *cell])}{first}\nagainst {reference}{second}")

    def draw(axes: "Axes") -> None:
        for y, (row, (mean, _, high, *strokes)) in enumerate(zip(rows, found, strict=True)):
            _mark(axes, y, _color(outcome, row.method), strokes, mean, high - mean)
        _name_rows(axes, names)
        axes.axvline(0, color="black", linewidth=0.8)
        axes.set_xlim(ends.min() - margin, ends.max() + margin)
        axes.set_xlabel(label(f"difference in {quantity.difference_heading}{_hint(quantity)}", 80))

    title = "Difference between each method and its baseline"
    caption = (
        "Mean and 95% confidence interval. Ticks mark individual grid points. Very wide intervals are "
        "clipped."
    )
    if any(row.difference.basis == statistics.SEEDS_ONLY for row in rows):
        caption += (
            " The intervals cover only the seeds, and omit the sampling error of the test set."
        )
    total = len(outcome.short_comparisons(most=study.total))
    selection = (
        f"the {len(rows)} most significant of {total} comparisons" if len(rows) < total else ""
    )
    panels = [(_with_rule(selection, quantity, any_diverged), draw)] if rows else []
    return Drawing(
        "differences", title, caption, panels, 1 + max(0.9, _rows_height(names, gap=0.12))
    )


def _mark(
    axes: "Axes", y: float, color: str, strokes: Sequence[float], mean: float, reach: float
) -> None:
    """A dot, how far it reaches to both sides, and strokes for what it is the mean of."""
    axes.plot(strokes, [y] * len(strokes), "|", color=color, alpha=0.6, markersize=8)
    shape = "s" if color == BASELINE_COLOR else "o"
    axes.errorbar(mean, y, xerr=np.nan_to_num(reach), fmt=shape, color=color, markersize=5)


def _name_rows(axes: "Axes", names: Sequence[str]) -> None:
    texts = [label(name, _ROW_NAME_CHARACTERS) for name in names]
    axes.set_yticks(range(len(names)), texts)
    axes.set_ylim(len(names) - 0.5, -0.5)


def _rows_height(names: Sequence[str], gap: float) -> float:
    """Returns the height in inches at which the names of adjacent rows are `gap` apart."""
    lines = [label(name, _ROW_NAME_CHARACTERS).count("\n") + 1 for name in names]
    tallest = max(map(sum, itertools.pairwise(lines)), default=2) / 2
    return len(names) * (0.17 * tallest + gap)


def _remark(axes: "Axes", y: float, text: str) -> None:
    """Writes a remark to the right of a row."""
    axes.text(1.02, y, text, transform=axes.get_yaxis_transform(), va="center", fontsize="small")


def _hint(quantity: Quantity) -> str:
    return "\n(lower is better)" if quantity.sign < 0 else ""


def _name_axis(axes: "Axes", axis: str, outcome: Outcome, key: str, width: int = 48) -> None:
    """Labels the axis "x" or "y" with a metric, and makes it logarithmic if the values require it."""
    quantity = outcome.study.quantity(key)
    axes.set(**{f"{axis}label": label(quantity.heading + _hint(quantity), width)})
    if quantity.follows_metric and not quantity.is_share:
        values = [x for pair in outcome.pairs for x in outcome.values(*pair, key).values()]
        values += [x for run in outcome.records for x in run["rows"].get(key, ()) if x is not None]
        if values and 0 < _LINEAR_RANGE * min(values) < max(values):
            axes.set(**{f"{axis}scale": "log"})


def _with_rule(title: str, quantity: Quantity, any_diverged: bool) -> str:
    """Adds the treatment of diverged runs to the title of a panel that has some."""
    return f"{title}\ndiverged runs: {quantity.treatment}".strip() if any_diverged else title


def _cell_title(outcome: Outcome, cell: Cell, metric: str) -> str:
    any_diverged = any(outcome.diverged(cell, method) for method in outcome.study.methods)
    return _with_rule(", ".join(cell), outcome.study.quantity(metric), any_diverged)


def _with_counts(title: str, outcome: Outcome, cells: Sequence[Cell], treatment: str) -> str:
    """Adds each method's number of diverged runs to the title of a panel."""
    counts = {}
    for method in outcome.study.methods:
        runs = (run for cell in cells for run in outcome.runs(cell, method).values())
        if count := scores.count_diverged(runs):
            counts[method] = count
    listed = "; ".join(f"{method} ({count})" for method, count in counts.items())
    if len(listed) > _LIST_CHARACTERS:
        listed = f"{sum(counts.values())} in total"
    return f"{title}\ndiverged, {treatment}: {listed}".strip() if counts else title


def _style(index: int, line: bool = True) -> dict[str, Any]:
    style = plots.look(index) | {"marker": plots.marker(index), "markersize": _MARKER_SIZE}
    return style if line else style | {"linestyle": "none"}


def _legend(outcome: Outcome, line: bool = True) -> list[tuple[str, dict[str, Any]]]:
    started = {method for _, method in outcome.pairs}
    return [
        (method if method in started else f"{method} (not run)", _style(index, line))
        for index, method in enumerate(outcome.study.methods)
    ]


def _title(quantity: Quantity) -> str:
    return capital(quantity.title)


def _color(outcome: Outcome, method: str) -> str:
    return plots.look(list(outcome.study.methods).index(method))["color"]


def dots(outcome: Outcome, metric: str = "") -> Drawing:
    """A metric of a method and of what it is compared with, a panel a comparison, a row a cell."""
    metric, study = metric or outcome.metric, outcome.study
    quantity = study.quantity(metric)
    names = [", ".join(cell) for cell in study.cells]

    def draw(method: str, axes: "Axes") -> None:
        for row, cell in enumerate(study.cells):
            for shift, each, color in (
                (-0.13, study.reference_of(method) or "", BASELINE_COLOR),
                (0.13, method, _color(outcome, method)),
            ):
                values = [quantity.scale * x for x in outcome.values(cell, each, metric).values()]
                if values:
                    _, mean, std = statistics.spread(values)
                    _mark(axes, row + shift, color, values, mean, std)
            own, baseline = (scores.count_diverged(x.values()) for x in outcome.point(cell, method))
            remarks = [f"■ {baseline} diverged"] if baseline else []
            if own:
                remarks.append(f"● {own} diverged")
            if not outcome.runs(cell, method):
                remarks.append("not run")
            _remark(axes, row, "\n".join(remarks))
        _name_rows(axes, names)
        _name_axis(axes, "x", outcome, metric)

    compared = dict.fromkeys(row.method for row in outcome.comparisons(average=True))
    panels: list[Panel] = []
    for method in compared:
        reference = study.reference_of(method) or ""
        diverged = any(outcome.diverged(c, m) for c in study.cells for m in (method, reference))
        title = _with_rule(f"{method}\nagainst {reference} (grey squares)", quantity, diverged)
        panels.append((title, partial(draw, method)))
    caption = "Ticks mark individual seeds. Dots and bars show their mean and standard deviation."
    height = 1 + _rows_height(names, gap=0.11 if len(names) <= 12 else 0.03)
    return Drawing("dots", f"{_title(quantity)} by seed", caption, panels, height, shared="xy")


def seeds(outcome: Outcome, metrics: Sequence[str] = ()) -> Drawing:
    """Every run of a study: a panel for each cell and metric, and a row for each method.

    Lines join the runs of a seed, which shows how much of the spread is common to all methods.
    """
    study = outcome.study
    metrics = metrics or outcome.metrics

    def draw(cell: Cell, metric: str, axes: "Axes") -> None:
        methods = [method for method in study.methods if outcome.runs(cell, method)]
        scale = study.quantity(metric).scale
        by_row = [outcome.values(cell, method, metric) for method in methods]
        for seed in sorted(set().union(*by_row)):
            values = [scale * by_seed.get(seed, math.nan) for by_seed in by_row]
            axes.plot(values, range(len(methods)), ".-", color=BASELINE_COLOR, linewidth=0.8)
        for row, method in enumerate(methods):
            mean = scale * outcome.spread(cell, method, metric).mean
            axes.plot(mean, row, "o", color=_color(outcome, method), markersize=8)
        _name_rows(axes, [method + lost(outcome.runs(cell, method).values()) for method in methods])
        axes.tick_params(labelleft=metric == metrics[0])
        _name_axis(axes, "x", outcome, metric)

    cells = outcome.cells
    panels = [
        (_cell_title(outcome, cell, metric), partial(draw, cell, metric))
        for cell, metric in itertools.product(cells[:MOST_CELLS], metrics)
    ]
    caption = "Small dots are runs, and lines join runs with the same seed. Large dots are means."
    if (more := len(cells) - MOST_CELLS) > 0:
        caption += f" Grid points not shown: {more}; their runs are in runs.jsonl."
    height = 1.4 + 0.35 * len(study.methods)
    return Drawing("seeds", "Results of every seed", caption, panels, height, columns=len(metrics))


def lines(outcome: Outcome, x: str, metric: str = "", log: bool = False) -> Drawing:
    """A metric against a number that differs between cells; a line through the means of a method."""
    return _against("lines", outcome, x, metric or outcome.metric, log)


def scatter(outcome: Outcome, x: str, y: str) -> Drawing:
    """Two numbers of every run; a colour a method."""
    return _against("scatter", outcome, x, y)


def _against(kind: str, outcome: Outcome, x: str, y: str, log: bool = False) -> Drawing:
    has_lines = kind == "lines"
    of_x, of_y = quantities = [outcome.study.quantity(name) for name in (x, y)]

    def draw(axes: "Axes") -> None:
        for index, method in enumerate(outcome.study.methods):
            means, runs = [], []
            for cell in outcome.cells:
                at, values = (outcome.values(cell, method, name) for name in (x, y))
                runs += [(of_x.scale * at[s], of_y.scale * values[s]) for s in at if s in values]
                if at and values:
                    means.append(
                        [q.scale * outcome.spread(cell, method, q.key).mean for q in quantities]
                    )
            style = _style(index, line=False)
            style |= {"alpha": 0.45, "markersize": 3} if has_lines else {"alpha": 0.75}
            axes.plot(*np.transpose(runs), **style)
            if has_lines:
                axes.plot(*np.transpose(sorted(means)), **_style(index))
        axes.set_xscale("log" if log else "linear")
        _name_axis(axes, "x", outcome, x)
        _name_axis(axes, "y", outcome, y, 30)

    title = f"{_title(of_y)} against {of_x.heading}"
    # A run needs both coordinates to be drawn, but counts in a mean without the horizontal one.
    treatment = (of_y if has_lines or of_x.includes_diverged else of_x).treatment
    panels = [(_with_counts("", outcome, outcome.cells, treatment), draw)]
    caption = (
        "Small markers are runs, and lines join means." if has_lines else "Each marker is a run."
    )
    return Drawing(kind, title, caption, panels, 3.6, legend=_legend(outcome, has_lines))


def heatmap(
    outcome: Outcome, x: str, y: str, metric: str = "", difference: bool = False
) -> Drawing:
    """A metric, or its difference to the baseline, over two settings of the methods; a panel a cell."""
    metric, study = metric or outcome.metric, outcome.study
    quantity = study.quantity(metric)
    kind = outcome.difference if difference else outcome.spread
    numbers = {pair: quantity.scale * kind(*pair, metric).mean for pair in outcome.pairs}
    # One scale for all panels; for differences white is 0. Better values are bluer.
    reverse = "_r" if quantity.sign < 0 else ""
    known = [value for value in numbers.values() if math.isfinite(value)] or [0.0]
    limits = {"vmin": min(known), "vmax": max(known), "cmap": f"Blues{reverse}"}
    if difference:
        most = max(*map(abs, known), 1e-9)
        limits = {"vmin": -most, "vmax": most, "cmap": f"RdBu{reverse}"}

    def draw(cell: Cell, axes: "Axes") -> None:
        configs = {method: study.config(method, cell) for method in study.methods}
        xs, ys = (sorted({getattr(c, name) for c in configs.values()}) for name in (x, y))
        grid = np.full((len(ys), len(xs)), np.nan)
        texts = np.full(grid.shape, "", object)
        for method, config in configs.items():
            at = ys.index(getattr(config, y)), xs.index(getattr(config, x))
            grid[at] = number = numbers.get((cell, method), math.nan)
            seen = outcome.difference(cell, method, metric).verdict in ("higher", "lower")
            form = "#.3g" if quantity.follows_metric and not quantity.is_share else ".2f"
            shown = f"{number:+{form}}{' *' * seen}" if difference else f"{number:{form}}"
            count = outcome.diverged(cell, method)
            diverged = f"\n{count} div." if count else ""
            texts[at] = ("–" if math.isnan(number) else shown.replace("-", "−")) + diverged
        plots.matrix(axes, grid, texts, origin="lower", aspect="auto", **limits)
        axes.set_xticks(range(len(xs)), [f"{v:g}" for v in xs])
        axes.set_yticks(range(len(ys)), [f"{v:g}" for v in ys])
        axes.set_xlabel(label(x))
        axes.set_ylabel(label(y, 30))

    star = " A star marks a difference whose 95% interval excludes 0." * difference
    title = capital(f"{'Difference in ' * difference}{quantity.heading} by {x} and {y}")
    panels = [(_cell_title(outcome, cell, metric), partial(draw, cell)) for cell in study.cells]
    caption = f"Mean over seeds.{star} {quantity.direction}".strip()
    return Drawing("heatmap", title, caption, panels, columns=3)


KINDS: dict[str, Callable[..., Drawing]] = {
    draw.__name__: draw for draw in (dots, seeds, lines, heatmap, scatter)
}


def cost_axes(outcome: Outcome) -> dict[str, str]:
    """Returns the `AXES` of a report, which has modelled seconds only if there are speeds."""
    return {k: name for k, name in AXES.items() if k != "seconds" or outcome.timer.has_speeds}


def curves(outcome: Outcome) -> Drawing:
    """The deciding metric against each of the `cost_axes`; a row a cell.

    There is no panel for a metric that is known at the end of runs only.
    """

    def draw(cell: Cell, axis: str, axes: "Axes") -> None:
        _draw_curves(outcome, cell, axis, axes)
        axes.label_outer(remove_inner_ticks=False)

    known = any(outcome.metric in record["rows"] for record in outcome.records)
    cells = outcome.cells[:MOST_CELLS] if known else []
    treatment, costs = outcome.deciding.treatment, cost_axes(outcome)
    panels = [
        (_with_counts(", ".join(cell), outcome, [cell], treatment), partial(draw, cell, axis))
        for cell, axis in itertools.product(cells, costs)
    ]
    title = f"{_title(outcome.deciding)} during training"
    if not has_curves(outcome):
        title = f"Final {outcome.deciding.title} against the cost of a run"
    remarks = (
        [SENDS_NOTHING] if any(sends_nothing(outcome, *pair) for pair in outcome.pairs) else []
    )
    caption = _caption_of_curves(outcome, has_curves(outcome), remarks)
    if (more := len(outcome.cells) - MOST_CELLS) > 0:
        caption += f" Grid points not shown: {more}; their curves are in runs.jsonl."
    legend = _legend(outcome, has_curves(outcome))
    return Drawing("curves", title, caption, panels, 2.4, len(costs), legend, shared="y")


def against_time(outcome: Outcome) -> Drawing:
    """The main figure of a study with a budget: the deciding metric against modelled seconds."""
    treatment = outcome.deciding.treatment
    panels = [
        (
            _with_counts(", ".join(cell), outcome, [cell], treatment),
            partial(_draw_curves, outcome, cell, "seconds"),
        )
        for cell in outcome.cells
    ]
    relation = "at equal" if _time_captions.has_equal_time(outcome) else "against"
    title = f"{_title(outcome.deciding)} {relation} modelled time"
    has_lines = has_curves(outcome) and any(outcome.metric in x["rows"] for x in outcome.records)
    caption = _caption_of_curves(outcome, has_lines, [_time_captions.budgets(outcome)])
    legend = _legend(outcome, has_lines)
    columns = 2 if len(panels) == 4 else 3
    return Drawing("time", title, caption, panels, 3.2, columns, legend, shared="y")


def main_figures(outcome: Outcome) -> list[Drawing]:
    """Returns the figures that precede all others."""
    # Without curves, the time axis would only magnify the rounding of the budget to whole steps.
    if _time_captions.has_equal_time(outcome) and not has_curves(outcome):
        return []
    return attempt(against_time, outcome, "time") if _time_captions.has_budget(outcome) else []


def _caption_of_curves(outcome: Outcome, has_lines: bool, remarks: Sequence[str]) -> str:
    marks = "Mean over seeds; bands span the lowest to the highest seed."
    if not has_lines:
        marks = "Markers are means, and bars span the lowest to the highest seed."
    if not has_curves(outcome):
        marks = f"Each run was evaluated only once; for learning curves, lower eval_every. {marks}"
    return " ".join([marks, *remarks, _time_captions.network(outcome)]).strip()


def _draw_curves(outcome: Outcome, cell: Cell, axis: str, axes: "Axes") -> None:
    methods = outcome.study.methods
    for index, method in enumerate(methods):
        points = list(_over_seeds(outcome, cell, method, axis)) or _end(outcome, cell, method, axis)
        points = [point for point in points if not math.isnan(point[0])]
        if not points:
            continue
        at, mean, low, high, _ = zip(*points, strict=True)
        if axis != "seconds" and sends_nothing(outcome, cell, method):
            draw_level(axes, mean[-1], _style(index))
            continue
        plots.curve(axes, at, mean, index, (low, high), len(methods))
    axes.set_xlabel(AXES[axis])
    _name_axis(axes, "y", outcome, outcome.metric, 30)
    axes.locator_params(axis="x", nbins=4)


def _end(outcome: Outcome, cell: Cell, method: str, axis: str) -> list[_Point]:
    """Returns the final values as the only point of a metric that has no curve."""
    values = outcome.deciding.scale * np.array(
        [*outcome.values(cell, method, outcome.metric).values()]
    )
    positions = ranking.final_costs(outcome, cell, method, axis)
    if not (len(values) and positions):
        return []
    diverged = outcome.diverged(cell, method)
    return [(fmean(positions), values.mean(), values.min(), values.max(), diverged)]


def sends_nothing(outcome: Outcome, cell: Cell, method: str) -> bool:
    """Returns whether a method has runs at a grid point, and none of them has sent anything."""
    runs = outcome.runs(cell, method).values()
    return {run["summary"].get("bytes_sent_per_agent") for run in runs} == {0}


def draw_level(axes: "Axes", value: float, style: dict[str, Any]) -> None:
    """Draws a result that needs no communication. As a point at 0, it would be hidden by the axis."""
    axes.axhline(value, linewidth=_LINE_WIDTH, markevery=[0], clip_on=False, **style)


def has_curves(outcome: Outcome) -> bool:
    """Returns whether any run was evaluated more than once."""
    return any(len(record["rows"].get("step", ())) > 1 for record in outcome.records)


def table_of_curves(outcome: Outcome) -> Table:
    """Head and rows of the deciding metric over rounds: mean, lowest and highest seed."""
    heads = "rounds", outcome.metric, "lowest", "highest", "diverged"
    return as_table(
        [
            outcome.study.place(*pair) | dict(zip(heads, map("{:.6g}".format, point), strict=True))
            for pair in outcome.pairs
            for point in _over_seeds(outcome, *pair, "rounds")
        ]
    )


def _over_seeds(outcome: Outcome, cell: Cell, method: str, axis: str) -> Iterator[_Point]:
    """Yields the points of a curve.

    A diverged run continues with the value at which it counts. A loss may already have been worse than
    that, and then keeps its last value. If all runs diverged, the curve ends with the last one.
    """
    metric, runs = outcome.metric, outcome.runs(cell, method)
    evaluations = {}
    for seed, record in runs.items():
        values = record["rows"].get(metric, [])
        epochs = record["rows"].get("epoch", range(len(values)))
        points = zip(epochs, outcome.along(record, axis), values, strict=True) if values else ()
        evaluations[seed] = {epoch: (x, y) for epoch, x, y in points if y is not None}
    diverged = {seed: record for seed, record in runs.items() if scores.has_diverged(record)}
    at_chance = scores.values(diverged, metric)
    if outcome.deciding.follows_metric:
        for seed, level in at_chance.items():
            last = [y for _, y in evaluations[seed].values()][-1:]
            at_chance[seed] = min([level, *last], key=lambda y: outcome.deciding.sign * y)
    for epoch in shared_epochs([run for run in evaluations.values() if run]):
        measured = {seed: run[epoch] for seed, run in evaluations.items() if epoch in run}
        counted = at_chance | {seed: y for seed, (_, y) in measured.items()}
        shown = outcome.deciding.scale * np.array(list(counted.values()))
        position = fmean(x for x, _ in measured.values())
        yield position, shown.mean(), shown.min(), shown.max(), len(diverged.keys() - measured)
    if (
        at_chance
        and len(diverged) == len(runs)
        and metric in plan.curve_keys(outcome.study.defaults)
    ):
        level = outcome.deciding.scale * fmean(at_chance.values())
        end = max(outcome.diverged_at(record, axis) for record in runs.values())
        yield end, level, level, level, len(runs)


def partitions(outcome: Outcome) -> Drawing:
    """Which agent has which classes: a panel for each different partition."""
    seen: dict[str, Panel] = {}
    for cell, method in outcome.pairs:
        for seed, record in outcome.runs(cell, method).items():
            if found := record.get("samples_by_agent_and_class"):
                area = 90 * min(1.0, 16 / len(found))
                draw = partial(plots.bubbles, counts=np.array(found), area=area)
                seen.setdefault(str(found), (", ".join([*cell, f"seed {seed}"]), draw))
    caption = "The area of a dot is proportional to the agent's number of samples in that class."
    panels = [*seen.values()][:MOST_CELLS]
    return Drawing("partition", "Data partition", caption, panels, 2.4, columns=4)
