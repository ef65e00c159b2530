"""Applies a function to a varying number of entries, with one executable for a stack of fixed size."""

import collections
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import lowering

PyTree = Any

_LARGE_LEAF = 1 << 18

# A stack holds batches and results. Large ones are therefore computed one at a time.
_STACK_BYTES, _MAX_STACK_SIZE = 8 << 20, 128


def stack_size(entry: PyTree) -> int:
    """Returns the number of entries in a stack, given the shapes of one."""
    return min(_MAX_STACK_SIZE, max(1, _STACK_BYTES // bytes_of(entry)))


def fill(tree: PyTree, size: int) -> PyTree:
    """Extends the first axis of all leaves to `size`, so that all stacks share one executable."""
    return jax.tree.map(lambda x: np.pad(x, [(0, size - len(x))] + [(0, 0)] * (x.ndim - 1)), tree)


def join_small(tree: PyTree) -> tuple[list[jax.Array], Callable[[list[jax.Array]], PyTree]]:
    """Joins the small leaves `[agents, ...]` of each dtype, because each array takes long to compile.

    Returns:
      Arrays `[agents, numbers]`, and the inverse, which keeps any leading axes of its arrays.
    """
    leaves, structure = jax.tree.flatten(tree)
    buckets = collections.defaultdict(list)
    for k, x in enumerate(leaves):
        buckets[x.dtype, k if math.prod(x.shape[1:]) >= _LARGE_LEAF else None].append(k)
    columns = [x.reshape(len(x), -1) for x in leaves]

    def split(joined: list[jax.Array]) -> PyTree:
        found = {}
        for members, array in zip(buckets.values(), joined, strict=True):
            parts = lowering.split_columns(array, [columns[k].shape[1] for k in members])
            for k, part in zip(members, parts, strict=True):
                found[k] = part.reshape(array.shape[:-1] + leaves[k].shape[1:])
        return jax.tree.unflatten(structure, [found[k] for k in range(len(leaves))])

    joined = [jnp.concatenate([columns[k] for k in x], axis=1) for x in buckets.values()]
    # Without the barrier, XLA would compile the concatenation again for each use.
    return jax.lax.optimization_barrier(joined), split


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
