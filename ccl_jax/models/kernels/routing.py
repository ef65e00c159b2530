"""Sends a user's convolution, in any layout, to the form that a CPU computes fastest."""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from ccl_jax.models.kernels import convolution, products
from ccl_jax.models.kernels.channels_last import Layouts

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

    is_dense = images.ndim <= 4 and set(params["rhs_dilation"]) == {1}
    has_kernels = is_dense and set(params["lhs_dilation"]) == {1}
    is_transposed = is_dense and not has_kernels and {groups, *params["window_strides"]} == {1}
    has_patches = groups == 1 and places <= _MOST_PLACES
    # If a kernel in PyTorch's layout is larger than the patches, transposing it takes too long.
    is_large = of_kernel[0] == 0 and results[0].aval.size <= features**2
    if has_patches and (is_large or not has_kernels) and not is_transposed:
        kernel = layouts.in_order(kernel, of_kernel)
        result = _by_patches(layouts.in_order(images, _channels_last(of_images)), kernel, params)
    elif has_kernels or is_transposed:
        kernel = layouts.in_order(kernel, (*of_kernel[2:], of_kernel[1], of_kernel[0]))
        images = layouts.in_order(images, _channels_last(of_images))
        if is_transposed:
            result = _by_phases(images, kernel, params["lhs_dilation"], params["padding"])
        else:
            result = _by_kernels(
                images, kernel, params["window_strides"], params["padding"], groups
            )
    else:
        return None
    return [layouts.original(result, _channels_last(of_result))]


def _channels_last(axes: Sequence[int]) -> tuple[int, ...]:
    return axes[0], *axes[2:], axes[1]


def _by_kernels(
    images: jax.Array, kernel: jax.Array, strides: Any, padding: Any, groups: int
) -> jax.Array:
    """Calls `convolve`, to which a signal is an image with one row."""
    if images.ndim == 3:
        return _by_kernels(
            images[:, None], kernel[None], (1, *strides), ((0, 0), *padding), groups
        )[:, 0]
    if kernel.shape[1] == images.shape[2] and not any(padding[1]) and groups == 1:
        # A kernel as wide as the images, as over the embeddings of a text, has many slow places.
        images = images.reshape(*images.shape[:2], 1, -1)
        kernel = kernel.reshape(len(kernel), 1, -1, kernel.shape[-1])
    return convolution.convolve(images, kernel, strides, padding, groups)


def _by_phases(images: jax.Array, kernel: jax.Array, spacings: Any, padding: Any) -> jax.Array:
    """A transposed convolution as a plain one, which computes neighbouring outputs as features.

    So no product is spent on the zeros between the inputs.
    """
    axes, sides, around = len(spacings), [], []
    for axis, (spacing, (before, after)) in enumerate(zip(spacings, padding, strict=True)):
        pixels, size = images.shape[1 + axis], kernel.shape[axis]
        sides.append((pixels - 1) * spacing + before + after - size + 2)
        # Output `spacing * q + phase` reads input `q + offset` through this place of the kernel.
        offsets = np.arange(-(before // spacing), (size + spacing - 2 - before) // spacing + 1)
        places = spacing * offsets[:, None] - np.arange(spacing) + before
        places[(places < 0) | (places >= size)] = size
        kernel = jnp.moveaxis(jnp.take(kernel, places, axis, fill_value=0), axis + 1, -2)
        around.append(
            (-int(offsets[0]), math.ceil(sides[-1] / spacing) + int(offsets[-1]) - pixels)
        )
    wide = _by_kernels(images, jax.lax.collapse(kernel, axes + 1), (1,) * axes, around, 1)
    blocks = wide.reshape(*wide.shape[:-1], *spacings, -1)
    blocks = jnp.moveaxis(blocks, range(1 + axes, 1 + 2 * axes), range(2, 2 + 2 * axes, 2))
    whole = blocks.reshape(len(wide), *np.multiply(wide.shape[1:-1], spacings), -1)
    return whole[:, *map(slice, sides)]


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
