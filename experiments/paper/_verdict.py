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
    """

    difference: Difference
    included: int
    omitted: int


def effect(outcomes: Sequence[Outcome], metric: str) -> Effect:
    """Averages over the grid points that have all seeds. A diverged run counts as chance accuracy."""
    seeds = sorted({seed for outcome in outcomes for seed in outcome.study.seeds})
    by_point: dict[str, dict[int, float]] = {}
    for outcome in outcomes:
        study = outcome.study
        for cell in study.cells if METHOD in study.methods else ():
            own, baseline = outcome.runs(cell, METHOD), outcome.runs(cell, study.reference)
            # Two studies can contain the same grid point, which must count only once.
            by_point[identity(study.config(METHOD, cell))] = {
                seed: tuning.score(own[seed], metric) - tuning.score(baseline[seed], metric)
                for seed in own.keys() & baseline.keys()
            }
    complete = [point for point in by_point.values() if len(point) == len(seeds)]
    means = {seed: statistics.spread([point[seed] for point in complete]).mean for seed in seeds}
    difference = statistics.paired(means, dict.fromkeys(seeds, 0.0))
    return Effect(difference, len(complete), len(by_point) - len(complete))


def text(outcomes: Sequence[Outcome]) -> str:
    """Describes the effect on every metric. Returns "" if no grid point is complete."""
    study = outcomes[0].study
    effects = {metric: effect(outcomes, metric) for metric in study.metrics}
    first, included, omitted = effects[study.metrics[0]]
    if not included:
        return ""
    lines = [
        f"{METHOD} minus {study.reference} in points, with its 95% confidence interval "
        f"(grid points: {included}; seeds: {first.n}):"
    ]
    for metric, (difference, _, _) in effects.items():
        verdict = difference.verdict_on_accuracy
        lines.append(f"  {heading(metric, unit=False)}: {difference.text()}, {verdict}")
    if omitted:
        lines.append(f"Grid points that are left out because they lack a seed: {omitted}.")
    return "\n".join(lines)
