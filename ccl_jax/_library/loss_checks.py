"""Checks a user's `loss_fn`, and warns if it compares examples that privacy must keep apart."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import _messages, ranges, signatures
from ccl_jax.training import _custom_loss
from ccl_jax.training._custom_loss import LossFn

PyTree = Any

_TRIAL_EXAMPLES = 8


def check_task(loss_fn: LossFn | None, num_classes: int | None) -> None:
    """Raises ValueError unless the arguments of `make_train_step` describe a loss."""
    if loss_fn is not None and not _custom_loss.takes_mask(loss_fn):
        signatures.check_callable("loss_fn", loss_fn, "outputs", "targets")
    if num_classes is not None:
        ranges.check_range("num_classes", num_classes, ranges.COUNT)
        if loss_fn is None:
            raise ValueError(
                "num_classes applies only with a loss_fn. Remove it; the cross-entropy has one class "
                "for each logit."
            )


def warn_if_not_per_example(loss_fn: LossFn, outputs: PyTree, targets: PyTree) -> None:
    """Compares the losses of a random batch with those of its single examples.

    Only the shapes of one agent's outputs and targets are used, so this reveals nothing about the data.
    """
    rng = np.random.default_rng(0)

    def draw(like: Any) -> np.ndarray:
        values = rng.uniform(0.1, 0.9, (_TRIAL_EXAMPLES, *like.shape[1:]))
        is_float = jnp.issubdtype(like.dtype, jnp.inexact)
        return (values if is_float else values.round()).astype(like.dtype)

    def losses_of(examples: PyTree) -> jax.Array:
        return _custom_loss.call(loss_fn, *examples)[0].astype(jnp.float32).ravel()

    def is_per_example(examples: PyTree) -> jax.Array:
        alone = jax.vmap(losses_of)(jax.tree.map(lambda x: x[:, None], examples)).ravel()
        return jnp.allclose(losses_of(examples), alone, rtol=1e-2, atol=1e-4, equal_nan=True)

    examples = (*jax.tree.map(draw, (outputs, targets)), np.ones(_TRIAL_EXAMPLES, bool))
    try:
        with jax.ensure_compile_time_eval():
            if jax.jit(is_per_example)(examples):
                return
    except (TypeError, ValueError):  # The loss closes over traced values, or needs a batch of one.
        return
    _messages.warn(
        "loss_fn compares the examples of a batch, but differential privacy needs a loss per example "
        "and calls loss_fn with one example at a time. Use a loss that treats each example "
        "independently, or train without privacy."
    )
