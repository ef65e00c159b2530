"""Selects a few of each agent's neighbours in turn, for `cross_neighbors`.

An agent with d neighbours numbers them 0 to d - 1, in the order of its table. In turn t it selects the K
neighbours from t K on, modulo d. Any d consecutive turns therefore select every neighbour min(K, d)
times. The selection depends only on the graph and the step, and not on which messages arrive.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax.trees import PyTree


class Turn(NamedTuple):
    """The neighbours that the agents use in one step.

    Attributes:
      slots: `[agents, K]` int32, their distinct positions in the table of neighbours. If an agent has
        fewer than K neighbours, the remaining positions are padding.
      mask: `[agents, degree]` bool, True for a selected neighbour whose message has arrived.
      scale: `[agents]` float, d / min(K, d). A sum over the selected neighbours times this factor
        equals the sum over all neighbours, on average over d turns.
    """

    slots: jax.Array
    mask: jax.Array
    scale: jax.Array

    def where(self, selected: PyTree, others: PyTree) -> PyTree:
        """Chooses by `mask` between two pytrees with leaves `[agents, degree, ...]`."""
        return jax.vmap(trees.where_agent)(self.mask, selected, others)


def turn_number(exchange: jax.Array, graph_rounds: int, gossip_steps: int) -> jax.Array:
    """Returns a number that increases by 1 whenever an exchange uses the same round of the graph again.

    The exchange number itself would select the same neighbour forever if the period of the graph were a
    multiple of the degree.
    """
    period = graph_rounds // math.gcd(graph_rounds, gossip_steps)
    # The second term varies the selection within a long period, such as that of a random graph.
    return exchange // period + exchange % period


def select(edges: jax.Array, arrived: jax.Array, count: int, number: jax.Array) -> Turn:
    """Returns the turn with the given number.

    Args:
      edges: `[agents, degree]` bool, the edges of the graph.
      arrived: `[agents, degree]` bool, the edges that deliver a message in this step.
      count: K, the number of neighbours to select.
      number: A scalar int32, the result of `turn_number`.
    """
    degrees = jnp.maximum(edges.sum(axis=1, keepdims=True, dtype=jnp.int32), 1)
    positions = jnp.cumsum(edges, axis=1, dtype=jnp.int32) - 1
    first = number % degrees * count
    is_selected = edges & ((positions - first) % degrees < count)
    slots = jnp.argsort(~is_selected, axis=1, stable=True)[:, :count]
    scale = jnp.maximum(degrees[:, 0].astype(float) / count, 1.0)
    return Turn(slots.astype(jnp.int32), is_selected & arrived, scale)
