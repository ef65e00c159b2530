"""Choices with which training is known to diverge or lose accuracy: see docs/method.md.

Defaults avoid these problems, or `refuse_unstable_defaults` raises an error. For explicit choices, the
trainer prints notes, and `make_train_step` issues warnings.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms
from ccl_jax.algorithms import Algorithm, Capabilities
from ccl_jax.algorithms.base import Created
from ccl_jax.graphs.topology import Topology
from ccl_jax.losses import needs
from ccl_jax.network import Faults, Network, Round
from ccl_jax.training import default_rate
from ccl_jax.training.objective import Objective

# From here on the model-variant loss, as squared error, has run away where nothing is normalised, on a
# ring of 16 agents, alpha 0.01, quasi-global momentum (the study `stability`): LeNet-5 on Fashion-MNIST
# at learning rates 0.01 to 0.1 (at lambda_m 0.01 at 0.3, and in long runs at 0.1); the digits
# network at 0.03 to 0.3 (at lambda_m 0.1 no run did).
UNSTABLE_LAMBDA_M = {"lenet5": 0.1, "digits-cnn": 1.0}

# With RelaySGD, both of LeNet-5's losses have at learning rates 0.03 to 0.3, alpha 0.1 and 0.01 (the
# study `main_table`); L_dv alone too (single runs, 0.1 and 0.3). Its models are averages of old ones,
# and behind those that neighbours send.
UNSTABLE_RELAYED_LAMBDA = 0.01

# Methods whose momentum also has what gossip moves.
MOVED_BY_GOSSIP = (*default_rate.QUASI_GLOBAL, "gut", "qg-gutm", "decentlam")

# The multiple of the average weight from which one agent counts too much in the common model.
LARGE_SHARE = 2.0

FROZEN_FEATURES = "all agents have the same features, so CCL has no effect."


@dataclasses.dataclass(frozen=True, kw_only=True)
class Choices:
    """The choices of a user that can cause a known problem.

    Attributes:
      algorithm: The name of a registered algorithm; None for one that is not registered.
      hyperparameters: The hyperparameters that the user has set.
      learning_rate: The learning rate; None if it is not a known number.
      compression: The name of a compressor, or "none".
      faults: The failures of the network.
      gossip_steps: The number of gossip rounds per exchange.
      lambda_m: The weight of the model-variant loss.
      lambda_d: The weight of the data-variant loss.
      distance: The name of the distance between features.
      unnormalized_model: The name of the model, if it is known to have no normalisation.
      clip_norm: The largest norm of a gradient, or None.
      sam_rho: The radius of sharpness-aware minimization.
      logit_adjustment: The strength of logit adjustment.
      is_resumed: Whether the choices belong to a stored run, which cannot change them.
    """

    algorithm: str | None
    hyperparameters: Mapping[str, Any]
    learning_rate: float | None = None
    compression: str = "none"
    faults: Faults = dataclasses.field(default_factory=Faults)
    gossip_steps: int = 1
    lambda_m: float = 0.0
    lambda_d: float = 0.0
    distance: str = "mse"
    unnormalized_model: str | None = None
    clip_norm: float | None = None
    sam_rho: float = 0.0
    logit_adjustment: float = 0.0
    is_resumed: bool = False

    @property
    def capabilities(self) -> Capabilities:
        """The algorithm's capabilities. One that declares none is assumed to gossip."""
        declared = algorithms.get(self.algorithm).capabilities if self.algorithm else None
        return declared or Capabilities()

    @property
    def settings(self) -> dict[str, Any]:
        """All hyperparameters, including the defaults of the algorithm and of its optimizer."""
        if self.algorithm is None:
            return {}
        method = algorithms.get(self.algorithm)
        settings = {**method.hyperparameters, **method.fixed, **self.hyperparameters}
        if not isinstance(settings.get("optimizer"), str):
            return settings
        is_along_tree = self.algorithm == "tree-all-reduce"
        own = algorithms.tree_all_reduce.OWN_OPTIMIZERS if is_along_tree else {}
        return algorithms.optimizer_defaults(settings["optimizer"], **own) | settings

    @property
    def is_adaptive(self) -> bool:
        """Whether the optimizer normalizes its steps, as Adam and Muon do."""
        return bool({"b1", "matrix_axes"} & self.settings.keys())

    def following(self, algorithm: Algorithm | None) -> "Choices":
        """Returns the choices for the registered algorithm that an object really is, or wraps."""
        if not isinstance(algorithm, Created):
            return self
        name, options = algorithm.method.name, algorithm.hyperparameters
        choices = dataclasses.replace(self, algorithm=name, hyperparameters=options)
        return choices.following(algorithm.inner)


def refuse_unstable_defaults(choices: Choices, algorithm: Algorithm, topology: Topology) -> None:
    """Raises ValueError for a known wrong result. Call it unless the user has set the gossip rate."""
    if (name := choices.algorithm) is None:
        return
    has_rate = "gossip_rate" in algorithms.get(name).hyperparameters
    for problem in _strong_top_k(choices) if has_rate else ():
        raise ValueError(f"{problem} To train anyway, pass --gossip_rate.")
    # An algorithm that is already built cannot be given the default rate.
    if rate := default_rate.choose(name, choices.hyperparameters, choices.compression, None, 1):
        raise ValueError(
            f"With {choices.compression}, {name} diverges at its own gossip rate. Build it with "
            f"gossip_rate={rate:g}."
        )
    if topology.default_weights:
        for problem in _unequal_shares(choices, topology):
            raise ValueError(f"{problem} To train anyway, pass --weights=uniform.")
    is_open = topology.default_weights or (has_rate and not topology.has_named_weights)
    if is_open and name in MOVED_BY_GOSSIP:
        explicit = "--weights=uniform" if topology.default_weights else "--gossip_rate=1"
        for problem in _drifting_momentum(choices, algorithm, topology):
            raise ValueError(f"{problem} To train anyway, pass {explicit}.")


def of_settings(choices: Choices) -> list[str]:
    """Returns the warnings that do not depend on the graph, one line each."""
    checks = (
        _idle_faults,
        _large_decay,
        _strong_top_k,
        _runaway_losses,
        _adjusted_exact_averages,
    )
    return [problem for check in checks for problem in check(choices)]


def of_graph(choices: Choices, algorithm: Algorithm, topology: Topology) -> list[str]:
    """Returns the warnings for an algorithm on a graph, one line each."""
    return [
        *_unequal_shares(choices, topology),
        *_drifting_momentum(choices, algorithm, topology),
        *_before_the_average(choices, algorithm),
    ]


def of_objective(objective: Objective) -> Iterator[str]:
    """Yields the warnings for settings of the losses that have no effect."""
    if objective.cross_neighbors is not None and not needs.foreign(objective.reported_needs):
        yield (
            "--cross_neighbors has no effect, because no feature loss uses the neighbours' models. "
            "Add, for example, --lambda_m=0.1."
        )


def batch_statistics(choices: Choices, agents: int) -> Iterator[str]:
    """Yields the warning for a model with batch statistics, unless the agents train alone."""
    if agents > 1 and choices.capabilities.how != "none":
        yield (
            "Batch norm uses the statistics of each agent's own batch, which harms training if the "
            "agents' data differ, even with exact averages. Use LayerNorm or GroupNorm instead, or "
            "keep pretrained batch norm layers in evaluation mode."
        )


def _before_the_average(choices: Choices, algorithm: Algorithm) -> Iterator[str]:
    """Warns about operations that make an exact mean gradient depend on the partition."""
    if not choices.capabilities.averages_every_step:
        return
    if choices.sam_rho:
        yield (
            "With SAM, each agent perturbs the model along its own gradient, so the result depends on "
            "the partition despite exact averages. Remove --sam_rho to match training on pooled data."
        )
    if choices.clip_norm is not None and not isinstance(algorithm.update, algorithms.ExactUpdate):
        yield (
            "This algorithm has its own update, so --clip_norm acts before the average, "
            "which biases the gradient. Add optax.clip_by_global_norm to its optimizer instead."
        )


def _idle_faults(choices: Choices) -> Iterator[str]:
    faults = choices.faults
    options = {"--drop_burst": faults.drop_burst, "--drop_one_way": faults.one_way}
    idle = [flag for flag, value in options.items() if value]
    if idle and not faults.drop:
        yield (
            f"Without --drop, no messages are lost, so {' and '.join(idle)} will have no effect. "
            "Add, for example, --drop=0.1."
        )


def _adjusted_exact_averages(choices: Choices) -> Iterator[str]:
    if choices.logit_adjustment and choices.algorithm in ("tree-all-reduce", "all-reduce"):
        yield (
            "--logit_adjustment is meant for gossip. With exact averages, the agents do not drift "
            "apart, and it can suppress a class that only a small agent holds. Remove it, or check "
            "the recall of such classes."
        )


def slow_dtype(dtype: Any, platform: str) -> Iterator[str]:
    """Yields a warning if a compute type is slower than float32; see docs/benchmark.md."""
    if platform == "cpu" and dtype in ("bfloat16", jnp.bfloat16):
        yield "On a CPU, training in bfloat16 is usually slower than in float32. Set dtype to float32."


def _large_decay(choices: Choices) -> Iterator[str]:
    lr, weight_decay = choices.learning_rate, choices.settings.get("weight_decay")
    if lr and isinstance(weight_decay, (int, float)) and lr * weight_decay >= 1:
        yield (
            f"weight_decay {weight_decay:g} times lr {lr:g} is {lr * weight_decay:.2g}, which makes "
            f"training diverge. Use a --weight_decay far below {1 / lr:.2g}."
        )


def _strong_top_k(choices: Choices) -> Iterator[str]:
    name = choices.algorithm
    gossips = choices.capabilities.how == "gossip"
    if name and gossips and default_rate.fails_at_any_rate(name, choices.compression):
        yield (
            f"With {choices.compression}, {name} is likely to diverge. Use --compression=int8, or "
            "--algorithm=choco-sgd, led or beer."
        )


def _runaway_losses(choices: Choices) -> Iterator[str]:
    model = choices.unnormalized_model
    if model is None or choices.distance != "mse":
        return
    if choices.capabilities.how == "relay" and model != "digits-cnn":
        if max(choices.lambda_m, choices.lambda_d) >= UNSTABLE_RELAYED_LAMBDA:
            yield (
                f"{model} has no normalisation, and with RelaySGD, CCL has diverged at weights of "
                f"{UNSTABLE_RELAYED_LAMBDA:g} or more. Use another --algorithm, --norm or --distance."
            )
        return
    limit = UNSTABLE_LAMBDA_M.get(model, min(UNSTABLE_LAMBDA_M.values()))
    if choices.lambda_m >= limit:
        yield (
            f"{model} has no normalisation, and lambda_m is {choices.lambda_m:g}: CCL has diverged at "
            f"{limit:g} or more. Use --norm=evonorm, or --distance=huber or cosine."
        )


def _unequal_shares(choices: Choices, topology: Topology) -> Iterator[str]:
    """Warns if agents with many neighbours have more weight than others in the common model."""
    gossips = choices.capabilities.how == "gossip"
    averages = topology.doubly_stochastic or topology.stochastic == "column"
    if not gossips or averages or topology.rounds > 1:
        return
    # After many exchanges all agents have the same mean, in which each counts by its share.
    matrix = topology.sparse.weights.to_scipy(0)
    shares = np.ones(topology.agents)
    for _ in range(default_rate.TRIAL_STEPS):
        shares = (shares + shares @ matrix) / 2
    if shares.max() >= LARGE_SHARE:
        fix = "--algorithm=sgp" if topology.directed else "--weights=metropolis"
        yield (
            f"On {topology.name} with its present weights, one agent's data count {shares.max():.1f} "
            f"times as much as the average. Use {fix} to weight all agents equally."
        )


def _drifting_momentum(choices: Choices, algorithm: Algorithm, topology: Topology) -> Iterator[str]:
    # By their published recursion, GUT and QG-GUTm mix more at a smaller gossip rate.
    rate = choices.hyperparameters.get("gossip_rate", 1)
    is_usual = choices.algorithm in default_rate.QUASI_GLOBAL or rate == 1
    if is_usual and default_rate.is_steady(topology):
        return
    if not _may_drift(choices):
        return
    try:
        drifts = _drives_apart(algorithm, Network(topology, gossip_steps=choices.gossip_steps))
    except Exception:  # A user's algorithm may work only with the parameters of their model.
        return
    if drifts:
        is_lazy = topology.directed or topology.sparse.weights.diagonals.min() >= 0.5
        lazy = "" if is_lazy else "--weights=lazy or "
        yield (
            f"On {topology.name}, {choices.algorithm or 'this algorithm'} drives agents apart at any "
            f"learning rate. Use {lazy}another algorithm, such as dsgdm-n."
        )


def _may_drift(choices: Choices) -> bool:
    """Whether a trial is worth its compilation. The tests run it for all built-in algorithms."""
    module = algorithms.get(choices.algorithm).build.__module__ if choices.algorithm else ""
    return choices.algorithm in MOVED_BY_GOSSIP or not module.startswith(algorithms.__name__)


def _drives_apart(algorithm: Algorithm, network: Network) -> bool:
    """Whether a method moves agents further and further apart where all gradients are 0."""

    def step(carry: tuple[Any, Any], number: jax.Array) -> tuple[tuple[Any, Any], jax.Array]:
        gradient = lambda at, _: (jnp.zeros_like(at), None)
        talk = Round(network, number)
        new = algorithms.advance(algorithm, *carry, talk, jnp.float32(1.0), gradient, None)
        return (new.params, new.state), jnp.ptp(new.params)

    @jax.jit
    def distances(x: jax.Array) -> jax.Array:
        start = x, algorithm.init(x, Round(network, 0))
        return jax.lax.scan(step, start, jnp.arange(default_rate.TRIAL_STEPS))[1]

    initial = np.random.default_rng(0).normal(size=(network.topology.agents, 1))
    found = distances(initial)
    # Inside a JAX transformation, the result may not be known.
    limit = default_rate.TRIAL_GROWTH * float(np.ptp(initial))
    return not isinstance(found, jax.core.Tracer) and not found.max() < limit
