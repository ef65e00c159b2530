"""The part of a graph that a block of agents needs in one round, selected inside the compiled step.

A static graph enters the program as dense constants. A time-varying graph enters it in its sparse form,
from which each step expands only the current round.

The weights stay float64 if that is enabled, so that tests of the mathematics are exact.
"""

import jax
import jax.numpy as jnp

from ccl_jax.graphs.topology import Edges, Topology
from ccl_jax.network.device_blocks import Block


def graph_rows(
    topology: Topology, index: jax.Array | int, block: Block
) -> tuple[jax.Array, Edges, Edges]:
    """Returns a block's rows of the mixing matrix and of both edge tables in one round of a graph."""
    if topology.rounds == 1:
        return jax.tree.map(
            lambda table: jnp.asarray(table)[index, block.ids],
            (topology.weights, topology.incoming, topology.outgoing),
        )
    weights, incoming, outgoing = topology.sparse
    ids = block.ids
    return weights.rows(index, ids), incoming.rows(index, ids), outgoing.rows(index, ids)


def weight_columns(topology: Topology, index: jax.Array, ids: jax.Array) -> jax.Array:
    """Returns `[block, agents]`, the weights that all agents give to the agents `ids` in a round."""
    if topology.rounds == 1:
        return jnp.asarray(topology.weights)[index][:, ids].T
    return topology.sparse.weights.transposed.rows(index, ids)


def own_weights(topology: Topology, hop: jax.Array, ids: jax.Array) -> jax.Array:
    """Returns `[block]`, the diagonal of the mixing matrix after `hop` gossip rounds."""
    if topology.rounds == 1:
        return jnp.asarray(topology.weights)[hop % topology.rounds][ids, ids]
    return jnp.asarray(topology.sparse.weights.diagonals)[hop % topology.rounds, ids]


def incoming_mask(topology: Topology, hop: jax.Array, ids: jax.Array) -> jax.Array:
    """Returns `[block, degree]`, the rows of `Topology.mask` after `hop` gossip rounds."""
    if topology.rounds == 1:
        return jnp.asarray(topology.mask)[hop % topology.rounds, ids]
    return jnp.asarray(topology.sparse.incoming.rows(hop % topology.rounds, ids).mask)
