"""The mean difference between a method and its baseline over several grid points.

Grid points that share a seed also share initial parameters, and often a partition, so they are not
independent. The unit of the analysis is therefore the seed: its effect is the mean over the grid points,
and the confidence interval comes from the variation between seeds and between parts of the test set.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from ccl_jax.runs.reporting import statistics
from ccl_jax.training import jackknife
from experiments.study import _quantities, sample_sizes, scores
from experiments.study._quantities import Quantity
from experiments.study.scores import Runs

Point = tuple[Runs, Runs]
"""The runs of a method and of its baseline at one grid point."""


class Effect(NamedTuple):
    """A method minus its baseline.

    Attributes:
      difference: The mean over seeds, with its confidence interval.
      included: The indices of the grid points in the mean.
      diverged: The number of paired runs that diverged, for the method and for its baseline.
    """

    difference: statistics.Difference
    included: list[int]
    diverged: tuple[int, int]


def mean_effect(points: Sequence[Point], metric: str | Quantity) -> Effect:
    """Averages the paired differences over grid points.

    In an unfinished study, the mean uses the largest set of seeds that any grid point has, and omits the
    grid points that lack one of them. Grid points that share a run count as one. A metric
    that is given by its key is one of runs on images.
    """
    quantity = _quantities.of(metric) if isinstance(metric, str) else metric
    paired = [method.keys() & baseline.keys() for method, baseline in points]
    seeds = max(paired, key=lambda each: (len(each), paired.count(each)), default=set())
    included = [index for index, each in enumerate(paired) if each and each == seeds]
    groups = _groups([points[index] for index in included])
    means, parts, diverged = [], [], []
    for side in (0, 1):
        of_side = [[point[side] for point in group] for group in groups]
        means.append(_means(of_side, lambda runs: scores.values(runs, quantity.key), fmean))
        parts.append(_means(of_side, lambda runs: scores.parts(runs, quantity.key), _mean_by_part))
        runs = (points[index][side][seed] for index in included for seed in seeds)
        diverged.append(scores.count_diverged(runs))
    if not quantity.uses_test_set or all(_ids(one) == _ids(other) for one, other in points):
        difference = statistics.paired(*means)
    else:
        size = _size(groups, quantity)
        difference = statistics.paired_on_test_set(means[0], means[1], size, (parts[0], parts[1]))
    return Effect(difference, included, (diverged[0], diverged[1]))


def _ids(runs: Runs) -> set[str]:
    return {record["id"] for record in runs.values()}


def _size(groups: Sequence[Sequence[Point]], quantity: Quantity) -> float | None:
    """Grid points often share their test set, so their standard errors are averaged, not reduced."""
    sizes = [
        sample_sizes.effective([x for runs in group[0] for x in runs.values()], quantity)
        for group in groups
    ]
    errors = [size**-0.5 for size in sizes if size]
    return fmean(errors) ** -2 if errors else None


def _groups(points: Sequence[Point]) -> list[list[Point]]:
    """Groups the grid points that share a run of the method or of the baseline.

    For example, RelaySGD runs on the same chain for all graphs with 32 agents.
    """
    graph = nx.Graph()
    first_point: dict[tuple[int, str], int] = {}
    for index, point in enumerate(points):
        for side, runs in enumerate(point):
            for record in runs.values():
                graph.add_edge(index, first_point.setdefault((side, record["id"]), index))
    return [[points[index] for index in sorted(group)] for group in nx.connected_components(graph)]


def _means(
    groups: Sequence[Sequence[Runs]],
    by_seed: Callable[[Runs], Mapping[int, Any]],
    mean: Callable[[list[Any]], Any],
) -> dict[int, Any]:
    """Returns the mean over groups for each seed that has a value at every grid point."""
    by_id: dict[str, Any] = {}
    seeds = []
    for runs in itertools.chain.from_iterable(groups):
        values = by_seed(runs)
        by_id |= {runs[seed]["id"]: value for seed, value in values.items()}
        seeds.append(set(values))

    def group_mean(group: Sequence[Runs], seed: int) -> Any:
        return mean([by_id[run] for run in dict.fromkeys(runs[seed]["id"] for runs in group)])

    common = sorted(set.intersection(*seeds)) if seeds else []
    return {seed: mean([group_mean(group, seed) for group in groups]) for seed in common}


def _mean_by_part(parts: Sequence[Sequence[float]]) -> np.ndarray:
    return jackknife.aligned(parts).mean(axis=0)
