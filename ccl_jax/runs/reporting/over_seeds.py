"""The table of results behind commands with several seeds, `experiments.compare` and studies.

The entry of a run is its summary. That of a diverged run has the key "diverged", and the levels at which
the run counts (see `chance`). Means and paired differences use the `values` of each method.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from ccl_jax.runs.reporting import chance, curves, statistics
from ccl_jax.runs.storage import task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import jackknife
from ccl_jax.training.metrics import Metric
from ccl_jax.training.progress import Row

Summary = Mapping[str, Any]

Runs = Mapping[int, Summary]
"""The runs of one method, by seed."""


def values(runs: Runs, key: str) -> dict[int, float]:
    """Returns the values that count in a mean or a difference, by seed. Undefined ones are omitted."""
    defined = {seed: run[key] for seed, run in sorted(runs.items()) if _is_defined(run.get(key))}
    finished = {seed for seed, run in runs.items() if "diverged" not in run}
    # If no finished run has this value, a mean would consist of the failures alone.
    return {} if finished and finished.isdisjoint(defined) else defined


def parts(runs: Runs, key: str) -> statistics.Parts:
    """Returns the `values` on the parts of the test set, for the seeds that have recorded them."""
    # A diverged run counts the same on all parts, and only the variation over the parts matters.
    constant = [0.0] * jackknife.MANY_PARTS
    by_seed = {
        seed: constant if "diverged" in runs[seed] else runs[seed].get(jackknife.KEY, {}).get(key)
        for seed in values(runs, key)
    }
    return {seed: each for seed, each in by_seed.items() if each is not None}


def difference(runs: Runs, reference: Runs, metric: Metric) -> statistics.Difference:
    """Returns the paired difference of two methods in the mean over the agents' own models."""
    key = f"local_{metric.name}_mean"
    examples = _test_size([*runs.values(), *reference.values()]) if metric.unit == "%" else None
    on_parts = parts(runs, key), parts(reference, key)
    return statistics.paired_on_test_set(
        values(runs, key), values(reference, key), examples, on_parts
    )


def _test_size(runs: Sequence[Summary]) -> int | None:
    if sizes := [run[statistics.TEST_SIZE] for run in runs if run.get(statistics.TEST_SIZE)]:
        return min(sizes)
    measured = (run.get("consensus_accuracy") for run in runs if "diverged" not in run)
    return statistics.infer_test_size(measured)


def at_most_worst(
    levels: Mapping[str, float], finished: Sequence[Summary], signs: Mapping[str, int]
) -> dict[str, float]:
    """Returns the levels of a diverged run, none of which is better than a finished run.

    Args:
      levels: The chance level of each key that has one.
      finished: The runs that it is compared with.
      signs: For each key that can end worse than chance, the factor that makes higher values better.
    """
    bounded = dict(levels)
    for key, sign in signs.items():
        if known := [run[key] for run in (levels, *finished) if _is_defined(run.get(key))]:
            bounded[key] = min(known) if sign > 0 else max(known)
    return bounded


def of_diverged(
    directory: RunDirectory, dataset: str, reason: str, finished: Sequence[Summary]
) -> dict[str, Any]:
    """Returns the entry of a stored run that diverged, next to some finished runs."""
    stored = task_file.read(directory)
    signs = {key: x.sign for x in stored.metrics for key in x.keys} if stored else {}
    levels = chance.summary(chance.read(directory, dataset))
    return {**at_most_worst(levels, finished, signs), "diverged": reason}


def continued(
    rows: Sequence[Sequence[Row]], summaries: Sequence[Summary], metric: Metric
) -> list[list[Row]]:
    """Returns the curves of a method's seeds. Each diverged run continues at its own levels."""
    return [
        curves.continue_at_chance(rows, summary, metric)[index]
        for index, summary in enumerate(summaries)
    ]


def _is_defined(value: object) -> bool:
    """An undefined metric is NaN in memory, and None after it was stored."""
    return value is not None and not (isinstance(value, float) and math.isnan(value))
