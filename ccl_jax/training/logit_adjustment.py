"""Logit adjustment (Menon et al., arXiv:2007.07314) with each agent's own class frequencies.

An agent computes the cross-entropy of `logits + τ log(p + ε)`, where p holds the frequencies of the
classes in its batches so far. The shift already explains which classes the agent has, so the model need
not learn that, and the agents' gradients conflict less. The frequencies are never sent.
"""

from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import trees

CLASS_COUNTS = "class_counts"
"""The entry of `TrainState.kept` with the total weight of each class, `[agents, classes]`."""

SHIFT = "logit_shift"
"""The entry of a loss's inputs that is added to the logits, `[classes]` for one agent."""

# ε as a fraction of the uniform frequency 1 / C. It keeps the shift of an absent class finite. A fixed ε
# would exceed most frequencies if there are many classes, and the shift would then vanish.
_SMOOTHING = 0.1


def initial_counts(agents: int, num_classes: int, params: Any) -> jax.Array:
    """Returns `[agents, classes]` zeros, in at least single precision."""
    return jnp.zeros((agents, num_classes), trees.sum_type(params))


def add_batch(counts: jax.Array, labels: jax.Array, mask: jax.Array) -> jax.Array:
    """Adds the agents' batches to their counts. An example counts with its weight in the mask.

    Args:
      counts: `[agents, classes]`.
      labels: `[agents, batch]` int.
      mask: `[agents, batch]`, bool or weights.
    """
    is_member = jax.nn.one_hot(labels, counts.shape[-1], dtype=counts.dtype)
    return counts + (is_member * mask.astype(counts.dtype)[..., None]).sum(axis=1)


def shift(counts: jax.Array, tau: float | jax.Array) -> jax.Array:
    """Returns τ log(p + ε), `[agents, classes]`. Without any example, all classes get the same."""
    frequencies = counts / trees.nonzero(counts.sum(axis=-1, keepdims=True))
    epsilon = _SMOOTHING / counts.shape[-1]
    return jnp.asarray(tau, counts.dtype) * jnp.log(frequencies + epsilon)
