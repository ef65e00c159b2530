"""Applies an Optax optimizer at every agent, including optimizers that need the value of the loss."""

import contextlib
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax.network import Round

PyTree = Any


def unwrap(optimizer: Any) -> Any:
    """Converts `optax.MultiSteps`, which is not a transformation; returns anything else unchanged."""
    if isinstance(optimizer, optax.MultiSteps):
        return optax.GradientTransformationExtraArgs(optimizer.init, optimizer.update)
    return optimizer


def needs_loss(optimizer: optax.GradientTransformation, params: PyTree) -> bool:
    """Whether the update needs the argument `value`, as `optax.contrib.reduce_on_plateau` does.

    Args:
      optimizer: The optimizer.
      params: The parameters of all agents, or their shapes.

    Raises:
      ValueError: If the update needs further arguments, as a line search does.
    """
    if not isinstance(optimizer, optax.GradientTransformationExtraArgs):
        return False
    one_agent = trees.shapes_of_one(params)

    def trace(**arguments: Any) -> None:
        with jax.numpy_dtype_promotion("standard"):
            jax.eval_shape(
                lambda x: optimizer.update(x, optimizer.init(x), x, **arguments), one_agent
            )

    with contextlib.suppress(TypeError, ValueError):
        trace()
        return False
    try:
        trace(value=jnp.ones((), trees.sum_type(params)))
    except TypeError as error:
        if "required keyword-only argument" not in str(error):
            raise
        raise ValueError(
            f"The optimizer needs more than the gradient and the loss ({error}). Use a first-order "
            "optimizer without a line search, such as optax.adam."
        ) from error
    return True


def losses_of(comm: Round) -> jax.Array:
    """Returns the agents' losses in this step, for an optimizer that needs them."""
    if comm.losses is None:
        raise ValueError(
            "The optimizer needs the value of the loss, which a private step must not use and "
            "algorithms.advance does not have. Use an optimizer that needs only gradients."
        )
    return comm.losses


def update_each(
    optimizer: optax.GradientTransformation,
    grads: PyTree,
    state: optax.OptState,
    params: PyTree,
    losses: jax.Array | None = None,
) -> tuple[PyTree, optax.OptState]:
    """Returns the updates and the new state of every agent. `losses [agents]` are passed as `value`."""
    arguments = {} if losses is None else {"value": losses}
    # Optax raises floats to integer counts, which strict promotion forbids.
    with jax.numpy_dtype_promotion("standard"):
        return jax.vmap(optimizer.update)(grads, state, params, **arguments)


def per_agent(transform: optax.GradientTransformation) -> optax.GradientTransformation:
    """Like `base.each_agent`, but also works with JAX's strict promotion of dtypes."""
    update = functools.partial(update_each, transform)
    return optax.GradientTransformation(jax.vmap(transform.init), update)


def update_once(
    optimizer: optax.GradientTransformation,
    grads: PyTree,
    state: optax.OptState,
    params: PyTree,
    losses: jax.Array | None = None,
) -> tuple[PyTree, optax.OptState]:
    """Like `update_each` for agents with equal arguments. The state may be `trees.Shared`."""
    agents = len(jax.tree.leaves(params)[0])
    is_shared = isinstance(state, trees.Shared)
    stacked_state = trees.stack(state.shared, 1) if isinstance(state, trees.Shared) else state
    first = jax.tree.map(lambda x: x[:1], (grads, stacked_state, params, losses))
    updates, state = jax.tree.map(lambda x: x[0], update_each(optimizer, *first))
    state = trees.Shared(state) if is_shared else trees.stack(state, agents)
    return trees.stack(updates, agents), state
