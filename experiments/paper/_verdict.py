"""The mean effect of CCL over the grid points of several studies.

Grid points that share a seed also share initial parameters, and often a partition, so they are not
independent. The unit of the analysis is therefore the seed: its effect is the mean over all grid points,
and the confidence interval comes from the variation between seeds.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.statistics import Difference
from experiments.study import tuning
from experiments.study.outcome import Outcome, heading
from experiments.study.plan import identity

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
    """Averages over the grid points that have all seeds. A diverged run counts as chance accuracy."""
    seeds = {seed for outcome in outcomes for seed in outcome.study.seeds}
    # Two studies can contain the same grid point, which must count only once.
    points = {
        identity(outcome.study.config(METHOD, cell)): (
            outcome.runs(cell, METHOD),
            outcome.runs(cell, outcome.study.reference),
        )
        for outcome in outcomes
        if METHOD in outcome.study.methods
        for cell in outcome.study.cells
    }
    complete = [pair for pair in points.values() if all(seeds <= runs.keys() for runs in pair)]

    def means(side: int) -> dict[int, float]:
        return {
            seed: statistics.spread(
                [tuning.score(pair[side][seed], metric) for pair in complete]
            ).mean
            for seed in seeds
        }

    statuses = [run["status"] for pair in complete for runs in pair for run in runs.values()]
    difference = statistics.paired(means(0), means(1))
    return Effect(
        difference, len(complete), len(points) - len(complete), statuses.count("diverged")
    )


def text(outcomes: Sequence[Outcome]) -> str:
    """Describes the effect on every metric. Returns "" if no grid point is complete."""
    most_seeds = max(len(outcome.study.seeds) for outcome in outcomes)
    fewer_seeds = [x.study.data for x in outcomes if len(x.study.seeds) < most_seeds]
    outcomes = [x for x in outcomes if x.study.data not in fewer_seeds]
    study = outcomes[0].study
    effects = {metric: effect(outcomes, metric) for metric in study.metrics}
    first = effects[study.metrics[0]]
    if not first.included:
        return ""
    lines = [
        f"{METHOD} minus {study.reference} in points, with its 95% confidence interval "
        f"(grid points: {first.included}; seeds: {first.difference.n}):"
    ]
    for metric, (difference, *_) in effects.items():
        verdict = difference.verdict_on_accuracy
        lines.append(f"  {heading(metric, unit=False)}: {difference.text()}, {verdict}")
    if first.diverged:
        lines.append(f"Diverged runs, which count as chance accuracy: {first.diverged}.")
    if first.omitted:
        lines.append(f"Unfinished grid points, which are omitted: {first.omitted}.")
    if fewer_seeds:
        lines.append(f"Rows with fewer seeds, which are omitted: {', '.join(fewer_seeds)}.")
    return "\n".join(lines)
