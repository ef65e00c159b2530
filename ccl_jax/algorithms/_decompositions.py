"""Eigendecompositions and singular value decompositions that terminate on every platform.

JAX's solvers can hang in two ways. On a TPU, the eigensolver for more than 256 rows, which the SVD also
uses, never converges for a non-finite matrix. On a CPU, a batched call occupies one of XLA's threads
while it waits for the others, so that several such calls at once can deadlock.
"""

import collections
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import lowering

PyTree = Any


def eigenvectors(stacks: PyTree) -> PyTree:
    """Returns the eigenvectors of Gram matrices, or NaN for a matrix that is not finite.

    Args:
      stacks: Nonzero matrices, as leaves `[stack, n, n]`. On an accelerator, all leaves with the same n
        share one batched call of the solver.
    """

    @jax.vmap
    def solve(matrix: jax.Array) -> jax.Array:
        vectors = _guarded(lambda x: jnp.linalg.eigh(x)[1])(matrix)
        # The diagonal bounds all entries of a Gram matrix.
        return jnp.where(jnp.isfinite(jnp.diagonal(matrix)).all(), vectors, jnp.nan)

    if lowering.platform() == "cpu":
        return jax.tree.map(solve, stacks)
    leaves, structure = jax.tree.flatten(stacks)
    by_size = collections.defaultdict(list)
    for index, leaf in enumerate(leaves):
        by_size[leaf.shape[1], leaf.dtype].append(index)
    results: dict[int, jax.Array] = {}
    for indices in by_size.values():
        group = [leaves[index] for index in indices]
        ends = np.cumsum([len(stack) for stack in group])
        parts = jnp.split(solve(jnp.concatenate(group)), ends[:-1])
        results.update(zip(indices, parts, strict=True))
    return jax.tree.unflatten(structure, [results[index] for index in range(len(leaves))])


def polar_factor(matrix: jax.Array) -> jax.Array:
    """Returns U V^T for a nonzero matrix U S V^T, or NaN if the matrix is not finite."""

    def solve(x: jax.Array) -> jax.Array:
        u, _, vt = jnp.linalg.svd(x, full_matrices=False)
        return u @ vt

    return jnp.where(jnp.isfinite(matrix).all(), _guarded(solve)(matrix), jnp.nan)


def _guarded(solve: Callable[[jax.Array], jax.Array]) -> Callable[[jax.Array], jax.Array]:
    """Protects a solver for one matrix, whose result must not depend on the matrix's scale."""
    if lowering.platform() == "cpu":
        in_turn = jax.custom_batching.sequential_vmap(solve)
        return lambda x: in_turn(jnp.where(jnp.isfinite(x), x, 0))

    def on_accelerator(x: jax.Array) -> jax.Array:
        # LAPACK scales its input. In other solvers, the norm of a finite matrix could overflow.
        x = x / jnp.abs(x).max()
        identity = jnp.eye(x.shape[0], x.shape[1], dtype=x.dtype)
        return solve(jnp.where(jnp.isfinite(x).all(), x, identity))

    return on_accelerator
