"""The forest plot of CCL's effect at every grid point."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ccl_jax import plots
from experiments.paper import verdict
from experiments.study import effects
from experiments.study.outcome import Outcome, heading


def write(
    outcomes: Sequence[Outcome], file: Path, others: Mapping[str, effects.Point] | None = None
) -> None:
    """Draws each paired effect with its costs, their mean, and the paper's claim.

    The grid points `others` follow the mean, and are not part of it.
    """
    study = outcomes[0].study
    metric = study.metrics[0]
    rows = list(_rows(verdict.distinct_points(outcomes), metric))
    if not rows:
        raise ValueError(
            "--figure needs a finished run of CCL and of its baseline. Train them first."
        )
    mean = verdict.effect(verdict.with_most_seeds(outcomes), metric)
    row_of_mean = len(rows)
    rows.append((f"mean of {mean.included} grid points", mean.difference, None))
    rows += _rows(others or {}, metric)

    figure = plots.new_figure(figsize=(12, 1.3 + 0.27 * len(rows)), layout="constrained")
    axes, table = figure.subplots(1, 2, sharey=True, width_ratios=(2, 3))
    low, high = verdict.CLAIMED_POINTS
    axes.axvspan(
        low, high, color=plots.COLORS[1], alpha=0.2, label="the paper's claim at full size"
    )
    axes.axvline(0, color="black", linewidth=0.8)
    cells = [["gain [95% interval]", "seeds", "operations", "bytes"]]
    for y, (_, difference, costs) in enumerate(rows):
        color, marker = ("black", "D") if y == row_of_mean else (plots.COLORS[0], "o")
        axes.plot([100 * difference.low, 100 * difference.high], [y, y], color=color)
        axes.plot(100 * difference.mean, y, marker, color=color, markersize=5)
        cells.append([difference.text(), str(difference.n), *(f"{x:.2f}×" for x in costs or ())])
    for y, texts in enumerate(cells, start=-1):
        table.text(0, y, texts[0], va="center")
        for x, text in zip((0.68, 0.87, 1.0), texts[1:], strict=False):
            table.text(x, y, text, ha="right", va="center")
    table.set_axis_off()
    axes.set_yticks(range(len(rows)), [label for label, _, _ in rows])
    axes.set_ylim(len(rows) - 0.4, -1.5)
    axes.set_xlabel(f"gain in {heading(metric, unit=False)} (points)")
    figure.suptitle(f"{verdict.METHOD} compared with {study.reference}")
    figure.legend(loc="outside lower right", frameon=False)
    file.parent.mkdir(parents=True, exist_ok=True)
    plots.save(figure, file, dpi=110)


def _rows(points: Mapping[str, effects.Point], metric: str) -> Iterator[tuple[str, Any, Any]]:
    """Yields the label, the effect and the costs of each grid point that has a pair of runs."""
    for label, point in points.items():
        difference, _, diverged = effects.mean_effect([point], metric)
        if difference.n:
            note = f" ({sum(diverged)} diverged)" if any(diverged) else ""
            yield label + note, difference, verdict.costs(point)
