"""Builds and checks all parts of a training step except the model.

The trainer and `make_train_step` both call `build`, so they accept and refuse the same settings.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any, TypeAlias

import optax

from ccl_jax import algorithms
from ccl_jax.algorithms import Algorithm, Method, capabilities, contracts
from ccl_jax.algorithms.base import Created
from ccl_jax.graphs.topology import Topology
from ccl_jax.losses import needs
from ccl_jax.network import Faults, Network, events, low_bit
from ccl_jax.network.compression import make as make_compressor
from ccl_jax.training import default_rate, known_problems, private_step, secure_sums
from ccl_jax.training.known_problems import Choices
from ccl_jax.training.objective import Objective

AlgorithmLike: TypeAlias = str | optax.GradientTransformation | Algorithm


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Procedure:
    """How agents train any model.

    Attributes:
      method: The registered algorithm; None if it declares nothing.
      hyperparameters: The hyperparameters that the user has set, and any default gossip rate.
      algorithm: The algorithm.
      network: The network.
      objective: The losses.
      schedule: The factor of the algorithm's update direction.
      choices: The arguments on which warnings depend.
      gossip_batch_stats: Whether the model state is mixed.
      seed: The seed of dropout, unless the initial state gets a key.
    """

    method: Method | None
    hyperparameters: Mapping[str, Any]
    algorithm: Algorithm
    network: Network
    objective: Objective
    schedule: optax.Schedule
    choices: Choices
    gossip_batch_stats: bool
    seed: int

    def obstacles_to_masks(self) -> list["secure_sums.Obstacle"]:
        """Returns the arguments with which real sites cannot use secure sums."""
        return secure_sums.obstacles_of_step(
            self.method, self.network, self.objective, self.gossip_batch_stats
        )


def build(
    algorithm: AlgorithmLike,
    hyperparameters: Mapping[str, Any],
    topology: Topology,
    objective: Objective,
    schedule: optax.Schedule,
    *,
    learning_rate: float | None,
    unnormalized_model: str | None,
    compression: str,
    seed: int,
    gossip_batch_stats: bool,
    chooses_defaults: bool = True,
    **network_options: Any,
) -> Procedure:
    """Returns the procedure for the arguments of `make_train_step`, or for the settings of a run.

    Args:
      algorithm: The name of a registered algorithm, an Optax optimizer, or an `Algorithm`.
      hyperparameters: The hyperparameters that the user has set.
      topology: The graph.
      objective: The losses.
      schedule: The factor of the algorithm's update direction.
      learning_rate: As in `Choices`, and so is `unnormalized_model`.
      compression: The name of a compressor, or "none".
      seed: The seed of message noise, of random exchanges and of dropout.
      gossip_batch_stats: Whether batch statistics are mixed.
      chooses_defaults: Whether to choose a missing gossip rate, and to refuse defaults that are known to
        fail. A stored run keeps the choices with which it began.
      **network_options: Further arguments of `assemble`.

    Raises:
      ValueError: If the algorithm does not support the graph, the network or the losses.
    """
    built, method = build_algorithm(algorithm, hyperparameters), method_of(algorithm)
    has_default_rate = chooses_defaults and "gossip_rate" not in hyperparameters
    options = dict(algorithm.hyperparameters if isinstance(algorithm, Created) else hyperparameters)
    gossip_steps = network_options["gossip_steps"]
    if has_default_rate and method and not isinstance(algorithm, Algorithm):
        rate = default_rate.choose(method.name, options, compression, topology, gossip_steps)
        if rate is not None:
            options["gossip_rate"] = rate
            built = build_algorithm(algorithm, options)
    network, objective = assemble(
        method,
        options,
        topology,
        objective,
        compression=compression,
        seed=seed,
        gossip_batch_stats=gossip_batch_stats,
        **network_options,
    )
    if objective.privacy is not None:
        private_step.check_algorithm(built)
    choices = Choices(
        algorithm=method.name if method else None,
        hyperparameters=options,
        learning_rate=learning_rate,
        compression=compression,
        faults=network.faults,
        gossip_steps=gossip_steps,
        lambda_m=objective.lambda_m,
        lambda_d=objective.lambda_d,
        distance=objective.distance,
        unnormalized_model=unnormalized_model,
        clip_norm=objective.clip_norm,
        sam_rho=objective.sam_rho,
        logit_adjustment=objective.logit_adjustment,
    ).following(built)
    if has_default_rate:
        known_problems.refuse_unstable_defaults(choices, built, topology)
    return Procedure(
        method, options, built, network, objective, schedule, choices, gossip_batch_stats, seed
    )


def method_of(algorithm: AlgorithmLike) -> Method | None:
    """Returns the registered algorithm; None for an object that declares nothing."""
    if isinstance(algorithm, Created):
        return dataclasses.replace(algorithm.method, capabilities=algorithm.capabilities)
    if isinstance(algorithm, optax.GradientTransformation):
        return algorithms.get("optax")
    return algorithms.get(algorithm) if isinstance(algorithm, str) else None


def build_algorithm(algorithm: Any, options: Mapping[str, Any]) -> Algorithm:
    """Builds an `Algorithm` from a name or an Optax optimizer, with the given hyperparameters."""
    if isinstance(algorithm, str):
        return algorithms.get(algorithm).make(**options)
    is_optax = isinstance(algorithm, optax.GradientTransformation)
    if not is_optax and not isinstance(algorithm, Algorithm):
        raise ValueError(
            f"algorithm is a {type(algorithm).__name__}. Pass a name such as 'qg-dsgdm-n', an Optax "
            "optimizer such as optax.adam(1e-3), or an Algorithm."
        )
    if unused := [name for name in options if not (is_optax and name == "gossip_rate")]:
        raise ValueError(
            f"{', '.join(unused)} cannot be set, because the algorithm is already built. Pass "
            "hyperparameters to the function that builds the algorithm."
        )
    if not is_optax:
        contracts.check_functions("the algorithm", algorithm)
        return algorithm
    gossip_rate = options.get("gossip_rate", 1.0)
    contracts.check_value("the Optax optimizer", "gossip_rate", gossip_rate, 1.0)
    return algorithms.optimizers._from_transformation(algorithm, gossip_rate)


def assemble(
    method: Method | None,
    hyperparameters: Mapping[str, Any],
    topology: Topology,
    objective: Objective,
    *,
    compression: str,
    faults: Faults | None,
    seed: int,
    gossip_batch_stats: bool,
    **network_options: Any,
) -> tuple[Network, Objective]:
    """Returns the network, and the objective on that network.

    Args:
      method: The registered algorithm; None for one that declares no requirements.
      hyperparameters: The hyperparameters that the user has set.
      topology: The graph.
      objective: The losses.
      compression: The name of a compressor, or "none".
      faults: The failures of the network.
      seed: The seed of message noise and of random exchanges.
      gossip_batch_stats: Whether batch statistics are mixed.
      **network_options: Further arguments of `Network`.

    Raises:
      ValueError: If the algorithm does not support the graph, the network or the losses.
    """
    if method is not None:
        gossip_steps = network_options.get("gossip_steps", 1)
        method.check(topology, **hyperparameters, gossip_steps=gossip_steps)
    exchanges_at_random = method and method.capabilities and method.capabilities.by_chance
    network = Network(
        topology,
        coins=seed if exchanges_at_random else None,
        compressor=make_compressor(compression),
        faults=faults,
        noise_seed=seed,
        along_tree=bool(method and method.capabilities and method.capabilities.along_tree),
        **network_options,
    )
    objective = objective.on(network)
    if network.secure_sums:
        secure_sums.require(
            secure_sums.obstacles_of_step(method, network, objective, gossip_batch_stats)
        )
        secure_sums.check_sites(topology.agents)
    if objective.privacy is not None and objective.privacy.colluders is not None:
        secure_sums.require_for_shared_noise(
            secure_sums.obstacles_of_step(method, network, objective, gossip_batch_stats)
        )
        if objective.privacy.agents != topology.agents:
            raise ValueError(
                f"The noise is shared by {objective.privacy.agents} agents, but the graph has "
                f"{topology.agents}. Pass agents={topology.agents} to calibrate."
            )
    objective.check_cross_neighbors()
    if network.compressor and network.faults.drop and needs.foreign(objective.needs):
        raise ValueError(
            "Feature losses receive the neighbours' models, whose compressed copies would differ after "
            "dropped messages. Remove --compression, --drop or the feature losses."
        )
    is_asynchronous = method and method.capabilities and method.capabilities.how == "events"
    if is_asynchronous and (needs.of_neighbors(objective.needs) or gossip_batch_stats):
        raise ValueError(events.CANNOT_WAIT)
    if method is not None:
        capabilities.check_network(method, network, **hyperparameters)
        if gossip_batch_stats:
            capabilities.check_mixed_statistics(method)
        objective.check_method(method, hyperparameters)
    is_low_bit = network.compressor and isinstance(network.compressor, low_bit.Codec)
    if is_low_bit and needs.foreign(objective.needs):
        raise ValueError(
            "int4 and int2 do not compress the models that feature losses receive. Remove the feature "
            "losses, or use --compression=int8."
        )
    return network, objective
