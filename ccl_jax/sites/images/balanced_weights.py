"""Balanced class weights at a real site that masks its sums or is private.

The class totals come from a sum at the start of the run, when the step is already compiled. The
weights are therefore part of the state, which checkpoints store and a site that rejoins receives.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax.data.class_weights import BALANCED, class_weights
from ccl_jax.runs.preparation import Run, protection
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.secure_sums import total_of_all_sites
from ccl_jax.sites.images import disclosure
from ccl_jax.training.objective import CLASS_WEIGHTS
from ccl_jax.training.state import TrainState


def with_placeholder(state: TrainState, run: Run) -> TrainState:
    """Gives the state of all agents equal weights, if the run computes its weights at the start."""
    if not disclosure.sums_class_counts(run.config):
        return state
    weights = jnp.ones((run.config.agents, run.dataset.num_classes), jnp.float32)
    return state._replace(kept=state.kept | {CLASS_WEIGHTS: weights})


def with_shared_weights(
    state: TrainState, run: Run, exchange: Exchange, is_repeated: bool
) -> TrainState:
    """Replaces the placeholder, if there is one, by the weights for the images of all sites."""
    if CLASS_WEIGHTS not in state.kept:
        return state
    totals = _totals(run, exchange, is_repeated)
    weights = np.array(class_weights(BALANCED, run.dataset.class_names, totals), np.float32)
    stacked = trees.stack(weights, len(state.kept[CLASS_WEIGHTS]))
    return state._replace(kept=state.kept | {CLASS_WEIGHTS: stacked})


def _totals(run: Run, exchange: Exchange, is_repeated: bool) -> np.ndarray:
    labels, size, releases = run.dataset.train_labels, run.dataset.num_classes, run.data.releases
    site = exchange.here[0]
    if releases is None:
        exact = np.bincount(labels, minlength=size)
        return total_of_all_sites(exchange, "class counts", {site: [exact]})[0]
    counts = np.zeros(size)
    if releases.stored or not is_repeated:  # Otherwise, the site may have lost what it has sent.
        counts = releases.class_counts(labels, run.data.protected_groups, size)
        protection.save_releases(run.directory, releases)
    (totals,) = total_of_all_sites(
        exchange, "noisy class counts", {site: [counts]}, Protection.PRIVATE
    )
    return releases.usable_counts(totals, run.config.agents)


def weighted(run: Run, weights: Sequence[Any]) -> Run:
    """Returns the run with these class weights, which may be traced."""
    objective = dataclasses.replace(run.objective, class_weights=tuple(weights))
    return run.with_procedure(objective=objective)
