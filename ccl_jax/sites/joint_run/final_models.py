"""Selects, saves and personalizes the final models of a site."""

import json
from collections.abc import Callable

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.runs import personal
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.storage import personal_file, site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.arrays import SiteResult, load_site_model
from ccl_jax.training.library.evaluation import evaluation_params
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

FILE = "scores.json"

Score = Callable[[str, Variables], Row]
"""Returns the test scores of the "own", the "consensus" or the "personal" model."""


def select(
    run: Run, parts: StepParts, result: SiteResult, ended: RunDirectory
) -> tuple[Variables, Variables, Row]:
    """Returns the trained variables of the own model and the consensus model, and their position.

    If a validation has selected a model, both are that one.
    """
    consensus = result.consensus
    stacked = evaluation_params(parts.step, result.state), result.state.model_state
    own = consensus if run.config.final_merge else jax.tree.map(lambda x: x[0], stacked)
    row: Row = {"step": result.summary["steps"], "epoch": run.config.epochs}
    if best := result.summary.get("best_validation"):
        own = consensus = load_site_model(ended.path / "best.npz", *consensus)
        row = {"step": best["step"], "epoch": -(-best["step"] // run.data.steps_per_epoch)}
    own, consensus = map(run.problem.predictor.trained, (own, consensus))
    return own, consensus, row | {"test_examples": run.problem.test.size}


def save(run: Run, own: Variables, consensus: Variables, row: Row, site: int, score: Score) -> Row:
    """Saves the final models and their scores, and adds a personal model if that is requested."""
    earlier = run.directory.read_json(FILE) if (run.directory.path / FILE).exists() else {}
    is_repeated = earlier.get("step") == row["step"] and "comparison" in earlier
    kept = {"comparison": earlier["comparison"]} if is_repeated else {}
    run.directory.write_json(FILE, row | kept)
    site_task_file.write_models(run.directory, own, consensus, row)
    # An existing personal model must stay that of the final models.
    if run.config.personalize or (run.directory.path / personal_file.NAME).exists():
        scores = _personalize(run, own, site, row["step"], score)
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


def _personalize(run: Run, own: Variables, site: int, step: int, score: Score) -> Row:
    """Computes and saves the personal model of this site, and returns its scores."""
    stacked = trees.stack(own, 1)
    params, choices = personal.compute(run, [site], stacked)
    personal_file.write(run.directory, step, stacked[0], params)
    variables = (jax.tree.map(lambda x: x[0], params), own[1])
    return score("personal", variables) | {personal.ENTRY: choices}
