"""The result of each client, for the summary and the terminal."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ccl_jax.runs.preparation import Run
from ccl_jax.training.metrics import Metric

Results = dict[str, dict[str, Any]]

_MOST_LISTED = 5


def describe(run: Run, scores: Mapping[int, Mapping[str, float]]) -> Results:
    """Returns the entry "clients" of a summary, given the result of `Evaluation.by_client`."""
    problem, metrics, agent_of = (
        run.problem,
        run.config.metrics(),
        run.data.report["agent_by_client"],
    )
    assert problem.test.clients is not None
    sizes = np.bincount(problem.test.clients, minlength=len(problem.client_names))
    untested = {metric.name: math.nan for metric in metrics}
    results = {}
    for client, name in enumerate(problem.client_names):
        model = "own" if name in agent_of else "consensus"
        results[name] = {
            "agent": agent_of.get(name),
            "test_examples": int(sizes[client]),
            "evaluated_with": model if client in scores else None,
            **scores.get(client, untested),
        }
    return results


def notes(results: Results, metrics: Sequence[Metric]) -> Iterator[str]:
    """Yields the results that the keys own_* omit, and the clients on which a metric is undefined."""
    first = metrics[0]
    form = ".2%" if first.unit == "%" else "#.4g"
    if shared := [name for name in results if results[name]["evaluated_with"] == "consensus"]:
        values = [f"{results[name][first.name]:{form}} on {name}" for name in shared]
        yield (
            f"Clients without an agent of their own are evaluated with the consensus model. Its "
            f"{first.name} is {_listed(values)}. The entry clients of the summary has all results."
        )
    tested = [name for name in results if results[name]["evaluated_with"]]
    for metric in metrics:
        if names := [name for name in tested if math.isnan(results[name][metric.name])]:
            yield (
                f"The metric {metric.name} is undefined for {len(names):,} of {len(tested):,} clients "
                f"({_listed(names)}), so its mean and worst value over the clients do not cover them."
            )


def _listed(texts: Sequence[str]) -> str:
    return ", ".join(texts[:_MOST_LISTED]) + ", ..." * (len(texts) > _MOST_LISTED)
