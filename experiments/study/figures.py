"""The figures of a study's page, which are PNG files beside it."""

import io
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from PIL import Image

from ccl_jax import plots
from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.curves import shared_epochs
from experiments.study.outcome import AXES, Outcome, Table, as_table, capital, heading, lost, scale
from experiments.study.plan import Cell

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MOST_CELLS = 8
"""Cells of which curves and partitions are drawn; more would be a wall of pictures."""

# Lighter than the grey among the colours of methods.
_BASELINE_COLOR = "#B8B8B8"

Panel = tuple[str, Callable[["Axes"], None]]
"""Its title, and what draws it."""


class Drawing(NamedTuple):
    """A figure of panels, at most `columns` side by side.

    `height` is that of a panel, in inches; a `legend` names the colours of the methods; `shared` are the
    axes that all panels share: "x", "y" or both.
    """

    name: str
    title: str
    caption: str
    panels: Sequence[Panel]
    height: float = 2.8
    columns: int = 2
    legend: bool = False
    shared: str = ""


def write(drawing: Drawing, file: Path, methods: Sequence[str]) -> None:
    """Draws a figure; the ending of the file chooses its format."""
    columns = min(len(drawing.panels), drawing.columns)
    rows = -(-len(drawing.panels) // columns)
    names = [*map(plots.text, methods)] if drawing.legend else []
    with plots.plain_text():
        height = rows * drawing.height + 0.22 * math.ceil(len(names) / 3)
        figure = plots.new_figure(figsize=(9, height), layout="constrained")
        x, y = ("x" in drawing.shared, "y" in drawing.shared)
        grid = figure.subplots(rows, columns, squeeze=False, sharex=x, sharey=y).ravel()
        for axes, (title, draw) in zip(grid, drawing.panels, strict=False):
            axes.grid()
            draw(axes)
            axes.tick_params(labelbottom=True)
            axes.set_title("\n".join(plots.text(line, 120) for line in title.splitlines()))
        for axes in grid[len(drawing.panels) :]:
            axes.set_axis_off()
        if names:
            lines = [grid[0].plot([], [], **plots.look(k))[0] for k in range(len(names))]
            figure.legend(lines, names, loc="outside lower center", ncols=3)
        out = io.BytesIO()
        plots.save(figure, out, format=file.suffix[1:], dpi=130)
    if file.suffix == ".png":  # A palette makes the file a third as large.
        picture = Image.open(out).convert("RGB").quantize(128, dither=Image.Dither.NONE)
        picture.save(out := io.BytesIO(), "PNG", optimize=True)
    file.write_bytes(out.getvalue())


def of_page(outcome: Outcome) -> list[Drawing]:
    """All figures of a study. A page opens with the first: that of its plan, unless it shows dots."""
    own: list[Drawing] = []
    for spec in outcome.study.figures:
        options = {k: v for k, v in spec.items() if k not in ("kind", "title")}
        drawing = KINDS[spec["kind"]](outcome, **options)
        number = sum(other.name.startswith(drawing.name) for other in own) + 1
        name = f"{drawing.name}-{number}" if number > 1 else drawing.name
        own.append(drawing._replace(name=name, title=spec.get("title", drawing.title)))
    found = [differences(outcome), *own, curves(outcome), partitions(outcome)]
    if own and own[0].name != "dots":
        found[:2] = found[1::-1]
    return [drawing for drawing in found if drawing.panels]


def differences(outcome: Outcome) -> Drawing:
    """A row for each of `Outcome.short_comparisons`; small strokes are the cells of an average."""
    study, metric, rows = outcome.study, outcome.metric, outcome.short_comparisons()
    found = []
    for method, cells, average in rows:
        single = [outcome.difference(c, method, metric).mean for c in cells if len(cells) > 1]
        found.append(scale(metric) * np.array([*average[1:], *single]))
    # Two seeds that disagree can have an interval beside which nothing else would be seen.
    # All means are shown.
    widths = sorted(high - low for _, low, high, *_ in found if high > low)
    widest = 10 * widths[(len(widths) - 1) // 2] if widths else 0.0
    shown = (np.delete(x, (1, 2)) if x[2] - x[1] > widest else x for x in found)
    ends = np.nan_to_num([0.0, *itertools.chain(*shown)])
    margin = 0.05 * np.ptp(ends) or 1.0

    def draw(axes: "Axes") -> None:
        names = []
        for y, (row, (mean, _, high, *strokes)) in enumerate(zip(rows, found, strict=True)):
            _mark(axes, y, _color(outcome, row.method), strokes, mean, high - mean)
            runs = itertools.chain(*(outcome.runs(c, row.method).values() for c in row.cells))
            place = axes.get_yaxis_transform()
            axes.text(0.01, y - 0.05, lost(runs)[2:], transform=place, va="bottom", fontsize=8)
            cell = row.cells[0] if len(study.cells) > 1 == len(row.cells) else ()
            reference = study.reference_of(row.method)
            names.append(f"{', '.join([row.method, *cell])}\nagainst {reference}")
        _name_rows(axes, names)
        axes.axvline(0, color="black", linewidth=0.8)
        axes.set_xlim(ends.min() - margin, ends.max() + margin)
        axes.set_xlabel(f"difference in {heading(metric, of_share='points')}")

    title = "Difference between each method and its baseline"
    caption = (
        "Mean and 95% confidence interval. Ticks mark individual grid points. Very wide intervals are "
        "clipped."
    )
    panels = [("", draw)] if rows else []
    return Drawing("differences", title, caption, panels, 1 + 0.46 * max(2, len(rows)))


def _mark(
    axes: "Axes", y: float, color: str, strokes: Sequence[float], mean: float, reach: float
) -> None:
    """A dot, how far it reaches to both sides, and strokes for what it is the mean of."""
    axes.plot(strokes, [y] * len(strokes), "|", color=color, alpha=0.6, markersize=8)
    axes.errorbar(mean, y, xerr=np.nan_to_num(reach), fmt="o", color=color, markersize=5)


def _name_rows(axes: "Axes", names: Sequence[str]) -> None:
    texts = ["\n".join(map(plots.text, name.splitlines())) for name in names]
    axes.set_yticks(range(len(names)), texts)
    axes.set_ylim(len(names) - 0.5, -0.5)


def _title(metric: str) -> str:
    return capital(heading(metric, unit=False))


def _color(outcome: Outcome, method: str) -> str:
    return plots.look(list(outcome.study.methods).index(method))["color"]


def dots(outcome: Outcome, metric: str = "") -> Drawing:
    """A metric of a method and of what it is compared with, a panel a comparison, a row a cell."""
    metric, study = metric or outcome.metric, outcome.study

    def draw(method: str, axes: "Axes") -> None:
        for row, cell in enumerate(study.cells):
            for shift, each, color in (
                (-0.13, study.reference_of(method) or "", _BASELINE_COLOR),
                (0.13, method, _color(outcome, method)),
            ):
                values = [scale(metric) * x for x in outcome.values(cell, each, metric).values()]
                if values:
                    _, mean, std = statistics.spread(values)
                    _mark(axes, row + shift, color, values, mean, std)
        _name_rows(axes, list(map(", ".join, study.cells)))
        axes.set_xlabel(heading(metric))

    compared = dict.fromkeys(row.method for row in outcome.comparisons(average=True))
    panels = [
        (f"{m}\nagainst {study.reference_of(m)} (light grey)", partial(draw, m)) for m in compared
    ]
    caption = "Ticks mark individual seeds. Dots and bars show their mean and standard deviation."
    height = 1.1 + (0.28 if len(study.cells) <= 12 else 0.2) * len(study.cells)
    return Drawing("dots", f"{_title(metric)} by seed", caption, panels, height, shared="xy")


def seeds(outcome: Outcome, metrics: Sequence[str] = ()) -> Drawing:
    """Every run of a study: a panel for each cell and metric, and a row for each method.

    Lines join the runs of a seed, which shows how much of the spread is common to all methods.
    """
    study = outcome.study
    metrics = metrics or study.metrics

    def draw(cell: Cell, metric: str, axes: "Axes") -> None:
        methods = [method for method in study.methods if outcome.runs(cell, method)]
        by_row = [outcome.values(cell, method, metric) for method in methods]
        for seed in sorted(set().union(*by_row)):
            values = [scale(metric) * by_seed.get(seed, math.nan) for by_seed in by_row]
            axes.plot(values, range(len(methods)), ".-", color=_BASELINE_COLOR, linewidth=0.8)
        for row, method in enumerate(methods):
            mean = scale(metric) * outcome.spread(cell, method, metric).mean
            axes.plot(mean, row, "o", color=_color(outcome, method), markersize=8)
        _name_rows(axes, [method + lost(outcome.runs(cell, method).values()) for method in methods])
        axes.tick_params(labelleft=metric == metrics[0])
        axes.set_xlabel(heading(metric))

    cells = [*dict.fromkeys(cell for cell, _ in outcome.pairs)]
    panels = [
        (", ".join(cell), partial(draw, cell, metric))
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
    def draw(axes: "Axes") -> None:
        for index, method in enumerate(outcome.study.methods):
            means, look = [], plots.look(index)
            for cell in outcome.study.cells:
                at, values = (outcome.values(cell, method, name) for name in (x, y))
                both = [(scale(x) * at[s], scale(y) * values[s]) for s in at.keys() & values.keys()]
                if both:
                    points = np.array(both).T
                    axes.scatter(points[0], points[1], s=18, color=look["color"], alpha=0.75)
                    means.append(points.mean(axis=1).tolist())
            if means and kind == "lines":
                axes.plot(*np.transpose(sorted(means)), **look)
        axes.set_xscale("log" if log else "linear")
        axes.set_xlabel(heading(x))
        axes.set_ylabel(heading(y))

    title = f"{_title(y)} against {heading(x)}"
    return Drawing(kind, title, "Each dot is a run.", [("", draw)], 3.6, legend=True)


def heatmap(
    outcome: Outcome, x: str, y: str, metric: str = "", difference: bool = False
) -> Drawing:
    """A metric, or its difference to the baseline, over two settings of the methods; a panel a cell."""
    metric, study = metric or outcome.metric, outcome.study
    kind = outcome.difference if difference else outcome.spread
    numbers = {pair: scale(metric) * kind(*pair, metric).mean for pair in outcome.pairs}
    # One scale for all panels; for differences white is 0.
    known = [value for value in numbers.values() if math.isfinite(value)] or [0.0]
    limits = {"vmin": min(known), "vmax": max(known), "cmap": "Blues"}
    if difference:
        most = max(*map(abs, known), 1e-9)
        limits = {"vmin": -most, "vmax": most, "cmap": "RdBu"}

    def draw(cell: Cell, axes: "Axes") -> None:
        configs = {method: study.config(method, cell) for method in study.methods}
        xs, ys = (sorted({getattr(c, name) for c in configs.values()}) for name in (x, y))
        grid = np.full((len(ys), len(xs)), np.nan)
        texts = np.full(grid.shape, "", object)
        for method, config in configs.items():
            at = ys.index(getattr(config, y)), xs.index(getattr(config, x))
            grid[at] = number = numbers.get((cell, method), math.nan)
            seen = outcome.difference(cell, method, metric).verdict in ("higher", "lower")
            shown = f"{number:+.2f}{' *' * seen}" if difference else f"{number:.2f}"
            diverged = lost(outcome.runs(cell, method).values()).replace(", ", "\n")
            texts[at] = ("–" if math.isnan(number) else shown.replace("-", "−")) + diverged
        plots.matrix(axes, grid, texts, origin="lower", aspect="auto", **limits)
        axes.set_xticks(range(len(xs)), [f"{v:g}" for v in xs])
        axes.set_yticks(range(len(ys)), [f"{v:g}" for v in ys])
        axes.set_xlabel(x)
        axes.set_ylabel(y)

    star = " A star marks a difference whose 95% interval excludes 0." * difference
    title = capital(f"{'Difference in ' * difference}{heading(metric)} by {x} and {y}")
    panels = [(", ".join(cell), partial(draw, cell)) for cell in study.cells]
    return Drawing("heatmap", title, f"Mean over seeds.{star}", panels, columns=3)


KINDS: dict[str, Callable[..., Drawing]] = {
    draw.__name__: draw for draw in (dots, seeds, lines, heatmap, scatter)
}


def curves(outcome: Outcome) -> Drawing:
    """The deciding metric against rounds, megabytes and modelled seconds; a row a cell.

    There is no panel for a metric that is known at the end of runs only.
    """

    def draw(cell: Cell, axis: str, axes: "Axes") -> None:
        for index, method in enumerate(outcome.study.methods):
            if points := list(_over_seeds(outcome, cell, method, axis)):
                at, mean, low, high = zip(*points, strict=True)
                plots.curve(axes, at, mean, index, (low, high), len(outcome.study.methods))
        axes.set_xlabel(AXES[axis])
        axes.set_ylabel(heading(outcome.metric))
        axes.label_outer(remove_inner_ticks=False)

    known = any(outcome.metric in record["rows"] for record in outcome.records)
    cells = outcome.study.cells[:MOST_CELLS] if known else []
    panels = [
        (", ".join(cell), partial(draw, cell, axis))
        for cell, axis in itertools.product(cells, AXES)
    ]
    title = f"{_title(outcome.metric)} during training"
    caption = f"Mean over seeds; bands span the lowest to the highest seed. {outcome.link.text()}"
    if (more := len(outcome.study.cells) - MOST_CELLS) > 0:
        caption += f" Grid points not shown: {more}; their curves are in runs.jsonl."
    return Drawing("curves", title, caption, panels, 2.4, columns=3, legend=True, shared="y")


def table_of_curves(outcome: Outcome) -> Table:
    """Head and rows of the deciding metric over rounds: mean, lowest and highest seed."""
    heads = "rounds", outcome.metric, "lowest", "highest"
    return as_table(
        [
            outcome.study.place(*pair) | dict(zip(heads, map("{:.6g}".format, point), strict=True))
            for pair in outcome.pairs
            for point in _over_seeds(outcome, *pair, "rounds")
        ]
    )


def _over_seeds(
    outcome: Outcome, cell: Cell, method: str, axis: str
) -> Iterator[tuple[float, float, float, float]]:
    """The points of a method's curve: where, mean, lowest and highest seed.

    Runs that diverged end where they did.
    """
    runs = []
    for record in outcome.runs(cell, method).values():
        values = record["rows"].get(outcome.metric, [])
        epochs = record["rows"].get("epoch", range(len(values)))
        points = zip(epochs, outcome.along(record, axis), values, strict=True) if values else ()
        runs.append({e: (x, y * scale(outcome.metric)) for e, x, y in points if y is not None})
    runs = [run for run in runs if run]
    for epoch in shared_epochs(runs):
        at, values = zip(*(run[epoch] for run in runs if epoch in run), strict=True)
        yield at[0], float(np.mean(values)), min(values), max(values)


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
