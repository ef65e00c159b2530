"""Sums along a spanning tree over imperfect links: dropped messages and compressed partial sums."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import randomness
from ccl_jax.graphs import SpanningTree
from ccl_jax.network._piecewise import Piecewise
from ccl_jax.network.faults import Faults

PyTree = Any


class Delays(NamedTuple):
    """The cost of the dropped messages of one sum.

    Attributes:
      dropped: `[agents]` int32, the number of messages that each agent had to send again.
      rounds: A scalar int32, the number of additional communication rounds.
    """

    dropped: jax.Array
    rounds: jax.Array


def draw_delays(tree: SpanningTree, faults: Faults, step: jax.Array, name_hash: int) -> Delays:
    """Draws which messages are dropped. Each is sent again in every round until it arrives.

    A link is down with probability `drop`, and recovers with probability 1 / `burst` in each round.
    """
    key = randomness.step_key(jax.random.key(faults.seed), randomness.Stream.RESENDING, step)
    down_key, length_key = jax.random.split(jax.random.fold_in(key, jnp.uint32(name_hash)))
    # Each agent except the root has one edge to its parent, which is used upwards and downwards.
    shape = (2, len(tree.parents))
    is_down = jax.random.bernoulli(down_key, faults.drop, shape).at[:, tree.order[0]].set(False)
    lengths = jax.random.geometric(length_key, 1 / faults.burst, shape, jnp.int32)
    failures = jnp.where(is_down, lengths, 0)
    # Each direction ends when its slowest path does.
    path_rounds = (1 + failures) @ jnp.asarray(tree.paths.T, jnp.int32)
    rounds = path_rounds.max(axis=1).sum(dtype=jnp.int32) - 2 * tree.depth
    return Delays(failures[0].at[tree.parents].add(failures[1]), rounds)


def compressed_sum(
    tree: SpanningTree, compressor: Piecewise, values: PyTree, is_active: jax.Array
) -> tuple[PyTree, PyTree]:
    """Sums leaves `[agents, ...]`, with every agent compressing the partial sum of its subtree.

    The root's result travels down unchanged, so all agents decode the same total. Unless
    `is_active`, nothing is computed, and the result must not be used.

    Returns:
      The total, with leaves `[...]`, and the compression error of each agent, `[agents, ...]`.
    """

    senders = jnp.asarray(tree.order[::-1])

    def send(turn: jax.Array, carry: tuple[PyTree, PyTree]) -> tuple[PyTree, PyTree]:
        _, held = carry
        agent = senders[turn]
        # The root's parent is out of bounds, so that its message is not added anywhere.
        parent = jnp.where(turn + 1 < len(senders), jnp.asarray(tree.parents)[agent], len(senders))
        sent = compressor(jax.tree.map(lambda x: x[agent], held), lead=0)
        held = jax.tree.map(lambda x, message: x.at[agent].subtract(message), held, sent)
        return sent, jax.tree.map(
            lambda x, message: x.at[parent].add(message, mode="drop"), held, sent
        )

    start = (jax.tree.map(lambda x: x[0], values), values)
    return jax.lax.cond(
        is_active, lambda: jax.lax.fori_loop(0, len(senders), send, start), lambda: start
    )
