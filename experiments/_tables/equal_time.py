"""The manual's tables and figure of the study `equal_time_rivals`.

`python -m experiments._tables.equal_time` draws the figure.
"""

from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from ccl_jax import plots
from experiments._tables import sources
from experiments.study import figure_files
from experiments.study.effects import mean_effect
from experiments.study.figure_files import Drawing
from experiments.study.outcome import Outcome, Table, as_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_STUDY = "equal_time_rivals"
_NETWORKS = {
    "regions": "cloud regions",
    "slow-links": "slow links",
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
# Each change, with the method that has it and the method that does not.
_CHANGES = {
    "exact averages instead of gossip, with SGD": ("exact (SGD)", "gossip (SGD)"),
    "exact averages instead of gossip, with Muon": ("exact (Muon)", "gossip (Muon)"),
    "Muon instead of SGD, with exact averages": ("exact (Muon)", "exact (SGD)"),
    "SOAP instead of Muon, with exact averages": ("recommended preset", "exact (Muon)"),
}


def table() -> Table:
    """Returns the mean accuracy of the own and the consensus models, by method and network."""
    rows: dict[str, dict[str, str]] = {}
    for network, outcome in _outcomes().items():
        for cell, method in outcome.pairs:
            row = rows.setdefault(method, {"method": method})
            own, consensus = (outcome.spread(cell, method, name).mean for name in _MODEL_LABELS)
            row[network] = f"{100 * own:.1f} ({100 * consensus:.1f})"
    return as_table(list(rows.values()))


def effects() -> Table:
    """Returns how the own models' accuracy changes with the averaging and with the optimizer."""
    rows = []
    for change, methods in _CHANGES.items():
        row = {"change": change}
        for network, outcome in _outcomes().items():
            (cell,) = outcome.cells
            changed, baseline = (outcome.runs(cell, method) for method in methods)
            row[network] = mean_effect([(changed, baseline)], _OWN).difference.text(form=".1f")
        rows.append(row)
    return as_table(rows)


def drawing() -> Drawing:
    """Returns a panel for each network, and one for the classes of the slow and the fast agents."""
    panels = [
        (title, partial(_draw_panel, outcome, list(_MODEL_LABELS)))
        for title, outcome in _outcomes().items()
    ]
    slow_agents = sources.outcome(_STUDY, "slow-agents")
    draw_classes = partial(_draw_panel, slow_agents, list(_CLASS_LABELS))
    panels.append(("slow agents, by group of classes", draw_classes))
    legend = [(label, _STYLES[metric]) for metric, label in _LABELS.items()]
    title = "Accuracy at equal modelled time"
    return Drawing("equal_time", title, "", panels, height=3.6, legend=legend, shared="xy")


def _outcomes() -> dict[str, Outcome]:
    """Returns the results of each network, by a title that includes its time budget."""
    outcomes = {}
    for data, network in _NETWORKS.items():
        outcome = sources.outcome(_STUDY, data)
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
