"""An empirical lower bound on epsilon, from a membership inference attack with canaries.

This is the audit in one training run of Steinke, Nasr & Jagielski, arXiv:2305.08846. One agent includes
each canary with probability 1/2. The attacker sees that agent's model after every step, as a neighbour
does, and guesses which canaries were included. A private run limits how many guesses can be right.

The canaries are the worst case for a linear classifier: each is a large input along an axis of its own,
so its gradient is clipped and changes only two weights. A canary patient is several copies of such an
input.
"""

import dataclasses
import functools
import math
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from scipy import optimize, stats

import ccl_jax
from ccl_jax.privacy import Mechanism
from ccl_jax.runs.summary import text_table

_AGENTS, _STEPS = 3, 20
_CANARY_NORM = 100.0
_IMAGES_PER_PATIENT = 5
# So small that the gradient of a canary is clipped in every step.
_LEARNING_RATE = 1e-3
# The attacker guesses only for this fraction of the canaries, those with the most extreme scores.
_GUESSED = 0.1
_CONFIDENCE = 0.95


class Audit(NamedTuple):
    """The result of an attack: the numbers of guesses, and the lower bound on epsilon."""

    correct: int
    guesses: int
    lower_bound: float


def report(epsilon: float, seed: int, canaries: int = 2000) -> str:
    """Returns the tables of attacks on images and on patients."""
    return (
        f"{_attacks_on_images(epsilon, seed, canaries)}\n\n"
        f"{_attacks_on_patients(epsilon, seed, canaries)}\n"
        f"The calibrated noise claims epsilon {epsilon:g}. Each bound holds with {_CONFIDENCE:.0%} "
        "confidence."
    )


def _attacks_on_images(epsilon: float, seed: int, canaries: int) -> str:
    """Returns a table of attacks on private training, and on training with less or no noise."""
    rows = []
    for rate in (1.0, 0.25):
        private = ccl_jax.privacy.calibrate(
            epsilon, steps=_STEPS, dataset_size=canaries, sampling_rate=rate, secret=False
        )
        for name, factor in (("calibrated", 1.0), ("a quarter", 0.25), ("none", 0.0)):
            noise = factor * private.noise_multiplier
            result = audit(dataclasses.replace(private, noise_multiplier=noise), seed)
            correct = f"{result.correct} of {result.guesses}"
            rows.append([f"{rate:g}", name, correct, f"{result.lower_bound:.2f}"])
    header = ("sampling rate", "noise", "correct guesses", "lower bound on epsilon")
    return text_table(header, rows, texts=2)


def _attacks_on_patients(epsilon: float, seed: int, canaries: int) -> str:
    """Returns a table of attacks on patients, in full-batch runs that protect images or patients."""
    calibrate = functools.partial(ccl_jax.privacy.calibrate, epsilon, steps=_STEPS, secret=False)
    mechanisms = {
        "image": calibrate(dataset_size=canaries * _IMAGES_PER_PATIENT),
        "patient": calibrate(dataset_size=canaries, group_size=_IMAGES_PER_PATIENT),
    }
    rows = []
    for unit, mechanism in mechanisms.items():
        result = audit(mechanism, seed, _IMAGES_PER_PATIENT)
        rows.append([unit, f"{result.correct} of {result.guesses}", f"{result.lower_bound:.2f}"])
    guesses = f"correct guesses of patients with {_IMAGES_PER_PATIENT} images"
    return text_table(("protected unit", guesses, "lower bound on epsilon"), rows, texts=1)


def audit(mechanism: Mechanism, seed: int, copies: int = 1) -> Audit:
    """Trains with as many canaries as the mechanism allows, and attacks the agent that holds them.

    Each canary is a patient with `copies` identical images.
    """
    canaries = mechanism.dataset_size // (1 if mechanism.group_size else copies)
    included = np.random.default_rng(seed).random(canaries) < 0.5
    ranked = np.argsort(_scores(mechanism, included, seed, copies))
    each_way = round(_GUESSED * canaries / 2)
    correct = int(included[ranked[-each_way:]].sum() + (~included[ranked[:each_way]]).sum())
    bound = lower_bound(correct, 2 * each_way, canaries, mechanism.delta)
    return Audit(correct, 2 * each_way, bound)


def _scores(mechanism: Mechanism, included: np.ndarray, seed: int, copies: int) -> np.ndarray:
    """Returns `[canaries]`, the sum of agent 0's local updates along each canary's gradient."""
    canaries = len(included)
    # The other agents hold one blank example each, so they contribute only noise.
    blanks = np.arange(canaries, canaries + _AGENTS - 1)
    patients = np.concatenate([np.flatnonzero(included).repeat(copies), blanks])
    inputs = _CANARY_NORM * np.eye(canaries + len(blanks), canaries, dtype=np.float32)[patients]
    labels, rows = np.zeros(len(patients), int), np.arange(len(patients))
    shards = [rows[: -len(blanks)], *rows[-len(blanks) :, None]]
    groups = patients if mechanism.group_size else None

    def linear(kernel: jax.Array, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        return x, x @ kernel

    ring = ccl_jax.graphs.make("ring", _AGENTS)
    init, step = ccl_jax.make_train_step(linear, ring, optax.sgd(_LEARNING_RATE), privacy=mechanism)
    state, step = init(np.zeros((canaries, 2), np.float32), inputs[:1]), jax.jit(step)
    total: Any = 0.0
    for batch in ccl_jax.private_batches(
        inputs, labels, shards, mechanism, seed=seed, groups=groups
    ):
        # The other agents together know the mixed model from which agent 0 takes its step.
        mixed = np.tensordot(ring.weights[0, 0], np.asarray(state.params, np.float64), axes=1)
        state, _ = step(state, batch)
        total += np.asarray(state.params)[0] - mixed
    return total[:, 0] - total[:, 1]


def lower_bound(correct: int, guesses: int, canaries: int, delta: float) -> float:
    """Returns the largest epsilon that the number of correct guesses refutes."""

    def excess(epsilon: float) -> float:
        return _p_value(correct, guesses, canaries, epsilon, delta) - (1 - _CONFIDENCE)

    return 0.0 if excess(0.0) >= 0 else float(optimize.brentq(excess, 0.0, 30.0))


def _p_value(correct: int, guesses: int, canaries: int, epsilon: float, delta: float) -> float:
    """Bounds the probability of at least `correct` right guesses under (epsilon, delta)-privacy."""
    successes = stats.binom(guesses, 1 / (1 + math.exp(-epsilon)))
    tail = successes.sf(correct - 1)
    gaps = np.arange(1, correct + 1)
    slope = np.max((successes.sf(correct - gaps - 1) - tail) / gaps, initial=0.0)
    return float(tail + 2 * canaries * delta * slope)
