"""The forest plot of CCL's effect at every grid point."""

from collections.abc import Sequence
from pathlib import Path

from ccl_jax import plots
from experiments.paper import verdict
from experiments.study import effects
from experiments.study.outcome import Outcome, heading


def write(outcomes: Sequence[Outcome], file: Path) -> None:
    """Draws each paired effect with its costs, their mean, and the paper's claim."""
    study = outcomes[0].study
    metric, rows = study.metrics[0], []
    for label, point in verdict.distinct_points(outcomes).items():
        difference, _, diverged = effects.mean_effect([point], metric)
        if difference.n:
            note = f" ({sum(diverged)} diverged)" if any(diverged) else ""
            rows.append((label + note, difference, verdict.costs(point)))
    if not rows:
        raise ValueError(
            "--figure needs a finished run of CCL and of its baseline. Train them first."
        )
    mean = verdict.effect(verdict.with_most_seeds(outcomes), metric)
    rows.append((f"mean of {mean.included} grid points", mean.difference, None))

    figure = plots.new_figure(figsize=(10, 1.3 + 0.27 * len(rows)), layout="constrained")
    axes, table = figure.subplots(1, 2, sharey=True, width_ratios=(1, 1))
    low, high = verdict.CLAIMED_POINTS
    axes.axvspan(
        low, high, color=plots.COLORS[1], alpha=0.2, label="the paper's claim at full size"
    )
    axes.axvline(0, color="black", linewidth=0.8)
    cells = [["gain [95% interval]", "seeds", "operations", "bytes"]]
    for y, (_, difference, costs) in enumerate(rows):
        color, marker = ("black", "D") if y == len(rows) - 1 else (plots.COLORS[0], "o")
        axes.plot([100 * difference.low, 100 * difference.high], [y, y], color=color)
        axes.plot(100 * difference.mean, y, marker, color=color, markersize=5)
        cells.append([difference.text(), str(difference.n), *(f"{x:.2f}×" for x in costs or ())])
    for y, texts in enumerate(cells, start=-1):
        for x, text in zip((0.46, 0.6, 0.85, 1.0), texts, strict=False):
            table.text(x, y, text, ha="right", va="center")
    table.set_axis_off()
    axes.set_yticks(range(len(rows)), [label for label, _, _ in rows])
    axes.set_ylim(len(rows) - 0.4, -1.5)
    axes.set_xlabel(f"gain in {heading(metric, unit=False)} (points)")
    figure.suptitle(f"{verdict.METHOD} compared with {study.reference}")
    figure.legend(loc="outside lower right", frameon=False)
    file.parent.mkdir(parents=True, exist_ok=True)
    plots.save(figure, file, dpi=110)
