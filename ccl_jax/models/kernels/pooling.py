"""The gradient of max pooling as elementwise operations.

On a CPU, XLA builds an index for every axis of the images and scatters with them, which takes longer
than the convolutions around it.
"""

import functools
import math
import operator
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from ccl_jax import lowering

# Each place of a window adds operations to the program.
_MOST_PLACES = 16


def replacement(operation: core.JaxprEqn) -> Callable[..., jax.Array] | None:
    """Returns a faster form of a `select_and_scatter_add`, or None."""
    params = operation.params
    window = params["window_dimensions"]
    if params["select_prim"] is not jax.lax.ge_p or math.prod(window) > _MOST_PLACES:
        return None
    return functools.partial(_gradient, window, params["window_strides"], params["padding"])


def _gradient(
    window: Sequence[int],
    strides: Sequence[int],
    padding: Sequence[tuple[int, int]],
    gradient: jax.Array,
    images: jax.Array,
) -> jax.Array:
    """Gives the gradient of each window to its first maximum."""
    padded = jax.lax.pad(images, jnp.array(-jnp.inf, images.dtype), [(*x, 0) for x in padding])
    chosen = lowering.unfused(functools.partial(_first_maximum, window, strides), padded)

    # A window is cut into blocks of one stride. The same block of all windows tiles the images.
    blocks = [math.ceil(side / stride) for side, stride in zip(window, strides, strict=True)]
    places = np.full(np.multiply(blocks, strides), -1, np.int32)
    places[tuple(map(slice, window))] = np.arange(math.prod(window)).reshape(window)

    def of_block(block: tuple[int, ...]) -> jax.Array:
        start, ones = np.multiply(block, strides), [1] * len(strides)
        own_places = places[tuple(map(slice, start, start + strides))]
        is_chosen = _interleave(chosen, gradient.shape, ones) == _interleave(
            own_places, ones, strides
        )
        tiles = jnp.where(is_chosen, _interleave(gradient, gradient.shape, ones), 0)
        tiled = tiles.reshape(np.multiply(gradient.shape, strides))
        before = start - [first for first, _ in padding]
        after = np.subtract(images.shape, tiled.shape) - before
        around = [(int(first), int(last), 0) for first, last in zip(before, after, strict=True)]
        return jax.lax.pad(tiled, jnp.zeros((), tiled.dtype), around)

    return functools.reduce(operator.add, map(of_block, np.ndindex(*blocks)))


def _first_maximum(window: Sequence[int], strides: Sequence[int], images: jax.Array) -> jax.Array:
    """Returns the place of each window's first maximum, counted in row-major order."""
    extent = np.subtract(images.shape, window) + 1
    largest, *others = (
        jax.lax.slice(images, place, (place + extent).tolist(), strides)
        for place in np.ndindex(*window)
    )
    chosen = jnp.zeros_like(largest, jnp.int32)
    for place, values in enumerate(others, 1):
        chosen = jnp.where(largest >= values, chosen, place)
        largest = jnp.maximum(largest, values)
    return chosen


def _interleave(x: jax.Array | np.ndarray, outer: Sequence[int], inner: Sequence[int]) -> jax.Array:
    """Reshapes to `[outer[0], inner[0], outer[1], inner[1], ...]`."""
    return jnp.reshape(x, np.stack([outer, inner], axis=1).ravel())
