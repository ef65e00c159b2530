"""Counts the communication rounds of a step: the longest chain of messages that wait for each other.

Messages that are sent before any of them is read travel together, in one round. A message that is sent
after another has been read may depend on it, and takes a further round. A reply follows the messages
that were passed to `gather` or `cross`.

The count is made of NumPy integers while the step is traced, so reading a message inside JAX control
flow does not leak a tracer.
"""

from collections.abc import Iterable

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.network.traffic import all_reduce_rounds


class RoundCounter:
    """The rounds of one step.

    Every time is a pair, because a step that merges the models takes longer than one that gossips, and
    the same traced function serves both.

    Args:
      hop: The rounds of one message between neighbours: 1, or 0 in a graph without edges.
      gossip_steps: The number of messages per mix.
      agents: The number of agents.
    """

    def __init__(self, hop: int, gossip_steps: int, agents: int) -> None:
        self._hop = hop
        self._mix_rounds = np.array([hop * gossip_steps, all_reduce_rounds(agents)])
        self._now = np.zeros(2, int)
        self._last_request = np.zeros(2, int)
        self._without_mixing = np.zeros(2, int)
        self._sent_at: dict[str, np.ndarray] = {}
        self._conditional_rounds: list[jax.Array] = []

    def send(self, name: str, after_mix: bool) -> None:
        """Records a message, which waits for earlier mixes only if `after_mix` is True."""
        self._sent_at[name] = self._now if after_mix else self._without_mixing

    def send_if_merging(self, name: str) -> None:
        """Records that a step which merges sends a message only now, when a loss needs it."""
        self._sent_at[name] = np.array([self._sent_at[name][0], self._now[1]])

    def mix(self, names: Iterable[str]) -> None:
        """Waits until the named messages have been mixed."""
        self._wait_until(self._arrival(names, self._mix_rounds))

    def receive(self, names: Iterable[str]) -> None:
        """Waits until the named messages have reached the neighbours."""
        arrival = self._arrival(names, self._hop)
        self._last_request = np.maximum(self._last_request, arrival)
        self._without_mixing = np.maximum(self._without_mixing, arrival)
        self._wait_until(arrival)

    def reply(self) -> None:
        """Waits for the replies to the messages that have been received."""
        arrival = self._last_request + self._hop
        if (
            self._last_request.any()
        ):  # Otherwise the replies take the place of a mix, as in RelaySGD.
            self._without_mixing = np.maximum(self._without_mixing, arrival)
        self._wait_until(arrival)

    def collective(self, rounds: int, when: jax.Array | bool = True) -> None:
        """Waits for an operation in which all agents take part."""
        if when is True:
            self._wait_until(self._now + rounds)
        else:
            self._conditional_rounds.append(jnp.where(when, rounds, 0))

    def delay(self, rounds: jax.Array) -> None:
        """Adds a number of rounds that is known only when the step runs."""
        self._conditional_rounds.append(rounds)

    def total(self, is_active: jax.Array, is_merging: jax.Array | None) -> jax.Array:
        """Returns the rounds so far as a scalar int32."""
        gossiping, merging = self._now.tolist()
        rounds = gossiping if is_merging is None else jnp.where(is_merging, merging, gossiping)
        return jnp.where(is_active, sum(self._conditional_rounds, rounds), 0).astype(jnp.int32)

    def _arrival(self, names: Iterable[str], rounds: np.ndarray | int) -> np.ndarray:
        arrivals = [self._sent_at[name] + rounds for name in names if name in self._sent_at]
        return np.max([np.zeros(2, int), *arrivals], axis=0)

    def _wait_until(self, time: np.ndarray) -> None:
        self._now = np.maximum(self._now, time)
