"""Applies a function to a varying number of entries, with one executable for a stack of fixed size."""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

PyTree = Any

# A stack holds batches and results. Large ones are therefore computed one at a time.
_STACK_BYTES, _MAX_STACK_SIZE = 8 << 20, 128


def stack_size(entry: PyTree) -> int:
    """Returns the number of entries in a stack, given the shapes of one."""
    return min(_MAX_STACK_SIZE, max(1, _STACK_BYTES // bytes_of(entry)))


def fill(tree: PyTree, size: int) -> PyTree:
    """Extends the first axis of all leaves to `size`, so that all stacks share one executable."""
    return jax.tree.map(lambda x: np.pad(x, [(0, size - len(x))] + [(0, 0)] * (x.ndim - 1)), tree)


def map_stack(function: Callable[[PyTree], PyTree], stack: PyTree, count: jax.Array) -> PyTree:
    """Like `jax.lax.map` on the first `count` entries of a stack. The other results are undefined."""

    def of_entry(index: Any) -> PyTree:
        return function(jax.tree.map(lambda x: x[index], stack))

    def store(index: jax.Array, results: PyTree) -> PyTree:
        return jax.tree.map(lambda x, new: x.at[index].set(new), results, of_entry(index))

    size = len(jax.tree.leaves(stack)[0])
    if size == 1:  # A loop would only slow down a large model.
        return jax.tree.map(lambda x: x[None], of_entry(0))
    zeros = jax.tree.map(
        lambda x: jnp.zeros((size, *x.shape), x.dtype), jax.eval_shape(of_entry, 0)
    )
    return jax.lax.fori_loop(0, count, store, zeros)


def bytes_of(tree: PyTree) -> int:
    """Returns the size of some arrays, given these or their shapes."""
    return sum(math.prod(x.shape) * x.dtype.itemsize for x in jax.tree.leaves(tree))
