"""Translates the settings of a run into the arguments of the step's builder, `procedure.build`."""

import dataclasses
from fractions import Fraction
from typing import Any

from ccl_jax import algorithms, graphs
from ccl_jax._core import settings
from ccl_jax._core.settings import AUTO
from ccl_jax.graphs.topology import Topology
from ccl_jax.network import Network, Speeds
from ccl_jax.network.setup import TalkSettings
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import _speeds, python_objects
from ccl_jax.runs.preparation.python_objects import Objects, weights_for
from ccl_jax.training import default_rate, procedure, schedules
from ccl_jax.training.custom_loss import LossFn
from ccl_jax.training.objective import LossSettings, Objective
from ccl_jax.training.procedure import Procedure


@dataclasses.dataclass(frozen=True)
class Facts:
    """What a step depends on besides the settings. The defaults serve checks before data are read.

    Attributes:
      loss_fn: The loss; None for the cross-entropy.
      num_classes: The number of classes.
      steps: The steps of an epoch.
      sizes: The number of training examples of each agent.
      blocks: The number of blocks of agents on devices.
      sites: Whether the agents are at sites, which keep their data.
      speeds: The speeds, if they depend on the names of clients.
    """

    loss_fn: LossFn | None = None
    num_classes: int = 2
    steps: int | Fraction = 1
    sizes: tuple[int, ...] | None = None
    blocks: int = 1
    sites: bool = False
    speeds: Speeds | None = None


def make_procedure(
    config: Config, objects: Objects, facts: Facts, chooses_defaults: bool = False
) -> Procedure:
    """Builds the algorithm, the network, the objective and the schedule, and checks that they fit."""
    options = _network_options(config, facts)
    is_normless = config.norm == "none" or (config.norm is None and config.model == "lenet5")
    has_own_rate = {"optimizer", "schedule"} & set(python_objects.placeholders(config))
    built = procedure.build(
        *objects.algorithm(config, facts.steps, facts.sizes),
        objects.topology or make_topology(config),
        _objective(config, facts),
        objects.schedule or _schedule(config, facts),
        learning_rate=None if has_own_rate else config.lr,
        unnormalized_model=config.model if is_normless else None,
        chooses_defaults=chooses_defaults,
        **options,
    )
    choices = dataclasses.replace(built.choices, is_resumed=config.resume)
    return dataclasses.replace(built, choices=choices)


def outline(config: Config, loss_fn: LossFn | None) -> tuple[Network, Objective]:
    """Makes the checks of `make_procedure` without building the algorithm, which may start JAX."""
    facts, method = Facts(loss_fn), algorithms.get(config.algorithm)
    options = _network_options(config, facts)
    parts = (config.hyperparameters(), make_topology(config), _objective(config, facts))
    assembled = procedure.assemble(method, *parts, **options)
    _schedule(config, facts)
    return assembled


def with_defaults(config: Config, objects: Objects, facts: Facts) -> Config:
    """Returns the settings of a new run with the builder's choices, as config.json stores them."""
    if not (method := algorithms.get(config.algorithm)).gossips:
        return config.replace(weights=weights_for(config, method))
    built = make_procedure(config, objects, facts, chooses_defaults=True)
    is_given = "gossip_rate" in config.hyperparameters()
    rate = None if is_given else built.hyperparameters.get("gossip_rate")
    return _with_choices(config, built.network.topology, rate)


def with_gossip_defaults(config: Config, topology: Topology | None) -> Config:
    """Like `with_defaults`, without its checks.

    Without a topology, the weights stay open and the rate depends only on the compression.
    """
    rate = default_rate.choose(
        config.algorithm,
        config.hyperparameters(),
        config.compression,
        topology,
        config.gossip_steps,
    )
    return _with_choices(config, topology, rate)


def _with_choices(config: Config, topology: Topology | None, rate: float | None) -> Config:
    if rate is not None:
        config = config.replace(gossip_rate=rate)
    if topology is None or config.weights != AUTO:
        return config
    return config.replace(weights=topology.default_weights or "uniform")


def make_topology(config: Config) -> Topology:
    """Returns the communication graph of a run."""
    method = algorithms.get(config.algorithm)
    return graphs.make(
        config.topology,
        config.agents,
        weights=weights_for(config, method),
        stochastic=method.stochastic,
        seed=config.seed,
    )


def first_exact_step(config: Config, steps: int | Fraction) -> int:
    """Returns the step, counted from 0, with which the epoch `merge_at` begins."""
    assert config.merge_at is not None
    return int(steps * (config.merge_at - 1))


def _objective(config: Config, facts: Facts) -> Objective:
    return Objective(
        facts.num_classes,
        **settings.values(config, LossSettings),
        feature_losses=config.feature_losses(),
        loss_options=config.loss_options(),
        measure=config.measure_heterogeneity,
        lambda_warmup_steps=int(facts.steps * config.lambda_warmup_epochs),
        loss_fn=facts.loss_fn,
    )


def _schedule(config: Config, facts: Facts) -> Any:
    steps, warmup = (int(facts.steps * x) for x in (config.epochs, config.warmup_epochs))
    return schedules.make(config.schedule, config.lr, steps, warmup)


def _network_options(config: Config, facts: Facts) -> dict[str, Any]:
    if facts.sites and config.speeds() is not None:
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
    return {
        "compression": config.compression,
        "faults": config.faults(),
        "seed": config.seed,
        "gossip_batch_stats": config.gossip_batch_stats,
        "devices": facts.blocks,
        "average_from": None if config.merge_at is None else first_exact_step(config, facts.steps),
        "sites": facts.sites,
        "speeds": facts.speeds or _speeds.without_data(config),
        **settings.values(config, TalkSettings),
    }
