"""Sends a user's convolution, in any layout, to the form that a CPU computes fastest."""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from ccl_jax.models.kernels import products
from ccl_jax.models.kernels.channels_last import Layouts
from ccl_jax.models.kernels.convolution import convolve

# Each place of a kernel adds operations to the program.
_MOST_PLACES = 27


def route(layouts: Layouts, operation: core.JaxprEqn, arguments: list[Any]) -> list[Any] | None:
    """A `Rule` that replaces convolutions, and keeps the images between them channels last."""
    params = operation.params
    if operation.primitive.name != "conv_general_dilated" or params["batch_group_count"] != 1:
        return layouts.apply(operation, arguments)
    # JAX lists the axes as (batch, channels, *space) and (features, channels, *space).
    of_images, of_kernel, of_result = params["dimension_numbers"]
    images, kernel = arguments
    results: list[Any] = operation.outvars
    features, groups = kernel.shape[of_kernel[0]], params["feature_group_count"]
    places = math.prod(kernel.shape[axis] for axis in of_kernel[2:])

    has_kernels = images.ndim <= 4 and {*params["lhs_dilation"], *params["rhs_dilation"]} == {1}
    has_patches = groups == 1 and places <= _MOST_PLACES
    # If a kernel in PyTorch's layout is larger than the patches, transposing it takes too long.
    is_large = of_kernel[0] == 0 and results[0].aval.size <= features**2
    if has_patches and (is_large or not has_kernels):
        kernel = layouts.in_order(kernel, of_kernel)
        result = _by_patches(layouts.in_order(images, _channels_last(of_images)), kernel, params)
    elif has_kernels:
        kernel = layouts.in_order(kernel, (*of_kernel[2:], of_kernel[1], of_kernel[0]))
        images = layouts.in_order(images, _channels_last(of_images))
        result = _by_kernels(images, kernel, params["window_strides"], params["padding"], groups)
    else:
        return None
    return [layouts.original(result, _channels_last(of_result))]


def _channels_last(axes: Sequence[int]) -> tuple[int, ...]:
    return axes[0], *axes[2:], axes[1]


def _by_kernels(
    images: jax.Array, kernel: jax.Array, strides: Any, padding: Any, groups: int
) -> jax.Array:
    """Calls `convolve`, to which a signal is an image with one row."""
    if images.ndim == 4:
        return convolve(images, kernel, strides, padding, groups)
    return convolve(images[:, None], kernel[None], (1, *strides), ((0, 0), *padding), groups)[:, 0]


def _by_patches(images: jax.Array, kernel: jax.Array, params: dict[str, Any]) -> jax.Array:
    """One product of the kernel, `[features, C, *space]`, with the patches that it meets."""
    gaps = np.subtract(params["lhs_dilation"], 1).tolist()
    around = [(*sides, gap) for sides, gap in zip(params["padding"], gaps, strict=True)]
    padded = jax.lax.pad(images, jnp.zeros((), images.dtype), [(0, 0, 0), *around, (0, 0, 0)])
    window, dilation = kernel.shape[2:], params["rhs_dilation"]
    extent = padded.shape[1:-1] - np.subtract(window, 1) * dilation

    def shifted(place: tuple[int, ...]) -> jax.Array:
        start = np.multiply(place, dilation)
        return padded[:, *map(slice, start, start + extent, params["window_strides"])]

    patches = jnp.stack(list(map(shifted, np.ndindex(*window))), axis=-1)
    rows = patches.reshape(-1, math.prod(kernel.shape[1:]))
    result = products.with_weights_first(rows, kernel.reshape(len(kernel), -1))
    return result.reshape(*patches.shape[:-2], -1)
