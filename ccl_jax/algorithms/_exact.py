"""The parts that all algorithms with an exact mean gradient share."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax

from ccl_jax import trees
from ccl_jax.network import Round

PyTree = Any

WEIGHTINGS = ("samples", "agents")


@dataclasses.dataclass(frozen=True)
class ExactUpdate:
    """The `update` of an algorithm in two parts, so that clipping can act between them.

    Attributes:
      average: `average(grads, comm) -> (grads, ...)` gives every agent the mean gradient.
      apply: Takes the step. Its arguments are those of `update`, and any further results of `average`.
    """

    average: Callable[[PyTree, Round], tuple[PyTree, ...]]
    apply: Callable[..., tuple[PyTree, PyTree]]

    def __call__(
        self, grads: PyTree, params: PyTree, state: PyTree, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, PyTree]:
        grads, *other_means = self.average(grads, comm)
        return self.apply(grads, params, state, comm, lr, *other_means)


def agent_weights(weighting: str, samples: jax.Array) -> jax.Array:
    """Returns each agent's weight in a mean, given its number of samples or their total weight."""
    return samples if weighting == "samples" else (samples != 0).astype(samples.dtype)


def weighted(means: PyTree, weights: jax.Array) -> tuple[PyTree, jax.Array]:
    """Returns each agent's terms of a weighted mean: its weighted values, and its weight."""
    dtype = trees.sum_type(means)
    weights = weights.astype(dtype)
    return jax.tree.map(lambda x: trees.per_agent(weights, x) * x.astype(dtype), means), weights


def normalized(totals: tuple[PyTree, jax.Array], means: PyTree) -> PyTree:
    """Turns the sums of `weighted` into means with the dtypes of `means`; 0 without any weight."""
    sums, weight = totals

    def divide(total: jax.Array, like: jax.Array) -> jax.Array:
        return (total / trees.per_agent(trees.nonzero(weight), total)).astype(like.dtype)

    return jax.tree.map(divide, sums, means)


def replace_statistics(comm: Round, means: PyTree, total_weight: jax.Array) -> None:
    """Gives every agent the mean statistics, unless all batches were empty."""
    comm.statistics = trees.where_agent(total_weight != 0, means, comm.statistics)


def mean_along_tree(
    comm: Round, name: str, grads: PyTree, weights: jax.Array, losses: jax.Array | None = None
) -> tuple[PyTree, jax.Array | None]:
    """Returns the weighted means of the gradients and the losses, and averages `comm.statistics`.

    All of them share one message, in which only the gradients may be compressed.
    """
    means = (grads, losses, comm.statistics)
    compress = ((True, False, False), False)
    totals = comm.tree_sum(name, weighted(means, weights), compress=compress)
    grads, losses, statistics = normalized(totals, means)
    replace_statistics(comm, statistics, totals[1])
    return grads, losses
