"""The tables of the study of logit adjustment."""

from statistics import fmean
from typing import Any

from experiments._tables import sources
from experiments.study.outcome import Table, as_table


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
