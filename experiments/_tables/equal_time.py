"""The manual's table and figure of the study `equal_time`.

`python -m experiments._tables.equal_time` draws the figure.
"""

from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from ccl_jax import plots
from experiments._tables import sources
from experiments.study import figure_files
from experiments.study.figure_files import Drawing
from experiments.study.outcome import Outcome, Table, as_table, show_spread

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_NETWORKS = {
    "regions": "cloud regions",
    "slow-links": "links of 20 Mbit/s",
    "slow-agents": "slow agents",
}
_OWN = "local_accuracy_mean"
_MODEL_LABELS = {_OWN: "own models", "consensus_accuracy": "consensus model"}
_CLASS_LABELS = {
    "local_accuracy_slow_classes": "own models, classes of slow agents",
    "local_accuracy_fast_classes": "own models, classes of fast agents",
}
_LABELS = _MODEL_LABELS | _CLASS_LABELS
_STYLES: dict[str, dict[str, Any]] = {
    metric: {"color": plots.COLORS[index], "marker": plots.marker(index), "linestyle": ""}
    for index, metric in enumerate(_LABELS)
}


def table() -> Table:
    """Returns the accuracy of the agents' own models, by method and network."""
    rows: dict[str, dict[str, str]] = {}
    for title, outcome in _outcomes().items():
        for cell, method in outcome.pairs:
            row = rows.setdefault(method, {"method": method})
            row[title] = show_spread(outcome.spread(cell, method, _OWN), _OWN)
    return as_table(list(rows.values()))


def drawing() -> Drawing:
    """Returns a panel for each network, and one for the classes of the slow and the fast agents."""
    panels = [
        (title, partial(_draw_panel, outcome, list(_MODEL_LABELS)))
        for title, outcome in _outcomes().items()
    ]
    slow_agents = sources.outcome("equal_time", "slow-agents")
    draw_classes = partial(_draw_panel, slow_agents, list(_CLASS_LABELS))
    panels.append(("classes of slow and fast agents", draw_classes))
    legend = [(label, _STYLES[metric]) for metric, label in _LABELS.items()]
    return Drawing(
        "equal_time", "Accuracy at equal modelled time", "", panels, legend=legend, shared="xy"
    )


def _outcomes() -> dict[str, Outcome]:
    """Returns the results of each network, by a title that includes its time budget."""
    outcomes = {}
    for data, network in _NETWORKS.items():
        outcome = sources.outcome("equal_time", data)
        outcomes[f"{network}, after {outcome.study.defaults.budget_seconds:g} s"] = outcome
    return outcomes


def _draw_panel(outcome: Outcome, metrics: list[str], axes: "Axes") -> None:
    """Draws one row per method, with a point for every seed of each metric."""
    # The panels share their labels, so the rows follow the plan and not the available runs.
    methods = list(outcome.study.methods)
    offsets = np.linspace(-0.15, 0.15, len(metrics))
    for cell, method in outcome.pairs:
        row = methods.index(method)
        for offset, metric in zip(offsets, metrics, strict=True):
            accuracies = [100 * value for value in outcome.values(cell, method, metric).values()]
            axes.plot(accuracies, [row + offset] * len(accuracies), alpha=0.7, **_STYLES[metric])
    axes.set_yticks(range(len(methods)), methods)
    axes.set(xlabel="test accuracy (%), one point per seed", ylim=(len(methods) - 0.5, -0.5))


def main() -> None:
    """Writes the figure to docs/equal_time.png."""
    figure_files.write(drawing(), sources.ROOT / "docs/equal_time.png")


if __name__ == "__main__":
    main()
