"""Draws the figures of the main results: `python -m experiments._tables.figure`."""

import statistics
from typing import TYPE_CHECKING, Any

from ccl_jax import plots
from experiments._tables import sources
from experiments.paper import forest
from experiments.study import catalogue, records

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# The consensus model comes first, because the CCL paper reports its accuracy.
_PANELS = {
    "consensus_accuracy": "consensus model, which the CCL paper reports",
    "local_accuracy_mean": "agents' own models",
}


def draw() -> "Figure":
    """Plots the accuracy of every full-size CIFAR-10 run against its communication rounds."""
    figure = plots.new_figure(figsize=(10, 4.2), layout="constrained")
    panels = figure.subplots(1, 2, sharex=True, sharey=True)
    methods = sources.full_size_runs()
    for axes, (metric, title) in zip(panels, _PANELS.items(), strict=True):
        for index, (method, runs) in enumerate(methods.items()):
            _draw_method(axes, index, method, runs, metric)
        axes.set(title=title, xlabel="communication rounds", xticks=range(0, 40_001, 10_000))
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.grid()
        axes.legend(title="final mean over seeds", title_fontsize=8, fontsize=8, loc="lower right")
    panels[0].set(ylabel="test accuracy (%)", xlim=(0, 41_000), ylim=(0, 100))
    figure.suptitle("CIFAR-10, ResNet-20, a ring of 16 agents, alpha 0.01 (one line per seed)")
    return figure


def _draw_method(
    axes: "Axes", index: int, method: str, runs: list[records.Record], metric: str
) -> None:
    style: dict[str, Any] = {"color": plots.COLORS[index], "zorder": 10 - index}
    for run in runs:
        if "rows" in run:
            curve = [100 * accuracy for accuracy in run["rows"][metric]]
            axes.plot(records.communication_rounds(run), curve, linewidth=1.2, **style)
    final = [100 * run["summary"][metric] for run in runs]
    rounds = [records.communication_rounds(runs[0])[-1]] * len(runs)
    name = method.replace("tree-all-reduce", "exact averages")  # The README's term.
    settings = "tuned" if name != method else "authors' settings"
    label = f"{name}, {settings}: {statistics.mean(final):.1f}%"
    axes.plot(rounds, final, plots.marker(index), markersize=5, label=label, **style)


@plots.plain_text()
def main() -> None:
    """Writes the figures to docs/."""
    plots.save(draw(), sources.ROOT / "docs/best_result.png", dpi=130)
    longer = sources.outcome("ccl_cost", "cifar10-long")
    points = {f"cifar10, 30 epochs, {cell[0]}": longer.point(cell, "CCL") for cell in longer.cells}
    reduced = [sources.outcome("paper_reduced", x) for x in catalogue.datasets("paper_reduced")]
    forest.write(reduced, sources.ROOT / "docs/ccl_effect.png", points)


if __name__ == "__main__":
    main()
