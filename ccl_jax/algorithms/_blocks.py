"""Divides matrices into blocks, so that a matrix optimizer can treat each block as a small matrix."""

import math

import jax
import jax.numpy as jnp


def split(matrices: jax.Array, block_size: int | None) -> jax.Array:
    """Turns `[stack, rows, columns]` into a longer stack of equal blocks, padded with zeros.

    Each side is divided into the fewest parts of at most `block_size`. None keeps the matrices whole.
    """
    if block_size is None:
        return matrices
    stack, rows, columns = matrices.shape
    down, height = _divide(rows, block_size)
    across, width = _divide(columns, block_size)
    padded = jnp.pad(matrices, [(0, 0), (0, down * height - rows), (0, across * width - columns)])
    grid = padded.reshape(stack, down, height, across, width)
    return grid.swapaxes(2, 3).reshape(-1, height, width)


def join(blocks: jax.Array, rows: int, columns: int) -> jax.Array:
    """The inverse of `split`, for matrices with the given numbers of rows and columns."""
    _, height, width = blocks.shape
    if (height, width) == (rows, columns):
        return blocks
    down, across = math.ceil(rows / height), math.ceil(columns / width)
    grid = blocks.reshape(-1, down, across, height, width)
    return grid.swapaxes(2, 3).reshape(-1, down * height, across * width)[:, :rows, :columns]


def _divide(length: int, block_size: int) -> tuple[int, int]:
    """Returns the number of parts, and their length."""
    count = math.ceil(length / block_size)
    return count, math.ceil(length / count)
