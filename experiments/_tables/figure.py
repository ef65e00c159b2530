"""Draws the README's figure: `python -m experiments._tables.figure`."""

from typing import Any

from ccl_jax import plots
from experiments._tables import sources
from experiments.study import records


def main() -> None:
    """Plots the accuracy of every full-size CIFAR-10 run against its communication rounds."""
    figure = plots.new_figure(figsize=(8, 3.8), layout="constrained")
    axes = figure.add_subplot()
    for index, (method, runs) in enumerate(sources.full_size_runs().items()):
        style: dict[str, Any] = {"color": plots.COLORS[index], "zorder": 10 - index}
        for run in runs:
            if "rows" in run:
                curve = [100 * accuracy for accuracy in run["rows"]["local_accuracy_mean"]]
                axes.plot(records.communication_rounds(run), curve, linewidth=1.2, **style)
        final = [100 * run["summary"]["local_accuracy_mean"] for run in runs]
        rounds = [records.communication_rounds(runs[0])[-1]] * len(runs)
        label = f"{method}: {', '.join(f'{accuracy:.1f}%' for accuracy in final)}"
        axes.plot(rounds, final, plots.marker(index), markersize=5, label=label, **style)
    axes.set_title("CIFAR-10 with ResNet-20 on a ring of 16 agents, alpha 0.01")
    axes.set(xlabel="communication rounds", ylabel="test accuracy of the own models (%)")
    axes.set(xlim=(0, None), ylim=(10, 100))
    axes.grid(alpha=0.3)
    axes.legend(title="final accuracy of each seed", loc="lower right")
    plots.save(figure, sources.ROOT / "docs/best_result.png", dpi=130)


if __name__ == "__main__":
    main()
