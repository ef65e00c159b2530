"""The mean effect of CCL over the grid points of several studies."""

from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.statistics import Difference
from experiments.study import effects
from experiments.study.outcome import Outcome, heading
from experiments.study.run_identity import identity

METHOD = "CCL"
CLAIMED_POINTS = (0.2, 4)
"""The range of gains in the abstract of arXiv:2310.15890."""


class Costs(NamedTuple):
    """CCL's floating-point operations and bytes, as multiples of its baseline's."""

    operations: float
    bytes_sent: float


class Effect(NamedTuple):
    """CCL minus its baseline.

    Attributes:
      difference: The mean over seeds, with its confidence interval.
      included: The number of distinct grid points in the mean.
      omitted: The number of distinct grid points that lack a run for some seed.
      diverged: The number of diverged runs in the mean.
    """

    difference: Difference
    included: int
    omitted: int
    diverged: int


def distinct_points(outcomes: Sequence[Outcome]) -> dict[str, effects.Point]:
    """Returns the grid points by their labels. One that several studies contain is listed once."""
    points: dict[str, tuple[str, effects.Point]] = {}
    for outcome in outcomes:
        study = outcome.study
        for cell in study.cells if METHOD in study.methods else ():
            key = identity(study.config(METHOD, cell))
            if key not in points or not all(points[key][1]):
                points[key] = (", ".join([study.data, *cell]), outcome.point(cell, METHOD))
    return dict(points.values())


def with_most_seeds(outcomes: Sequence[Outcome]) -> list[Outcome]:
    """Returns the studies that enter the mean, whose interval needs the same seeds at every point."""
    most_seeds = max(len(outcome.study.seeds) for outcome in outcomes)
    return [outcome for outcome in outcomes if len(outcome.study.seeds) == most_seeds]


def costs(point: effects.Point) -> Costs | None:
    """Returns the relative costs of a pair of runs that both reached their end, if there is one."""
    runs, baselines = point
    for seed in sorted(runs.keys() & baselines.keys()):
        pair = (runs[seed], baselines[seed])
        if all(run["status"] == "done" and run.get("cost", {}).get("flops") for run in pair):
            operations = [run["cost"]["flops"] for run in pair]
            sent = [run["summary"]["bytes_sent_per_agent"] for run in pair]
            return Costs(operations[0] / operations[1], sent[0] / sent[1])
    return None


def effect(outcomes: Sequence[Outcome], metric: str) -> Effect:
    """Pools the grid points of the studies. For one study, this is the mean in its report."""
    points = distinct_points(outcomes)
    difference, included, diverged = effects.mean_effect(list(points.values()), metric)
    return Effect(difference, len(included), len(points) - len(included), sum(diverged))


def _describe(difference: Difference) -> str:
    text = f"{difference.text()}, {difference.verdict_on_accuracy}"
    if difference.seeds_needed:
        text += f"; it takes {difference.seeds_needed_text()} {statistics.SEEDS_NEEDED}"
    return text


def _span(values: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys(f"{x:.2f}" for x in (min(values), max(values))))


def text(outcomes: Sequence[Outcome]) -> str:
    """Describes the effect on every metric. Returns "" if there is no pair of runs yet."""
    fewer_seeds = [x.study.data for x in outcomes if x not in with_most_seeds(outcomes)]
    outcomes = with_most_seeds(outcomes)
    study = outcomes[0].study
    first = effect(outcomes, study.metrics[0])
    if not first.included:
        return ""
    lines = [
        f"{METHOD} minus {study.reference} in points, with its 95% confidence interval "
        f"(grid points: {first.included}; seeds: {first.difference.n}):"
    ]
    for metric in study.metrics:
        pooled = effect(outcomes, metric).difference
        lines.append(f"  {heading(metric, unit=False)}: {_describe(pooled)}")
        by_row = {x.study.data: effect([x], metric).difference for x in outcomes}
        by_row = {row: difference for row, difference in by_row.items() if difference.n}
        if len(by_row) > 1:
            lines += [f"    {row} alone: {each.text()}" for row, each in by_row.items()]
    lines.append("The paper reports {} to {} points at its full size.".format(*CLAIMED_POINTS))
    if ratios := list(filter(None, map(costs, distinct_points(outcomes).values()))):
        operations, sent = map(_span, zip(*ratios, strict=True))
        lines.append(
            f"{METHOD} needs {operations} times the operations, and {sent} times the bytes."
        )
    if first.diverged:
        lines.append(f"Diverged runs, which count as chance accuracy: {first.diverged}.")
    if first.omitted:
        lines.append(f"Unfinished grid points, which are omitted: {first.omitted}.")
    if fewer_seeds:
        lines.append(f"Rows with fewer seeds, which are omitted: {', '.join(fewer_seeds)}.")
    return "\n".join(lines)
