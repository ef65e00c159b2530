"""The metrics of one training step."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax.network import Round, Traffic
from ccl_jax.training.local_gradients import Local
from ccl_jax.training.local_update import Update

PyTree = Any


class StepMetrics(NamedTuple):
    """The metrics of one training step. Every leaf has a leading agents axis.

    Attributes:
      cross_entropy: `[agents]`, the mean over the batch, before the update; 0 for an empty batch. With a
        `loss_fn`, it holds that loss. The properties `loss` and `mean_loss` handle empty batches.
      losses: The feature losses that were computed, by name and without their weights, each
        `[agents]`. CCL's are "model_variant" and "data_variant".
      samples: `[agents]` int32, the number of samples in the batch, without padding. It is 0 if the
        agent is offline, is not sampled, or is asynchronous and has not completed a gradient.
      correct: `[agents]` int32, the number of correctly classified samples; 0 with a `loss_fn`.
      online: `[agents]` bool, False for an agent that was offline.
      taken: `[agents]` bool, False if the trainer skipped the step because it was not finite.
      gradient_norm: `[agents]`, the l2 norm of the gradient, before clipping.
      lr: `[agents]`, the learning rate; None if an Optax optimizer sets it.
      traffic: The `Traffic` of the step.
      exchanged: `[agents]` bool, False in a local step without communication; None if there are no
        such steps.
      aux: The metrics that `loss_fn` returns, averaged over each agent's batch; None without any.
      weight: `[agents]`, the total weight of the batch; None if its examples are not weighted.

    Example:
      >>> def apply_fn(w, x):
      ...     return x, x @ w
      >>> init, step = ccl_jax.make_train_step(apply_fn, ccl_jax.graphs.make("ring", 4), optax.sgd(0.1))
      >>> state = init(jnp.zeros((5, 3)), jnp.zeros((1, 5)))
      >>> _, metrics = jax.jit(step)(state, (jnp.ones((4, 8, 5)), jnp.zeros((4, 8), int)))
      >>> print(metrics.samples, metrics.traffic.bytes_sent())
      [8 8 8 8] [120 120 120 120]
    """

    cross_entropy: jax.Array
    losses: dict[str, jax.Array]
    samples: jax.Array
    correct: jax.Array
    online: jax.Array
    taken: jax.Array
    gradient_norm: jax.Array
    lr: jax.Array | None
    traffic: Traffic
    exchanged: jax.Array | None = None
    aux: PyTree = None
    weight: jax.Array | None = None

    @property
    def loss(self) -> jax.Array:
        """`[agents]`, each agent's loss without feature losses; NaN if its batch was empty."""
        return jnp.where(self.samples > 0, self.cross_entropy, jnp.nan)

    @property
    def mean_loss(self) -> jax.Array:
        """A scalar, the mean loss over the samples of all agents, without feature losses."""
        weights = self.samples if self.weight is None else self.weight
        weights = weights.astype(self.cross_entropy.dtype)
        return (weights * self.cross_entropy).sum(axis=-1) / weights.sum(axis=-1)


def report(local: Local, updated: Update, comm: Round, lr: jax.Array) -> StepMetrics:
    """Returns the metrics of a step. An agent whose batch had no effect reports an empty batch."""
    online, forward = comm.conditions.online, local.forward
    of_batch: dict[str, Any] = {
        "cross_entropy": forward.cross_entropy,
        "losses": forward.losses,
        "samples": jnp.where(online, local.samples, 0),
        "correct": jnp.where(online, forward.correct, 0),
        "gradient_norm": jax.vmap(optax.tree.norm)(local.grads),
        "aux": forward.metrics,
        "weight": None
        if comm.example_weights is None
        else jnp.where(online, comm.batch_weights, 0),
    }
    if updated.used is not None:
        of_batch = trees.where_agent(updated.used, of_batch, optax.tree.zeros_like(of_batch))
    return StepMetrics(
        **of_batch,
        online=online,
        taken=jnp.ones_like(online),
        lr=jnp.full(online.shape, lr),
        traffic=comm.traffic(),
        exchanged=jnp.full(online.shape, comm.active) if comm.local_steps > 1 else None,
    )
