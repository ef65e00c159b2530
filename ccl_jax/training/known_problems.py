"""Choices with which training is known to diverge or lose accuracy: see docs/method.md.

The trainer prints these problems as notes, and `make_train_step` issues them as warnings.
"""

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms
from ccl_jax.algorithms import Algorithm, Capabilities, tree_all_reduce
from ccl_jax.algorithms.base import Created
from ccl_jax.graphs.topology import Topology
from ccl_jax.losses import needs
from ccl_jax.network import Faults, Network, Round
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

# What top-k leaves out comes back through the correction of D2 and its kin. On quadratics (ring of 16)
# they diverge with top-k:0.1 at all gossip rates, and EDM does with top-k:0.3 at rates above 0.5.
CORRECTED = ("d2", "ed", "edm", "exact-diffusion", "nids")
CORRECTED_FRACTION, CORRECTED_RATE = 0.3, 0.5

# On digits, gossip stays at chance level at its default rate with fractions up to _STRONG_TOP_K. A rate
# that equals the fraction trains, or for these methods a multiple of it (docs/network.md).
_TOP_K_RATES = {"choco-sgd": 3, "dsgd": 3}
# A smaller gossip rate has not helped these methods.
_WITHOUT_TOP_K = ("gut", "qg-gutm", "proxskip")
_STRONG_TOP_K = 0.1

# Methods whose momentum also has what gossip moves.
MOVED_BY_GOSSIP = ("qg-dsgdm", "qg-dsgdm-n", "gut", "qg-gutm", "decentlam")

# So many times as much as the average agent one may count in the common model without a word: on a chain
# it is at most 1.5.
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
    """

    algorithm: str | None
    hyperparameters: Mapping[str, Any]
    learning_rate: float | None
    compression: str
    faults: Faults
    gossip_steps: int
    lambda_m: float
    lambda_d: float
    distance: str
    unnormalized_model: str | None
    clip_norm: float | None
    sam_rho: float
    logit_adjustment: float = 0.0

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
        own = tree_all_reduce.OWN_OPTIMIZERS if self.algorithm == tree_all_reduce.NAME else {}
        return algorithms.optimizer_defaults(settings.get("optimizer"), **own) | settings

    def following(self, algorithm: Algorithm | None) -> "Choices":
        """Returns the choices for the registered algorithm that an object really is, or wraps."""
        if not isinstance(algorithm, Created):
            return self
        name, options = algorithm.method.name, algorithm.hyperparameters
        choices = dataclasses.replace(self, algorithm=name, hyperparameters=options)
        return choices.following(algorithm.inner)


def of_settings(choices: Choices) -> list[str]:
    """Returns the warnings that do not depend on the graph, one line each."""
    checks = (
        _idle_faults,
        _large_decay,
        _corrected_top_k,
        _top_k_gossip_rate,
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
    if choices.logit_adjustment and choices.algorithm in (tree_all_reduce.NAME, "all-reduce"):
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


def _top_k_fraction(choices: Choices) -> float | None:
    kind, _, fraction = choices.compression.partition(":")
    return float(fraction) if kind == "top-k" else None


def _corrected_top_k(choices: Choices) -> Iterator[str]:
    name, fraction = choices.algorithm, _top_k_fraction(choices)
    if fraction is None or name is None or name not in CORRECTED:
        return
    method = algorithms.get(name)
    rate = choices.settings.get("gossip_rate", 0)
    most = CORRECTED_RATE / CORRECTED_FRACTION
    if fraction >= CORRECTED_FRACTION and not callable(rate) and rate <= most * fraction:
        return
    stable = f"top-k:{CORRECTED_FRACTION:g} or more"
    if "gossip_rate" in method.hyperparameters:
        stable += f" and a gossip rate of at most {most:.2g} times the fraction"
    yield (
        f"{name} corrects the full gossip bias, and has diverged with strong top-k compression. Use "
        f"{stable}, or --algorithm=led or beer."
    )


def _top_k_gossip_rate(choices: Choices) -> Iterator[str]:
    name, fraction = choices.algorithm or "", _top_k_fraction(choices)
    gossips = name and name not in CORRECTED and choices.capabilities.how == "gossip"
    if fraction is None or fraction > _STRONG_TOP_K or not gossips:
        return
    if "gossip_rate" not in choices.settings or name in _WITHOUT_TOP_K:
        yield (
            f"With {choices.compression}, {name} is likely to diverge. Use --compression=int8, or "
            "--algorithm=choco-sgd."
        )
    elif "gossip_rate" not in choices.hyperparameters:
        yield (
            f"With {choices.compression}, {name} is likely to diverge at its default gossip rate. Start "
            f"with --gossip_rate={_TOP_K_RATES.get(name, 1) * fraction:g}."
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
    if not gossips or averages or topology.directed:
        return
    # After many exchanges all agents have the same mean, in which each counts by its share.
    period = functools.reduce(np.matmul, reversed(topology.sparse.weights))
    shares = np.linalg.matrix_power(period, 2**20)[0]
    if (most := topology.agents * shares.max()) >= LARGE_SHARE:
        yield (
            f"On {topology.name} with its present weights, one agent's data count {most:.1f} times as "
            "much as the average. Use --weights=metropolis to weight all agents equally."
        )


def _drifting_momentum(choices: Choices, algorithm: Algorithm, topology: Topology) -> Iterator[str]:
    least_own_weight = topology.sparse.weights.diagonals.min()
    # All eigenvalues of one matrix are then at least -1/3, where these methods keep agents together at
    # a gossip rate of 1; by their published recursion, GUT and QG-GUTm mix more at a smaller one.
    is_steady = topology.rounds == 1 and least_own_weight >= 1 / 3 - 1e-6
    if is_steady and choices.hyperparameters.get("gossip_rate", 1) == 1:
        return
    if not _may_drift(choices):
        return
    try:
        drifts = _drives_apart(algorithm, Network(topology, gossip_steps=choices.gossip_steps))
    except Exception:  # A user's algorithm may work only with the parameters of their model.
        return
    if drifts:
        lazy = "" if least_own_weight >= 0.5 else "--weights=lazy or "
        yield (
            f"On {topology.name}, {choices.algorithm or 'this algorithm'} drives agents apart at any "
            f"learning rate. Use {lazy}another algorithm."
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
        return jax.lax.scan(step, start, jnp.arange(500))[1]

    initial = np.random.default_rng(0).normal(size=(network.topology.agents, 1))
    found = distances(initial)
    # Inside a JAX transformation, the result may not be known.
    return not isinstance(found, jax.core.Tracer) and not found.max() < 10 * float(np.ptp(initial))
