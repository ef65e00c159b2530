"""Private centring of the features of a linear classifier.

The features of a pretrained model share a large mean. It says nothing about the class, but takes up much
of the clipping norm. So the agents first release a noisy mean m, and then clip the gradients of the
equivalent classifier `(x - m) @ kernel + (bias + m @ kernel)`. The stored parameters remain those of
`x @ kernel + bias`, so only the training step needs m.
"""

import math
import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax._core.randomness import Stream, generator
from ccl_jax.models.finetuning import HEAD
from ccl_jax.privacy import _noise
from ccl_jax.privacy._batch import PrivateBatch
from ccl_jax.privacy._mechanism import Mechanism
from ccl_jax.privacy._names import CENTRE

PyTree = Any

# Features are clipped to this root mean square, which is about that of DINOv2's features.
_LARGEST_RMS = 2.0


def noisy_sum(
    mechanism: Mechanism,
    features: np.ndarray,
    groups: np.ndarray | None,
    seed: int,
    agent: int,
    noise_share: float = 1.0,
) -> np.ndarray:
    """Returns `[F]` float32, the sum of one agent's clipped features with Gaussian noise.

    Args:
      mechanism: A mechanism with `centring_steps`, whose budget this spends.
      features: `[n, F]`, a row for each example.
      groups: `[n]`, if groups are protected. Each then contributes the mean of its rows.
      seed: The seed of the noise, unless the mechanism is secret.
      agent: The number of the agent.
      noise_share: The fraction of the noise's variance to add.
    """
    rows = features.astype(np.float64)
    if groups is not None:
        rows = np.stack([rows[groups == group].mean(axis=0) for group in np.unique(groups)])
    # A NaN in the sum would reveal the example that caused it.
    rows = rows[np.isfinite(rows).all(axis=1)]
    width = rows.shape[1]
    bound = _clipping_norm(width)
    clipped = rows * (bound / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), bound))
    random_bytes = os.urandom if mechanism.secret else generator(Stream.CENTRE, seed, agent).bytes
    key = jnp.asarray(np.frombuffer(random_bytes(4 * _noise.KEY_WORDS), np.uint32))
    total = clipped.sum(axis=0).astype(np.float32)
    return np.asarray(_add_gaussian(total, noise_std(mechanism, width) * noise_share**0.5, key))


def centre(mechanism: Mechanism, total: np.ndarray, units: int, noise: float) -> np.ndarray:
    """Returns m, given the total of the `noisy_sum` of some agents with `units` examples or groups.

    `noise` is the sum of their shares of the noise.

    With few examples, the noise can exceed the mean itself. The James-Stein factor then shrinks m to 0.
    """
    if not units:
        return np.zeros_like(total)
    expected_squared_noise = noise * total.size * noise_std(mechanism, total.size) ** 2
    shrinkage = max(0.0, 1 - expected_squared_noise / float(total @ total))
    return (shrinkage * total / units).astype(np.float32)


def with_centring(gradient_fn: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps an agent's private gradient function, so that it uses m if `received` has it.

    The result is the gradient of the centred classifier, mapped to the stored parameters. An algorithm
    whose update is linear in the gradient then takes the steps that it would take on centred features.
    """

    def centred_gradient_fn(
        params: PyTree,
        model_state: PyTree,
        batch: PrivateBatch,
        received: dict[str, Any],
        *arguments: Any,
    ) -> tuple[PyTree, Any]:
        if CENTRE not in received:
            return gradient_fn(params, model_state, batch, received, *arguments)
        mean = received[CENTRE]
        inputs = batch.inputs - mean.reshape(1, *batch.inputs.shape[1:])
        centred = (_shift_bias(params, mean), model_state, batch._replace(inputs=inputs))
        grads, aux = gradient_fn(*centred, {}, *arguments)
        return _shift_bias(grads, -mean), aux._replace(kept={CENTRE: mean})

    return centred_gradient_fn


_add_gaussian = jax.jit(_noise.add_gaussian)


def _shift_bias(params: PyTree, mean: jax.Array) -> PyTree:
    kernel, bias = params[HEAD]["kernel"], params[HEAD]["bias"]
    return {HEAD: {"kernel": kernel, "bias": bias + jnp.dot(mean, kernel, precision="highest")}}


def _clipping_norm(width: int) -> float:
    return _LARGEST_RMS * math.sqrt(width)


def noise_std(mechanism: Mechanism, width: int) -> float:
    """Returns the standard deviation of the full noise on a sum of `width` features."""
    # The mean of k releases with the noise of a step has 1 / sqrt(k) times that noise.
    multiplier = mechanism.noise_multiplier / math.sqrt(mechanism.centring_steps)
    return multiplier * _clipping_norm(width)
