"""Traffic: what the protocol sends, counted message by message.

A message is paid for when it is sent, once, whatever is then done with it. One that is lost on the way
was sent.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.network._timeline import Timeline

PyTree = Any


class Traffic(NamedTuple):
    """The messages that a step sent, as sizes and counts, so that large totals stay exact.

    Attributes:
      message_bytes: `[agents, exchanges]` int32, the size of one message in each exchange.
      messages: `[agents, exchanges]` int32, the number of such messages that each agent sent.
      lost: `[agents, exchanges]` int32, the number that were dropped; None without faults.
      rounds: `[agents]` int32, the number of communication rounds, which is the same for all agents.
        Messages that do not depend on each other share a round.
      timeline: The order of the messages, from which a `Clock` models the time; None without `Speeds`.

    Example:
      >>> comm = ccl_jax.network.Network(ccl_jax.graphs.make("star", 4)).round(0)
      >>> message = comm.send("x", jnp.zeros((4, 10)))
      >>> print(comm.traffic().bytes_sent())
      [120  40  40  40]
      >>> mixed = comm.mix(message)
      >>> print(comm.traffic().rounds)
      [1 1 1 1]
    """

    message_bytes: jax.Array
    messages: jax.Array
    lost: jax.Array | None = None
    rounds: jax.Array | None = None
    timeline: Timeline | None = None

    def bytes_sent(self) -> np.ndarray | jax.Array:
        """Returns the number of bytes that each agent sent, `[..., agents]`.

        Leading axes, such as the steps of a scan, are kept. The result is an exact int64 NumPy array.
        Under `jax.jit` or another transformation it is a float32 JAX array, because int32 would
        overflow at 2 GiB, or an int64 JAX array if 64-bit types are enabled.
        """
        if any(isinstance(x, jax.core.Tracer) for x in (self.message_bytes, self.messages)):
            dtype = jnp.int64 if jax.config.jax_enable_x64 else jnp.float32
            return (self.message_bytes.astype(dtype) * self.messages.astype(dtype)).sum(axis=-1)
        sizes = np.asarray(self.message_bytes, np.int64)
        return (sizes * np.asarray(self.messages, np.int64)).sum(axis=-1)


class Ledger:
    """Counts what one step sends.

    Args:
      agents: Number of agents here.
      faulty: Whether messages can be lost.
    """

    def __init__(self, agents: int, faulty: bool) -> None:
        self._agents = agents
        self._faulty = faulty
        self._exchanges: list[tuple[int, jax.Array, jax.Array]] = []
        # The programs in which entries were made, besides that in which the step began.
        self._first_trace = _current_trace()
        self._other_traces: set[object] = set()

    @property
    def columns(self) -> int:
        """The number of entries."""
        return len(self._exchanges)

    def enter(self, size: int, messages: jax.Array, lost: jax.Array | None = None) -> int:
        """Enters `messages [agents]` of `size` bytes, of which `lost [agents]` do not arrive.

        Returns:
          The column of the entry in the `Traffic`.
        """
        self._exchanges.append((size, messages, 0 * messages if lost is None else lost))
        self._other_traces |= {_current_trace()} - {self._first_trace}
        return self.columns - 1

    def check_no_leaks(self) -> None:
        """Raises ValueError if an entry was made in a nested program, whose values cannot leave it."""
        if self._other_traces and self._other_traces != {_current_trace()}:
            raise ValueError(
                "A message was sent inside jax.lax.cond, jax.lax.scan or a nested jax.jit, where the "
                "Round cannot record it. Send it in every step, and choose the result with jnp.where. "
                "To exchange less often, pass --local_steps."
            )

    def traffic(self) -> Traffic:
        """All that was entered."""
        self.check_no_leaks()
        sizes = [jnp.full(self._agents, size, jnp.int32) for size, _, _ in self._exchanges]
        messages = [messages for _, messages, _ in self._exchanges]
        lost = [lost for _, _, lost in self._exchanges]
        none = jnp.zeros((self._agents, 0), jnp.int32)
        stack = lambda columns: jnp.stack(columns, axis=1) if columns else none
        return Traffic(stack(sizes), stack(messages), stack(lost) if self._faulty else None)


def _current_trace() -> object:
    """Identifies the program that is being traced; `jax.vmap` and `jax.grad` do not start a new one."""
    # JAX has no public function for this. Without the attribute, its own error reports a leak instead.
    return getattr(jax.lax.iota(jnp.int32, 1), "_trace", None)


def all_reduce_bytes(size: int, agents: int) -> int:
    """Bytes that an agent sends in a ring all-reduce of `size` bytes."""
    return 2 * size * (agents - 1) // agents


def all_reduce_rounds(agents: int) -> int:
    """Returns the number of sequential messages in a ring all-reduce."""
    return 2 * (agents - 1)


def message_bytes(tree: PyTree, lead: int) -> int:
    """Bytes of one message: a leaf's size without its `lead` leading axes."""
    return sum(int(np.prod(x.shape[lead:])) * x.dtype.itemsize for x in jax.tree.leaves(tree))
