"""Settings with which runs are known to diverge or lose accuracy: see docs/method.md."""

import functools
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms
from ccl_jax.algorithms import Algorithm
from ccl_jax.data import datasets
from ccl_jax.graphs.topology import Topology
from ccl_jax.models import finetuning, pretrained
from ccl_jax.network import Network, Round
from ccl_jax.runs import _objects
from ccl_jax.runs.config import Config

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

# Gossip rates that train with top-k, in units of the fraction (docs/network.md). On digits, these
# methods diverge or stay at chance level at their default rate with fractions up to _STRONG_TOP_K.
_TOP_K_RATES = {"qg-dsgdm": 1, "qg-dsgdm-n": 1, "choco-sgd": 3}
_STRONG_TOP_K = 0.1

# Methods whose momentum also has what gossip moves.
MOVED_BY_GOSSIP = ("qg-dsgdm", "qg-dsgdm-n", "gut", "qg-gutm", "decentlam")

# So many times as much as the average agent one may count in the common model without a word: on a chain
# it is at most 1.5.
LARGE_SHARE = 2.0


def of(config: Config) -> list[str]:
    """Warnings for a run with these settings, one line each."""
    return [
        *_of_settings(config),
        *_of_compression(config),
        *_of_gossip_rate(config),
        *_of_losses(config),
    ]


def of_graph(config: Config, algorithm: Algorithm, topology: Topology) -> list[str]:
    """Warnings for a method on a graph, one line each."""
    return [*_of_shares(config, topology), *_of_momentum(config, algorithm, topology)]


def _of_settings(config: Config) -> Iterator[str]:
    if config.data_dir is not None and datasets.look_up_source(config.dataset).packaged:
        yield (
            f"--data_dir is ignored for {config.dataset}. To train on your own images, pass "
            "--dataset=folder."
        )
    idle = [f"--{name}" for name in ("drop_burst", "drop_one_way") if getattr(config, name)]
    if idle and not config.drop:
        yield (
            f"Without --drop, no messages are lost, so {' and '.join(idle)} will have no effect. "
            "Add, for example, --drop=0.1."
        )
    if {"optimizer", "schedule"} & set(_objects.placeholders(config)):
        return  # The learning rate is not known.
    usual = finetuning.learning_rate(config.train)
    adaptive = "adam" in config.algorithm or "muon" in config.algorithm
    # Clipping shrinks private gradients, which therefore need a higher learning rate.
    is_plain = not adaptive and config.dp_epsilon is None
    if pretrained.source_of(config.model) and is_plain and config.lr >= 10 * usual:
        risk = "a linear classifier trains unstably"
        if config.train != finetuning.HEAD:
            risk = "fine-tuning destroys the pretrained features"
        yield f"lr is {config.lr:g}: at {10 * usual:g} or more, {risk}. Use --lr={usual:g}."
    if (shrunk := config.lr * (config.weight_decay or 0)) >= 1:
        yield (
            f"weight_decay {config.weight_decay:g} times lr {config.lr:g} is {shrunk:.2g}, which "
            f"makes training diverge. Use a --weight_decay far below {1 / config.lr:.2g}."
        )


def _of_compression(config: Config) -> Iterator[str]:
    kind, _, fraction = config.compression.partition(":")
    if kind != "top-k" or config.algorithm not in CORRECTED:
        return
    method = algorithms.get(config.algorithm)
    given = method.hyperparameters | method.fixed | config.hyperparameters()
    rate, most = given.get("gossip_rate", 0), CORRECTED_RATE / CORRECTED_FRACTION
    much = float(fraction) >= CORRECTED_FRACTION
    if much and not callable(rate) and rate <= most * float(fraction):
        return
    stable = f"top-k:{CORRECTED_FRACTION:g} or more"
    if "gossip_rate" in method.hyperparameters:
        stable += f" and a gossip rate of at most {most:.2g} times the fraction"
    yield (
        f"{config.algorithm} corrects the full gossip bias, and has diverged with strong top-k "
        f"compression. Use {stable}, or --algorithm=led or beer."
    )


def _of_gossip_rate(config: Config) -> Iterator[str]:
    kind, _, fraction = config.compression.partition(":")
    if kind != "top-k" or config.algorithm not in _TOP_K_RATES or float(fraction) > _STRONG_TOP_K:
        return
    if config.gossip_rate is None:
        rate = _TOP_K_RATES[config.algorithm] * float(fraction)
        yield (
            f"With {config.compression}, {config.algorithm} is likely to diverge at its default gossip "
            f"rate. Start with --gossip_rate={rate:g}."
        )


def _of_losses(config: Config) -> Iterator[str]:
    if config.train == finetuning.HEAD and (config.lambda_m or config.lambda_d):
        yield (
            "With --train=head, all agents have the same features, so CCL has no effect. Use "
            "--train=last:1."
        )
    normless = config.norm == "none" or (config.norm is None and config.model == "lenet5")
    if not normless or config.distance != "mse":
        return
    if config.algorithm == "relaysgd" and config.model != "digits-cnn":
        if max(config.lambda_m, config.lambda_d) >= UNSTABLE_RELAYED_LAMBDA:
            yield (
                f"{config.model} has no normalisation, and with RelaySGD, CCL has diverged at "
                f"weights of {UNSTABLE_RELAYED_LAMBDA:g} or more. Use another --algorithm, --norm "
                "or --distance."
            )
        return
    from_here = UNSTABLE_LAMBDA_M.get(config.model, min(UNSTABLE_LAMBDA_M.values()))
    if config.lambda_m >= from_here:
        yield (
            f"{config.model} has no normalisation, and lambda_m is {config.lambda_m:g}: CCL has "
            f"diverged at {from_here:g} or more. Use --norm=evonorm, or --distance=huber or cosine."
        )


def _of_shares(config: Config, topology: Topology) -> Iterator[str]:
    """Says where agents with many neighbours count more than others in what gossip comes to."""
    bears = algorithms.get(config.algorithm).capabilities
    gossips = bears is None or bears.how == "gossip"
    averages = topology.doubly_stochastic or topology.stochastic == "column"
    if not gossips or averages or topology.directed:
        return
    # After many exchanges all agents have the same mean, in which each counts by its share.
    shares = np.linalg.matrix_power(functools.reduce(np.matmul, topology.weights[::-1]), 2**20)[0]
    if (most := topology.agents * shares.max()) >= LARGE_SHARE:
        yield (
            f"On {config.topology} with {config.weights} weights, one agent's data count "
            f"{most:.1f} times as much as the average. Use --weights=metropolis to weight all "
            "agents equally."
        )


def _of_momentum(config: Config, algorithm: Algorithm, topology: Topology) -> Iterator[str]:
    own_weights = np.diagonal(topology.weights, axis1=1, axis2=2)
    # All eigenvalues of one matrix are then at least -1/3, where these methods keep agents together at
    # a gossip rate of 1; by their published recursion, GUT and QG-GUTm mix more at a smaller one.
    steady = topology.rounds == 1 and own_weights.min() >= 1 / 3 - 1e-6
    if config.algorithm not in MOVED_BY_GOSSIP or (steady and config.gossip_rate in (None, 1)):
        return

    if _drives_apart(algorithm, Network(topology, gossip_steps=config.gossip_steps)):
        yield (
            f"On {config.topology}, {config.algorithm} drives agents apart at any learning rate. "
            f"Use {'' if config.weights == 'lazy' else '--weights=lazy or '}another algorithm."
        )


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

    found = distances(np.random.default_rng(0).normal(size=(network.topology.agents, 1)))
    return not found.max() < 10 * found[0]
