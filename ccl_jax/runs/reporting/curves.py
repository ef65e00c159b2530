"""Curves of runs beside each other: the epochs that all have, and one curve for several seeds."""

import os
from collections.abc import Collection, Mapping, Sequence

from ccl_jax import plots
from ccl_jax.runs.reporting import statistics
from ccl_jax.training.progress import Row


def shared_epochs(runs: Sequence[Collection[int]]) -> list[int]:
    """The epochs in which all runs were evaluated that went on so far.

    How often a run is evaluated depends on its method and seed, and a rise that one curve alone can
    show would look like a result.
    """
    every = sorted({epoch for run in runs for epoch in run})
    return [epoch for epoch in every if all(epoch in run or epoch > max(run) for run in runs)]


def shared_points(curves: Sequence[Sequence[Row]]) -> list[list[Row]]:
    """The evaluations of `shared_epochs`, for each run.

    A single evaluation is a point, not a curve, and does not count; a run that shares none has its last.
    """
    found = [
        {row["epoch"]: row for row in rows if row.get("local_accuracy_mean") is not None}
        for rows in curves
    ]
    shared = set(shared_epochs([each for each in found if len(each) > 1]))
    return [
        [row for epoch, row in each.items() if epoch in shared] or list(each.values())[-1:]
        for each in found
    ]


def average(seeds: Sequence[Sequence[Row]]) -> list[Row]:
    """Means over seeds of all metrics, and as METRIC_std their standard deviations.

    Epochs that a seed lacks are left out.
    """
    epochs = [{row["epoch"]: row for row in rows} for rows in seeds]
    means = []
    for epoch in sorted(set.intersection(*map(set, epochs))):
        same = [each[epoch] for each in epochs]
        row: Row = {"epoch": epoch}
        for metric in [name for name in same[0] if name != "epoch"]:
            values = [x for each in same if isinstance(x := each.get(metric), (int, float))]
            if len(values) == len(seeds):
                _, row[metric], std = statistics.spread(values)
                row[f"{metric}_std"] = std if len(seeds) > 1 else 0.0
        means.append(row)
    return means


def of_seeds(seeds: Sequence[Sequence[Row]]) -> list[Row]:
    """As `average`, with the lowest and highest seed where a run has its lowest and highest agent."""
    rows = average(seeds)
    for row in rows:
        same = [each for seed in seeds for each in seed if each["epoch"] == row["epoch"]]
        for mean in ("local_accuracy_mean", "consensus_accuracy"):
            if mean in row:
                name, values = mean.removesuffix("_mean"), [each[mean] for each in same]
                row |= {f"{name}_min": min(values), f"{name}_max": max(values)}
    return rows


def draw(
    methods: Mapping[str, Sequence[Sequence[Row]]],
    path: str | os.PathLike,
    title: str = "",
    local_steps: int = 1,
) -> None:
    """Draws test accuracy as `plots.accuracy_curves`, a curve for all seeds of a method.

    `methods` have the rows of metrics of each seed.
    """
    several = max(map(len, methods.values())) > 1
    found = shared_points([of_seeds(own) if several else own[0] for own in methods.values()])
    said = [title, "mean over seeds; band: lowest to highest seed" if several else ""]
    shown = dict(zip(methods, found, strict=True))
    plots.accuracy_curves(shown, path, "; ".join(filter(None, said)), local_steps)
