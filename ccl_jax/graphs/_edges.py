"""The edges of a graph, as padded tables and in the sparse form in which they are stored."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple, Self

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.graphs._sparse import SparseRounds, places

_PADDING = -1


class Edges(NamedTuple):
    """The edges of every agent in one direction, as padded tables.

    Attributes:
      peers: `[rounds, agents, degree]` int32, the agent at the other end; padding is the agent.
      slots: `[rounds, agents, degree]` int32, the position this edge has in the table of that peer
        in the other direction; padding is 0.
      mask: `[rounds, agents, degree]` bool, False where the table is padded.
    """

    peers: np.ndarray
    slots: np.ndarray
    mask: np.ndarray


@dataclasses.dataclass(frozen=True, eq=False)
class SparseEdges:
    """`Edges` without their padding, which is nearly all of a table if one agent is a hub.

    Attributes:
      table: `[rounds, agents, degree]`, whose values are the pairs of a peer and a slot.
    """

    table: SparseRounds

    @classmethod
    def from_tables(cls, edges: Edges) -> Self:
        """Removes the padding of the tables of all rounds."""
        rounds, agents, columns = coordinates = np.nonzero(edges.mask)
        values = np.stack([edges.peers[coordinates], edges.slots[coordinates]], axis=1)
        shape = edges.mask.shape
        return cls(SparseRounds.from_entries(shape, (rounds, agents, columns), values, _PADDING))

    @property
    def degrees(self) -> np.ndarray:
        """`[rounds, agents]`, the number of edges of each agent."""
        return self.table.row_lengths

    @property
    def pairs(self) -> np.ndarray:
        """`[edges, 2]`, the agent and the peer of each edge, in the order of the tables."""
        return np.stack([self.table.coordinates[1], self.table.values[:, 0]], axis=1)

    @functools.cached_property
    def counts(self) -> SparseRounds:
        """`[rounds, agents, agents]` int32, the number of edges between an agent and each peer."""
        rounds, agents, _ = self.table.shape
        shape = (rounds, agents, agents)
        edges = np.ravel_multi_index((*self.table.coordinates[:2], self.table.values[:, 0]), shape)
        distinct, counts = np.unique(edges, return_counts=True)
        numbers, rows, columns = np.unravel_index(distinct, shape)
        return SparseRounds.from_entries(shape, (numbers, rows, columns), counts.astype(np.int32))

    def to_dense(self) -> Edges:
        """Returns the padded tables of all rounds."""
        return _unpack(self.table.to_dense(), self._agents)

    def of_round(self, number: int) -> Edges:
        """Returns the padded tables `[agents, degree]` of one round."""
        return _unpack(self.table[number], self._agents)

    def rows(self, number: jax.Array | int, ids: jax.Array) -> Edges:
        """Returns the rows `ids` of `of_round(number)`, for traced indices."""
        return _unpack(self.table.rows(number, ids), ids, jnp.where)

    @property
    def _agents(self) -> np.ndarray:
        return np.arange(self.table.shape[1], dtype=np.int32)


def link(counts: SparseRounds) -> tuple[SparseEdges, SparseEdges]:
    """Returns the incoming and outgoing edges, each of which knows its place in the other's table.

    Both are sorted by peer, so that an undirected graph has the same table in both directions.

    Args:
      counts: `[rounds, agents, agents]` integers, the number of edges from j (last axis) to i.
    """
    rounds, receivers, senders = (np.repeat(x, counts.values) for x in counts.coordinates)
    agents = counts.shape[1]
    at_receiver = places(rounds * agents + receivers)
    at_sender = places(rounds * agents + senders)

    def direction(own: np.ndarray, place: np.ndarray, *peers_and_slots: np.ndarray) -> SparseEdges:
        # Without any edge, there is still one column, so that no table has an axis of size 0.
        shape = (len(counts), agents, int(place.max(initial=0)) + 1)
        values = np.stack(peers_and_slots, axis=1).astype(np.int32)
        return SparseEdges(SparseRounds.from_entries(shape, (rounds, own, place), values, _PADDING))

    return (
        direction(receivers, at_receiver, senders, at_sender),
        direction(senders, at_sender, receivers, at_receiver),
    )


def _unpack(table: Any, ids: Any, where: Callable[..., Any] = np.where) -> Edges:
    """Splits a NumPy or JAX array `[..., agents, degree, 2]` into the tables of the agents `ids`."""
    peers, slots = table[..., 0], table[..., 1]
    mask = peers != _PADDING
    return Edges(where(mask, peers, ids[:, None]), where(mask, slots, 0), mask)
