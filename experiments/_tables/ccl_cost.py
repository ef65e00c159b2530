"""The gains of CCL and of its one-neighbour variant after longer training, with their costs."""

from collections.abc import Sequence
from statistics import fmean

from experiments._tables import sources
from experiments.study import effects
from experiments.study.outcome import Table, as_table
from experiments.study.scores import Runs

_BASELINE = "QG-DSGDm-N"
_LONGER_BASELINE = "QG-DSGDm-N, 40 epochs"
_VARIANT = "One neighbour (our variant)"
_COMPARISONS = (
    ("CCL", _BASELINE),
    (_VARIANT, _BASELINE),
    (_LONGER_BASELINE, _BASELINE),
    ("CCL", _LONGER_BASELINE),
    (_VARIANT, _LONGER_BASELINE),
)


def table() -> Table:
    """Returns the differences in consensus accuracy at each grid point, and their mean."""
    outcome = sources.outcome("ccl_cost", "cifar10-long")
    rows = []
    for method, baseline in _COMPARISONS:
        points = [
            (outcome.runs(cell, method), outcome.runs(cell, baseline)) for cell in outcome.cells
        ]
        row = {"method": method, "baseline": baseline, "operations": relative_operations(points)}
        for (label,), point in zip(outcome.cells, points, strict=True):
            row[label] = difference([point])
        rows.append(row | {"mean": difference(points)})
    return as_table(rows)


def difference(points: Sequence[effects.Point]) -> str:
    """Formats the mean gain in consensus accuracy over some grid points, with its interval."""
    return effects.mean_effect(points, "consensus_accuracy").difference.text()


def relative_operations(points: Sequence[effects.Point]) -> str:
    """Formats a method's operations as a multiple of its baseline's, or the range of multiples."""
    ratios = [_operations(runs) / _operations(baseline) for runs, baseline in points]
    lowest = f"{min(ratios):.2f}×"
    highest = f"{max(ratios):.2f}×"
    return lowest if lowest == highest else f"{lowest} to {highest}"


def _operations(runs: Runs) -> float:
    """Returns one agent's floating-point operations in a complete run."""
    complete = [run for run in runs.values() if run["status"] == "done"]
    return fmean(run["cost"]["flops"] * run["summary"]["steps"] for run in complete)
