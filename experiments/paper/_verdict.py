"""The mean effect of CCL over the grid points of several studies."""

from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.statistics import Difference
from experiments.study import effects
from experiments.study.outcome import Outcome, heading
from experiments.study.run_identity import identity

METHOD = "CCL"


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


def effect(outcomes: Sequence[Outcome], metric: str) -> Effect:
    """Pools the grid points of the studies. For one study, this is the mean in its report."""
    # Two studies can contain the same grid point, which must count only once.
    points: dict[str, effects.Point] = {}
    for outcome in outcomes:
        for cell in outcome.study.cells if METHOD in outcome.study.methods else ():
            key = identity(outcome.study.config(METHOD, cell))
            if key not in points or not all(points[key]):
                points[key] = outcome.point(cell, METHOD)
    difference, included, diverged = effects.mean_effect(list(points.values()), metric)
    return Effect(difference, len(included), len(points) - len(included), sum(diverged))


def _describe(difference: Difference) -> str:
    text = f"{difference.text()}, {difference.verdict_on_accuracy}"
    if difference.seeds_needed:
        text += f"; it takes {difference.seeds_needed_text()} {statistics.SEEDS_NEEDED}"
    return text


def text(outcomes: Sequence[Outcome]) -> str:
    """Describes the effect on every metric. Returns "" if there is no pair of runs yet."""
    most_seeds = max(len(outcome.study.seeds) for outcome in outcomes)
    fewer_seeds = [x.study.data for x in outcomes if len(x.study.seeds) < most_seeds]
    outcomes = [x for x in outcomes if x.study.data not in fewer_seeds]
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
    if first.diverged:
        lines.append(f"Diverged runs, which count as chance accuracy: {first.diverged}.")
    if first.omitted:
        lines.append(f"Unfinished grid points, which are omitted: {first.omitted}.")
    if fewer_seeds:
        lines.append(f"Rows with fewer seeds, which are omitted: {', '.join(fewer_seeds)}.")
    return "\n".join(lines)
