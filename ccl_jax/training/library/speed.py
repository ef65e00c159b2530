"""Two function transformations that make a custom training step as fast as the trainer's on a CPU."""

from collections.abc import Callable
from typing import Any

import jax

from ccl_jax import lowering
from ccl_jax._core import constants, jaxprs
from ccl_jax.models.kernels import with_fast_gradients, with_lean_loops, with_own_convolutions


def vmap_agents(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Maps a function of one agent over all agents, in the fastest way for the platform.

    On accelerators this is `jax.vmap`. On a CPU it is `jax.lax.map`, because XLA's CPU convolutions
    are several times slower when every agent has its own kernel. Agents that share large frozen
    matrices and have small batches are vmapped in groups. The gradients of matrix products, max pooling
    and recurrent layers are rearranged, which changes only their rounding.

    Args:
      fn: A function of one agent. All of its arguments are positional, and all are mapped.

    Returns:
      A function whose arguments and results have a leading agents axis.

    Example:
      >>> def loss(w, x):
      ...     return jnp.sum(w * x)
      >>> print(ccl_jax.vmap_agents(jax.grad(loss))(jnp.ones((2, 1)), jnp.array([[3.0], [4.0]])))
      [[3.]
       [4.]]
    """

    def mapped(*stacked_arguments: Any) -> Any:
        # The platform is looked up at the call, so that a decorator does not start JAX.
        return with_fast_gradients(lowering.over_agents(fn))(*stacked_arguments)

    return mapped


def with_fast_convolutions(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces the convolutions in a function, in any layout, by faster CPU kernels.

    Recurrent layers also store fewer values for their gradient. The results are equal up to rounding,
    and on other platforms nothing changes. `make_train_step` and `compute_cross_features` apply this
    transformation themselves; apply it to the forward pass that you differentiate in a custom step.
    The kernels support only first-order reverse-mode derivatives; see `models.plain_layers` for others.

    Args:
      fn: A function whose positional arguments are pytrees of arrays, such as an `apply_fn`.

    Returns:
      A function with the same arguments and results.

    Example:
      >>> layer = nn.Conv(4, (3, 3))
      >>> images = jnp.ones((2, 8, 8, 1))
      >>> params = layer.init(jax.random.key(0), images)
      >>> apply_fn = ccl_jax.with_fast_convolutions(layer.apply)
      >>> bool(jnp.allclose(apply_fn(params, images), layer.apply(params, images), atol=1e-5))
      True
    """

    def call(*args: Any) -> Any:
        # JAX caches traces by function. A new one each time sees the current closure of `fn`.
        def traced(*args: Any) -> Any:
            return fn(*args)

        program = jax.make_jaxpr(traced)(*args)
        replaceable = _plain_operations(program) if lowering.uses_cpu_kernels() else set()
        fast = fn
        if "conv_general_dilated" in replaceable:
            fast = with_own_convolutions(traced)
        elif constants.are_hidden(program):
            # Inside the loop over agents, `constants.Jit` could not reach the weights of a jitted model.
            fast = constants.inlined(traced)
        return with_lean_loops(fast)(*args) if "scan" in replaceable else fast(*args)

    return call


def _plain_operations(program: Any) -> set[str]:
    """Returns the names of the operations outside of functions with custom derivatives or batching.

    The built-in models have no such convolution. Reevaluating their jaxprs would undo optimizations.
    """
    return {x.primitive.name for x in jaxprs.walk(program, enter_custom_rules=False)}
