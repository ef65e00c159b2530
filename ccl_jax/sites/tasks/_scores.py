"""Scores and saves the final models of a site."""

import json

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.devices import hosts
from ccl_jax.runs import alone, personal
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting import comparison
from ccl_jax.runs.storage import personal_file, site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.arrays import (
    SiteResult,
    load_site_model,
)
from ccl_jax.sites.tasks._setup import problem_of
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.library.evaluation import evaluation_params
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

FILE = "scores.json"

COMPARED = ("alone", "together", "difference", "low", "high")
"""The numbers that the entry "comparison" of the scores has for each metric."""


def evaluate(run: Run, result: SiteResult, ended: RunDirectory) -> tuple[Variables, Variables, Row]:
    """Returns the trained variables of the own model and the consensus model, and their scores.

    If a validation has selected a model, both are that one.
    """
    consensus, step = result.consensus, problem_of(run).parts_of(run).step
    stacked = evaluation_params(step, result.state), result.state.model_state
    own = consensus if run.config.final_merge else jax.tree.map(lambda x: x[0], stacked)
    row: Row = {"step": result.summary["steps"], "epoch": run.config.epochs}
    if best := result.summary.get("best_validation"):
        own = consensus = load_site_model(ended.path / "best.npz", *consensus)
        row = {"step": best["step"], "epoch": -(-best["step"] // run.data.steps_per_epoch)}
    own, consensus = map(run.problem.predictor.trained, (own, consensus))
    row["test_examples"] = run.problem.test.size
    row |= _score(run, "own", own) | _score(run, "consensus", consensus)
    return own, consensus, row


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
    (before,), (after,) = (tests.measure(x, [[0]]) for x in (model, consensus))
    entries = {}
    for metric in run.config.metrics():
        found = comparison.compare(metric, before[metric.name], after[metric.name])
        size, interval = before[metric.name].size, found.difference[1:4]
        values = dict(zip(COMPARED, (found.alone, found.together, *interval), strict=True))
        entries[metric.name] = values | {"size": size, "verdict": found.verdict}
    return {"comparison": entries}


def save(run: Run, own: Variables, consensus: Variables, row: Row, site: int) -> Row:
    """Saves the final models and their scores, and adds a personal model if that is requested."""
    earlier = run.directory.read_json(FILE) if (run.directory.path / FILE).exists() else {}
    is_repeated = earlier.get("step") == row["step"] and "comparison" in earlier
    kept = {"comparison": earlier["comparison"]} if is_repeated else {}
    run.directory.write_json(FILE, row | kept)
    problem_of(run).write_frozen(run)
    site_task_file.write_models(run.directory, own, consensus, row)
    # An existing personal model must stay that of the final models.
    if run.config.personalize or (run.directory.path / personal_file.NAME).exists():
        scores = _personalize(run, own, site, row["step"])
        personal.note_if_memorized(row | {"train_loss": _final_training_loss(run)})
        row = row | scores
        run.directory.write_json(FILE, row | kept)
    return row | kept


def _final_training_loss(run: Run) -> float | None:
    """Returns the mean loss of this site's batches in the last epoch; None if none is recorded."""
    lines = (run.directory.path / "metrics.jsonl").read_bytes().splitlines()
    rows = map(json.loads, lines[-run.data.steps_per_epoch :])
    losses = [row["loss"] for row in rows if row.get("samples") and row.get("loss") is not None]
    return float(np.mean(losses)) if losses else None


def _personalize(run: Run, own: Variables, site: int, step: int) -> Row:
    """Computes and saves the personal model of this site, and returns its scores."""
    stacked = trees.stack(own, 1)
    params, choices = personal.compute(run, [site], stacked)
    personal_file.write(run.directory, step, stacked[0], params)
    variables = (jax.tree.map(lambda x: x[0], params), own[1])
    return _score(run, "personal", variables) | {personal.ENTRY: choices}


def _score(run: Run, whose: str, variables: Variables) -> Row:
    scores = run.evaluation.of_one(variables)
    return {f"{whose}_{x.name}": scores[x.name] for x in run.config.metrics()}
