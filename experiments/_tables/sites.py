"""The tables of the benchmarks `_sites` and `_masking`."""

import statistics
from collections.abc import Sequence
from typing import Any

from experiments.study.outcome import Table

Record = dict[str, Any]

_SETTINGS = ("kind", "sites", "layers", "steps")

# The heading and the format of each cost.
_COSTS = {
    "seconds": ("processor seconds per step", ".3f"),
    "gigabytes": ("peak memory, GB", ".2f"),
    "megabytes_sent": ("MB sent per step", ".1f"),
}


def costs(records: Sequence[Record]) -> Table:
    """Returns the median costs of each case, with their ratios to those of the first case."""
    by_case: dict[tuple[str, ...], list[Record]] = {}
    for record in records:
        case = tuple(str(record[setting]) for setting in _SETTINGS)
        by_case.setdefault(case, []).append(record)
    medians = {case: _median_costs(of_case) for case, of_case in by_case.items()}
    first = next(iter(medians.values()))
    rows = []
    for case, cost in medians.items():
        row = list(case)
        for name, (_, style) in _COSTS.items():
            cell = format(cost[name], style)
            if cost is not first:
                cell += f" ({cost[name] / first[name]:.2f})"
            row.append(cell)
        rows.append(row)
    return [*_SETTINGS, *(heading for heading, _ in _COSTS.values())], rows


def _median_costs(records: Sequence[Record]) -> dict[str, float]:
    """Returns the medians over the rounds of the largest costs of any site."""
    return {
        name: statistics.median(max(site[name] for site in x["costs"]) for x in records)
        for name in records[0]["costs"][0]
    }


def masking(records: Sequence[Record]) -> Table:
    """Returns the median processor seconds of both programs, and their ratio."""
    rows = []
    for peers in sorted({record["peers"] for record in records}):
        rounds = [record["seconds"] for record in records if record["peers"] == peers]
        seconds = {name: statistics.median(x[name] for x in rounds) for name in rounds[0]}
        comparison = ["", ""]
        if flower := seconds.get("flower"):
            comparison = [f"{flower:.3f}", f"{seconds['ccl_jax'] / flower:.2f}"]
        rows.append([str(peers), f"{seconds['ccl_jax']:.3f}", *comparison])
    return ["other sites", "ccl_jax, seconds", "Flower, seconds", "ratio"], rows
