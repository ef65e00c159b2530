"""Scores the final models of a task at a site, and compares them with training alone."""

import numpy as np

from ccl_jax.devices import hosts
from ccl_jax.runs import alone
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting import comparison
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

COMPARED = ("alone", "together", "difference", "low", "high")
"""The numbers that the entry "comparison" of the scores has for each metric."""


def score(run: Run, whose: str, variables: Variables) -> Row:
    """Is a `final_models.Score`, given the run."""
    scores = run.evaluation.of_one(variables)
    return {f"{whose}_{x.name}": scores[x.name] for x in run.config.metrics()}


def compare_with_alone(run: Run, consensus: Variables, stopping: alone.Stopping | None) -> Row:
    """Trains on this site's examples, and returns the further scores."""
    hosts.note(
        f"The joint model is saved in {run.directory.path}. Training alone for comparison; "
        "--noalone skips this."
    )
    try:
        model = alone.train(run.config, run.dataset, run.directory.path / "alone", stopping)
    except (ValueError, Diverged) as error:
        hosts.note(f"note: There is no comparison, because this site cannot train alone. {error}")
        return {}
    tests = comparison.TestSets(run, [np.arange(run.problem.test.size)])
    (before,) = tests.measure(model.variables, [[0]], model.evaluator)
    (after,) = tests.measure(consensus, [[0]])
    # Except for classes, the scale of a table's loss depends on the preprocessing.
    has_own_loss = model.evaluator is not None and run.problem.loss_fn is not None
    entries = {}
    for metric in (x for x in run.config.metrics() if not (has_own_loss and x.name == "loss")):
        found = comparison.compare(metric, before[metric.name], after[metric.name])
        size, interval = before[metric.name].size, found.difference[1:4]
        values = dict(zip(COMPARED, (found.alone, found.together, *interval), strict=True))
        entries[metric.name] = values | {"size": size, "verdict": found.verdict}
    return {"comparison": entries}
