"""Messages: what agents have sent, and what their receivers know of it."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax

from ccl_jax.network.channels import Channel

PyTree = Any


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Message:
    """Values that every agent has sent to its neighbours, as returned by `Round.send`.

    Attributes:
      own: The senders' exact values, with leaves `[agents, ...]`.
      known: The values as received, after compression, noise or delay.
      channel: The channel that carried them; None for a pair of messages from different channels.
      name: The name under which they were sent; None for a message derived by `map` or `join`.
      sources: The names of the messages from which this one is derived.

    Example:
      >>> comm = ccl_jax.network.Network(ccl_jax.graphs.make("ring", 3)).round(0)
      >>> message = comm.send("x", jnp.array([1.0, -2.0, 3.0]))
      >>> comm.gather(message.map(jnp.abs)).tolist()
      [[2.0, 3.0], [1.0, 3.0], [1.0, 2.0]]
    """

    own: PyTree
    known: PyTree
    channel: Channel | None = dataclasses.field(metadata={"static": True})
    name: str | None = dataclasses.field(metadata={"static": True})
    sources: tuple[str, ...] = dataclasses.field(default=(), metadata={"static": True})

    def map(self, fn: Callable[[PyTree], PyTree]) -> "Message":
        """Applies a function to the sent and the received values, without sending anything.

        Args:
          fn: A function of the stacked values, such as push-sum's division by its weight.
        """
        return dataclasses.replace(self, own=fn(self.own), known=fn(self.known), name=None)

    def join(self, other: "Message") -> "Message":
        """Returns a message whose values are the pair of both messages' values."""
        own, known = (self.own, other.own), (self.known, other.known)
        channel = self.channel if self.channel == other.channel else None
        return Message(own, known, channel, None, self.sources + other.sources)
