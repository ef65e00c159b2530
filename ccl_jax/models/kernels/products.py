"""The matrix products of a backward pass, arranged so that a CPU never transposes the larger operand.

A transposed copy of a matrix that exceeds the caches can take as long as the product itself. XLA also
has its fastest kernels only for a left operand whose last axis is contracted.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core

from ccl_jax import lowering

# The operands of a product are swapped if the right one is this many times as large.
_MUCH_LARGER = 4


def replacement(operation: core.JaxprEqn) -> Callable[..., jax.Array] | None:
    """Returns a faster form of a `dot_general`, or None."""
    (left_axes, right_axes), (batch_axes, _) = operation.params["dimension_numbers"]
    arrays: list[Any] = [x.aval for x in (*operation.invars, *operation.outvars)]
    left, right, _ = arrays
    if batch_axes or any(x.dtype != jnp.float32 for x in arrays):
        return None
    count = len(left_axes)
    if left_axes == right_axes == tuple(range(count)) and 0 < count < min(left.ndim, right.ndim):
        return functools.partial(_over_leading_axes, count)
    is_by_inputs = left.ndim == right.ndim == 2 and left_axes == right_axes == (1,)
    if is_by_inputs and right.size >= _MUCH_LARGER * left.size:
        return _with_transposed_weights
    return None


def with_weights_first(inputs: jax.Array, weights: jax.Array) -> jax.Array:
    """`jnp.inner(inputs, weights)`, for weights in PyTorch's layout `[outputs, inputs]`.

    If the weights are the left operand, neither they nor their gradient are transposed.
    """
    if weights.ndim != 2 or weights.size <= inputs.size:
        return jnp.inner(inputs, weights)
    rows = _with_transposed_weights(inputs.reshape(-1, inputs.shape[-1]), weights)
    return rows.reshape(*inputs.shape[:-1], len(weights))


def _over_leading_axes(count: int, gradient: jax.Array, inputs: jax.Array) -> jax.Array:
    """Contracts the first `count` axes, as in the gradient of a layer's weights."""
    shape = (*gradient.shape[count:], *inputs.shape[count:])
    gradient, inputs = (
        jax.lax.collapse(jax.lax.collapse(x, count), 0, count) for x in (gradient, inputs)
    )
    # JAX transposes the result next. That cancels the `.T`, but is a copy in the second form.
    if inputs.size <= gradient.size + math.prod(shape):
        return _product(_transposed(inputs), gradient).T.reshape(shape)
    return _product(_transposed(gradient), inputs).reshape(shape)


def _with_transposed_weights(gradient: jax.Array, weights: jax.Array) -> jax.Array:
    """`gradient @ weights.T`, the gradient of a layer's inputs."""
    return _transposed(jnp.inner(weights, gradient))


def _product(left: jax.Array, right: jax.Array) -> jax.Array:
    """A product into which XLA cannot merge a later transposition."""
    return lowering.unfused(jnp.matmul, left, right)


def _transposed(x: jax.Array) -> jax.Array:
    """A transposed copy, which XLA cannot merge into a product."""
    return lowering.unfused(jnp.transpose, x)
