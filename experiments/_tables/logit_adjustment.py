"""The tables of the study of logit adjustment."""

from collections.abc import Sequence
from statistics import fmean
from typing import Any

from experiments._tables import ccl_cost, sources
from experiments.study.outcome import Outcome, Table, as_table


def gains() -> Table:
    """Returns the gain and the cost of CCL and of logit adjustment, for short and long training."""
    short = sources.outcome("logit_adjustment", "cifar10")
    long = sources.outcome("logit_adjustment", "cifar10-long")
    rows = [_row("CIFAR-10, 5 epochs, mean of 8 grid points", short, short.cells)]
    for cell in long.cells:
        (name,) = cell
        same = [other for other in short.cells if ", ".join(other) == name]
        rows.append(_row(f"CIFAR-10, 5 epochs, {name}", short, same))
        rows.append(_row(f"CIFAR-10, 30 epochs, {name}", long, [cell]))
    cifar100 = sources.outcome("logit_adjustment", "cifar100")
    rows.append(_row("CIFAR-100, 25 epochs, mean of 2 grid points", cifar100, cifar100.cells))
    return as_table(rows)


def _row(name: str, outcome: Outcome, cells: Sequence[tuple[str, ...]]) -> dict[str, str]:
    row = {"training": name}
    for method in ("CCL", "Logit adjustment"):
        points = [outcome.point(cell, method) for cell in cells]
        row[f"{method}: gain"] = ccl_cost.difference(points)
        row[f"{method}: operations"] = ccl_cost.relative_operations(points)
    return row


def choice() -> Table:
    """Returns the validation accuracy of each candidate at each grid point, with the best mean first."""
    accuracies: dict[str, dict[str, float]] = {}
    for record in sources.read("logit_adjustment/choice.jsonl"):
        settings = record["settings"]
        graph = "Dyck 32" if settings.get("topology") == "dyck" else "ring 16"
        of_candidate = accuracies.setdefault(_candidate(settings), {})
        of_candidate[f"{graph}, {settings['epochs']} epochs"] = record["summary"][
            "consensus_accuracy"
        ]
    rows = []
    for name, values in sorted(accuracies.items(), key=lambda item: -fmean(item[1].values())):
        cells = dict(sorted(values.items())) | {"mean": fmean(values.values())}
        rows.append({"candidate": name} | {key: f"{100 * x:.1f}" for key, x in cells.items()})
    return as_table(rows)


def _candidate(settings: dict[str, Any]) -> str:
    """Fading was the default when these runs were made."""
    if "logit_adjustment" not in settings:
        return "no adjustment"
    form = "fading" if settings.get("fade_logit_adjustment", True) else "constant"
    return f"τ = {settings['logit_adjustment']:g}, {form}"
