"""Builds the network, the objective and the learning-rate schedule of a run."""

import dataclasses
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import optax

from ccl_jax import algorithms, privacy, tasks, training
from ccl_jax._core import settings
from ccl_jax.data.class_weights import class_weights
from ccl_jax.devices import parallel
from ccl_jax.network import Network
from ccl_jax.network.setup import TalkSettings
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import _small_agents, _speeds, run_data
from ccl_jax.runs.preparation._defaults import make_topology
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.training import assemble, schedules, secure_sums
from ccl_jax.training.custom_loss import LossFn
from ccl_jax.training.objective import LossSettings


def for_data(
    config: Config,
    data: run_data.Data,
    plan: parallel.Plan,
    objects: Objects,
    classes: Sequence[str],
) -> dict[str, Any]:
    """Returns the fields of a `Run` that follow from its settings and the division of its data."""
    steps = data.steps_per_epoch
    if steps * config.epochs >= 2**31:  # They are counted in int32.
        raise ValueError(
            f"epochs is {config.epochs}, and an epoch has {steps} steps; it must be at most "
            f"{(2**31 - 1) // steps}"
        )
    # A simulation of sites computes as they do, so that it is equal to the bit where devices are alike.
    sites = not data.location.shares_models
    network, objective, schedule = make_parts(
        config, objects, len(classes), steps, plan.blocks, sites, data
    )
    if config.dp_noise == privacy.SHARED:
        method = algorithms.get(config.algorithm)
        found = secure_sums.obstacles_of_step(method, network, objective, config.gossip_batch_stats)
        is_off = sites and not config.secure_sums
        secure_sums.require_for_shared_noise(found or [secure_sums.SWITCHED_OFF] * is_off)
    weights = class_weights(config.class_weights, classes, data.class_totals)
    algorithm, data = _small_agents.make_algorithm(config, objects, data, steps)
    return {
        "config": config,
        "data": data,
        "plan": plan,
        "objects": objects,
        "network": network,
        "algorithm": algorithm,
        "objective": dataclasses.replace(objective, class_weights=weights, privacy=data.privacy),
        "schedule": schedule,
        "steps": steps * config.epochs,
        "class_counts": data.report["samples_by_agent_and_class"],
    }


def make_parts(
    config: Config,
    objects: Objects,
    num_classes: int = 2,
    steps: int | Fraction = 1,
    blocks: int = 1,
    sites: bool = False,
    data: run_data.Data | None = None,
) -> tuple[Network, training.Objective, optax.Schedule]:
    """What depends neither on images nor on devices, checked to fit the method and each other.

    There are `steps` in an epoch, and `blocks` of agents, which may be at `sites` that keep their data.
    Without the `data`, whose clients a table of links may name, the result only serves as a check.
    """
    if sites and config.speeds() is not None:
        raise ValueError(
            "Sites measure their time instead of modelling it. Remove --seconds_per_step, "
            "--bandwidth_mbps and --latency_ms."
        )
    if config.budget_seconds is not None and config.seconds_per_step is None:
        raise ValueError(
            "--budget_seconds requires --seconds_per_step, the time that an agent computes per step."
        )
    if config.site_batch_size is not None and config.seconds_per_step is None:
        raise ValueError(
            "--site_batch_size=auto requires --seconds_per_step, the time that each agent computes per "
            "step with a whole batch."
        )
    if config.optimizer_share is not None and config.site_batch_size is None:
        raise ValueError("--optimizer_share requires --site_batch_size=auto. Add that flag.")
    topology = objects.topology or make_topology(config)
    objective = training.Objective(
        num_classes,
        **settings.values(config, LossSettings),
        feature_losses=config.feature_losses(),
        loss_options=config.loss_options(),
        measure=config.measure_heterogeneity,
        lambda_warmup_steps=int(steps * config.lambda_warmup_epochs),
        loss_fn=_loss_fn(config, data),
    )
    network, objective = assemble(
        algorithms.get(config.algorithm),
        config.hyperparameters(steps),
        topology,
        objective,
        compression=config.compression,
        faults=config.faults(),
        seed=config.seed,
        gossip_batch_stats=config.gossip_batch_stats,
        devices=blocks,
        average_from=None if config.merge_at is None else first_exact_step(config, steps),
        sites=sites,
        speeds=_speeds.of(config, data),
        **settings.values(config, TalkSettings),
    )
    schedule = objects.schedule or schedules.make(
        config.schedule, config.lr, int(steps * config.epochs), int(steps * config.warmup_epochs)
    )
    return network, objective, schedule


def _loss_fn(config: Config, data: run_data.Data | None) -> LossFn | None:
    if data is not None and isinstance(data.dataset, tasks.TaskDataset):
        return data.dataset.task.loss_fn
    if config.task is None:
        return None
    return tasks.get(config.task).for_labels(config.regression, config.label_column).loss_fn


def first_exact_step(config: Config, steps: int | Fraction) -> int:
    """Returns the step, counted from 0, with which the epoch `merge_at` begins."""
    assert config.merge_at is not None
    return int(steps * (config.merge_at - 1))
