"""Logit adjustment (Menon et al., arXiv:2007.07314) with each agent's own class frequencies.

An agent computes the cross-entropy of `logits + τ log(p + ε)`, where p holds the frequencies of the
classes in its batches so far. The shift already explains which classes the agent has, so the model need
not learn that, and the agents' gradients conflict less. The frequencies are never sent.

Unlike in the paper, τ falls with the learning rate by default. The shift weakens the comparison of
classes that no agent holds together, and it is needed less once the steps are small.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax.losses import Batch
from ccl_jax.training.objective import Objective

CLASS_COUNTS = "class_counts"
"""The entry of `TrainState.kept` with the total weight of each class, `[agents, classes]`."""

PEAK_RATE = "peak_learning_rate"
"""The entry of `TrainState.kept` with the largest learning rate so far, `[agents]`."""

SHIFT = "logit_shift"
"""The entry of a loss's inputs that is added to the logits, `[classes]` for one agent."""

# ε as a fraction of the uniform frequency 1 / C. It keeps the shift of an absent class finite. A fixed ε
# would exceed most frequencies if there are many classes, and the shift would then vanish.
_SMOOTHING = 0.1

Entries = dict[str, jax.Array]


def start(agents: int, num_classes: int, params: Any) -> Entries:
    """Returns the initial entries of `TrainState.kept`, in at least single precision."""
    dtype = trees.sum_type(params)
    return {
        CLASS_COUNTS: jnp.zeros((agents, num_classes), dtype),
        PEAK_RATE: jnp.zeros(agents, dtype),
    }


def advance(
    objective: Objective, kept: Mapping[str, Any], batch: Batch, lr: jax.Array
) -> tuple[Entries, Entries]:
    """Returns the loss's input and the new entries of `kept`. Both are empty without adjustment."""
    if not objective.logit_adjustment:
        return {}, {}
    counts = _add_batch(kept[CLASS_COUNTS], batch.labels, batch.mask)
    peak = jnp.maximum(kept[PEAK_RATE], lr)
    tau = jnp.full_like(peak, objective.logit_adjustment)
    if objective.fade_logit_adjustment:
        tau *= jnp.where(lr < peak, lr / trees.nonzero(peak), 1)
    shift = tau[:, None] * _log_frequencies(counts)
    return {SHIFT: shift}, {CLASS_COUNTS: counts, PEAK_RATE: peak}


def _add_batch(counts: jax.Array, labels: jax.Array, mask: jax.Array) -> jax.Array:
    """Adds the labels `[agents, batch]` to the counts. Each counts with its weight in the mask."""
    is_member = jax.nn.one_hot(labels, counts.shape[-1], dtype=counts.dtype)
    return counts + (is_member * mask.astype(counts.dtype)[..., None]).sum(axis=1)


def _log_frequencies(counts: jax.Array) -> jax.Array:
    """Returns log(p + ε), `[agents, classes]`. Without any example, all classes get the same."""
    frequencies = counts / trees.nonzero(counts.sum(axis=-1, keepdims=True))
    return jnp.log(frequencies + _SMOOTHING / counts.shape[-1])
