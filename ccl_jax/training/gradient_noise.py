"""Finds out whether an algorithm gives less weight to an agent whose gradients are noisier.

A smaller batch keeps the expected gradient, but adds noise. That is harmless if the gradients are
averaged first, or if the update is linear in them. Adam, normalization and clipping instead shrink the
steps of a noisy agent, so its data count less.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms
from ccl_jax.algorithms import Algorithm, base
from ccl_jax.network import Network, Round

WARNING = (
    "This algorithm normalizes or clips each site's gradient before the sites average, as a local Adam "
    "optimizer does. The noisier gradients of a smaller batch therefore lower that site's weight. "
    "Remove --site_batch_size, use --algorithm=tree-all-reduce, or use SGD without clipping."
)

# Enough for an optimizer that accumulates gradients, or whose learning rate starts at 0.
_STEPS = 256
# The noise exceeds any usual clipping norm, and its rounding errors stay below the tolerance.
_NOISE, _TOLERANCE = 1e3, 0.01


def keeps_weights(algorithm: Algorithm, network: Network, clip_norm: float | None) -> bool:
    """Whether zero-mean noise in one agent's gradients leaves its weight unchanged; False if unknown."""
    if isinstance(algorithm.update, algorithms.ExactUpdate) and network.local_steps == 1:
        return True
    if clip_norm is not None:
        algorithm = base.clip(algorithm, clip_norm)
    try:
        with jax.core.eval_context():
            minus, without, plus = _trial(algorithm, Network(network.topology))
    except Exception:  # An optimizer with masks may work only with the parameters of its model.
        return False
    return bool(np.abs((minus + plus) / 2 - without).max() <= _TOLERANCE * np.abs(without).max())


def _trial(algorithm: Algorithm, network: Network) -> np.ndarray:
    """Returns the final parameters with the noise subtracted, omitted and added."""
    topology, rng = network.topology, np.random.default_rng(0)
    shape = (_STEPS, topology.agents, 2, 2)
    gradients = (1 + rng.normal(size=shape)).astype(np.float32)
    noise = np.zeros(shape, np.float32)
    noise[:, 0] = _NOISE * rng.normal(size=(_STEPS, 2, 2))

    def step(carry: Any, inputs: Any) -> tuple[Any, None]:
        (params, state), (number, grads) = carry, inputs
        cross_grads = jnp.repeat(grads[:, None], topology.degree, axis=1)
        comm, lr = Round(network, number), jnp.float32(0.01)
        comm.losses = jnp.ones(topology.agents)
        new = algorithms.advance(
            algorithm, params, state, comm, lr, lambda *_: (grads, None), lambda _: cross_grads
        )
        return (new.params, new.state), None

    @jax.jit
    def train(grads: jax.Array) -> jax.Array:
        params = jnp.zeros_like(grads[0])
        start = (params, algorithm.init(params, Round(network, 0)))
        return jax.lax.scan(step, start, (jnp.arange(_STEPS), grads))[0][0]

    return np.array([train(gradients + sign * noise) for sign in (-1, 0, 1)])
