"""Chooses the mixing weights and the gossip rate of a run whose settings leave them open."""

from ccl_jax import algorithms, graphs
from ccl_jax.graphs.topology import Topology
from ccl_jax.runs.config import Config
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.preparation import _choices
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.settings import AUTO
from ccl_jax.training import default_rate, known_problems


def complete(config: Config, directory: RunDirectory, objects: Objects) -> Config:
    """Returns the settings with their defaults, or raises ValueError if these are known to fail.

    A stored run keeps the choices with which it began.
    """
    if config.resume and (directory.path / "config.json").exists():
        return config
    if not uses_weights(config):
        return config.replace(weights="uniform") if config.weights == AUTO else config
    topology = objects.topology or make_topology(config)
    chosen = with_gossip_defaults(config, topology)
    if config.gossip_rate is None:
        algorithm = objects.make_algorithm(chosen)
        choices = _choices.of(chosen).following(algorithm)
        known_problems.refuse_unstable_defaults(choices, algorithm, topology)
    return chosen


def make_topology(config: Config) -> Topology:
    """Returns the communication graph of a run."""
    is_unused = config.weights == AUTO and not uses_weights(config)
    return graphs.make(
        config.topology,
        config.agents,
        weights="uniform" if is_unused else config.weights,
        stochastic=algorithms.get(config.algorithm).stochastic,
        seed=config.seed,
    )


def uses_weights(config: Config) -> bool:
    """Whether the algorithm gossips. One that declares no capabilities is assumed to."""
    capabilities = algorithms.get(config.algorithm).capabilities
    return capabilities is None or capabilities.how == "gossip"


def with_gossip_defaults(config: Config, topology: Topology | None) -> Config:
    """Returns the settings with the chosen weights and gossip rate, as config.json stores them.

    Without a topology, the weights stay open and the rate depends only on the compression.
    """
    graph = topology if config.weights == AUTO else None
    rate = default_rate.choose(
        config.algorithm, config.hyperparameters(), config.compression, graph, config.gossip_steps
    )
    if rate is not None:
        config = config.replace(gossip_rate=rate)
    return config if graph is None else config.replace(weights=graph.default_weights or "uniform")
