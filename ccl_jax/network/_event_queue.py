"""Finds the next asynchronous event without looking at all agents.

The agents are divided into blocks, and the queue holds a lower bound on the first event of each block.
An event can bring forward only the events of its two agents, whose blocks are searched again at once. It
can also delay the agents that wait for these two, which is noticed when their block's turn has come.
"""

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp

from ccl_jax.network._ticks import NEVER

_BLOCK_SIZE = 32


@dataclasses.dataclass(frozen=True)
class EventQueue:
    """The functions on the bounds `[blocks, fields]` of a queue, for one state of the agents.

    Attributes:
      agents: The number of agents.
      keys_of: Returns `[n, fields]` int32, the first event of each of n agents. Events are ordered by
        their first field, then by their second one, and so on. The last field is the agent's number.
    """

    agents: int
    keys_of: Callable[[jax.Array], jax.Array]

    def start(self) -> jax.Array:
        """Returns the bounds of all blocks."""
        blocks = -(-self.agents // _BLOCK_SIZE)
        return jax.vmap(self._search)(jnp.arange(blocks, dtype=jnp.int32))

    def after_event(self, bounds: jax.Array, agents: jax.Array) -> jax.Array:
        """Returns the bounds after an event has changed some agents."""
        if len(bounds) == 1:
            return self.start()
        blocks = agents // _BLOCK_SIZE
        return bounds.at[blocks].set(jax.vmap(self._search)(blocks))

    def first(self, bounds: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns the key of the next event, and the bounds that were corrected to find it."""
        if len(bounds) == 1:
            return bounds[0], bounds

        def correct(carry: tuple[jax.Array, ...]) -> tuple[jax.Array, ...]:
            _, _, bounds = carry
            bound = _smallest(bounds)
            block = bound[-1] // _BLOCK_SIZE
            key = self._search(block)
            return (key != bound).any(), key, bounds.at[block].set(key)

        start: tuple[jax.Array, ...] = (jnp.bool_(True), bounds[0], bounds)
        _, key, bounds = jax.lax.while_loop(lambda carry: carry[0], correct, start)
        return key, bounds

    def _search(self, block: jax.Array) -> jax.Array:
        members = block * _BLOCK_SIZE + jnp.arange(min(self.agents, _BLOCK_SIZE), dtype=jnp.int32)
        return _smallest(self.keys_of(jnp.minimum(members, self.agents - 1)))


def _smallest(keys: jax.Array) -> jax.Array:
    """Returns the first of the rows in lexicographic order."""

    def smaller(one: tuple[jax.Array, ...], other: tuple[jax.Array, ...]) -> tuple[jax.Array, ...]:
        is_first = jnp.bool_(True)
        for x, y in zip(reversed(one), reversed(other), strict=True):
            is_first = (x < y) | ((x == y) & is_first)
        return tuple(jnp.where(is_first, x, y) for x, y in zip(one, other, strict=True))

    fields = tuple(keys.T)
    return jnp.stack(jax.lax.reduce(fields, (jnp.int32(NEVER),) * len(fields), smaller, (0,)))
