"""Channels: what receivers know of what is sent to them.

A channel is what values go through on their way. It may keep a memory for every name under which
something is sent; the memory stands for what all receivers know, so it is one for each sender. Where
links lose messages, receivers of one sender know different things: that is no matter of values but of
edges (`ccl_jax.network.faults`).
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax.network import compression
from ccl_jax.network.compression import Compressor
from ccl_jax.network.traffic import message_bytes

if TYPE_CHECKING:
    from ccl_jax.network._custom_compressor import CustomCompressor
    from ccl_jax.network._piecewise import Piecewise

PyTree = Any


class Moment(NamedTuple):
    """What a channel has to know of the step.

    Attributes:
      first: Scalar bool, the first step of a run: all agents have one model, which everyone knows.
      active: Scalar bool, False where agents work alone and nothing is sent.
      late: `[agents]` bool, whose messages lag behind.
      keys: `[agents]` random keys, one for each agent's message in this exchange; None in a network
        without noise.
      compression_keys: Such keys for a user's compressor; None with any other compression.
    """

    first: jax.Array
    active: jax.Array
    late: jax.Array
    keys: jax.Array | None = None
    compression_keys: jax.Array | None = None


@dataclasses.dataclass(frozen=True)
class Channel:
    """The path of values to their receivers. This base class neither alters nor remembers them."""

    def start(self, values: PyTree) -> PyTree:
        """Returns the memory for values of these shapes, before anything is sent."""
        return ()

    def send(
        self, values: PyTree, memory: PyTree, moment: Moment, alike: bool = True
    ) -> tuple[PyTree, PyTree]:
        """Returns the values as the receivers then know them, and the new memory.

        Args:
          values: The senders' values.
          memory: The memory of the name under which they are sent.
          moment: The step.
          alike: Whether all agents send the same values in the first step.
        """
        return values, memory

    def average(
        self, weighted: PyTree, own: PyTree, known: PyTree, own_weights: jax.Array
    ) -> PyTree:
        """Returns the gossip average in which each agent uses its own value exactly.

        Args:
          weighted: W applied to `known`.
          own: The agents' exact values.
          known: These values as the receivers know them.
          own_weights: `[agents]`, w_ii.
        """
        weight = lambda x: trees.per_agent(own_weights.astype(x.dtype), x)
        return jax.tree.map(lambda m, x, s: m + weight(x) * (x - s), weighted, own, known)

    def message_bytes(self, values: PyTree, lead: int = 1) -> int:
        """Returns the size of one message; the first `lead` axes of `values` index the messages."""
        return message_bytes(values, lead)


@dataclasses.dataclass(frozen=True)
class Exact(Channel):
    """Everything arrives as it was sent."""

    def average(
        self, weighted: PyTree, own: PyTree, known: PyTree, own_weights: jax.Array
    ) -> PyTree:
        return weighted


@dataclasses.dataclass(frozen=True)
class Lagging(Channel):
    """Stragglers send what they had some exchanges ago; the memory is what was sent since.

    Attributes:
      delay: How many exchanges ago, at least 1.
    """

    delay: int

    def start(self, values: PyTree) -> PyTree:
        return trees.per_edge(values, self.delay)

    def send(
        self, values: PyTree, memory: PyTree, moment: Moment, alike: bool = True
    ) -> tuple[PyTree, PyTree]:
        # All agents start alike, so before the start everyone had what it has now.
        always = jax.tree.map(lambda x: jnp.repeat(x[:, None], self.delay, axis=1), values)
        past = trees.where(moment.first, always, memory)
        later = jax.tree.map(
            lambda p, x: jnp.concatenate([p[:, 1:], x[:, None]], axis=1), past, values
        )
        old = jax.tree.map(lambda p: p[:, 0], past)
        known = trees.where_agent(moment.late, old, values)
        return known, trees.where(moment.active, later, past)


@dataclasses.dataclass(frozen=True)
class Noisy(Channel):
    """Senders add Gaussian noise to every number of a message, once: all receivers get the same.

    That is the broadcast of local differential privacy (Huang, Mitra & Vaidya, ICDCN 2015,
    arXiv:1401.2596; there with Laplace noise). What is sent again, also by a straggler, has new noise.

    Attributes:
      scale: Standard deviation, in the units of what is sent.
      before: What the values go through first.
    """

    scale: float
    before: Channel = Exact()

    def start(self, values: PyTree) -> PyTree:
        return self.before.start(values)

    def send(
        self, values: PyTree, memory: PyTree, moment: Moment, alike: bool = True
    ) -> tuple[PyTree, PyTree]:
        values, memory = self.before.send(values, memory, moment, alike)
        # Where nothing is sent, what agents know of themselves stays as it is, to the bit.
        scale = jnp.where(moment.active, self.scale, 0.0)
        leaves, structure = jax.tree.flatten(values)

        def add(number: int, x: jax.Array) -> jax.Array:
            if not jnp.issubdtype(x.dtype, jnp.floating):
                return x
            keys = jax.vmap(jax.random.fold_in, in_axes=(0, None))(moment.keys, number)
            draw = lambda key: jax.random.normal(key, x.shape[1:], x.dtype)
            return x + scale.astype(x.dtype) * jax.vmap(draw)(keys)

        return jax.tree.unflatten(structure, [add(*leaf) for leaf in enumerate(leaves)]), memory


@dataclasses.dataclass(frozen=True)
class Compressed(Channel):
    """Compressed differences to a copy xh that receivers keep (CHOCO-SGD, arXiv:1902.00340).

    The memory is xh. An average is x + (W - I) xh, which keeps the mean. All agents start from one
    model, and so can the copies. Many published methods start the copies at 0 and say nothing before the
    first local step, so that the whole model has to be sent, entry by entry.

    Noise is added before the compression, which then gives away no more than the noisy values do; an
    agent's own value moves by what is known of it, which has the noise, so that the mean is kept.

    Attributes:
      compressor: C, of the differences.
      before: What the values go through first.
      from_zero: Whether the copies start at 0 and nothing is said in the first step; else they start at
        what is then sent, where that is alike.
    """

    compressor: "Compressor | CustomCompressor | Piecewise"
    before: Channel = Exact()
    from_zero: bool = False

    def start(self, values: PyTree) -> PyTree:
        return jax.tree.map(jnp.zeros_like, values), self.before.start(values)

    def send(
        self, values: PyTree, memory: PyTree, moment: Moment, alike: bool = True
    ) -> tuple[PyTree, PyTree]:
        known = self.reference(values, memory[0], moment, alike)
        difference, before = self.difference(values, known, memory[1], moment, alike)
        received, copy = self.receive(known, difference, moment)
        return received, (copy, before)

    def reference(self, values: PyTree, copy: PyTree, moment: Moment, alike: bool) -> PyTree:
        """Returns the copy to which the difference refers."""
        if alike and not self.from_zero:
            # The common start, which nobody has to be told.
            return trees.where(moment.first, values, copy)
        return copy

    def difference(
        self, values: PyTree, known: PyTree, memory: PyTree, moment: Moment, alike: bool
    ) -> tuple[PyTree, PyTree]:
        """The sender's part: returns the compressed difference, and the new memory of `before`."""
        values, memory = self.before.send(values, memory, moment, alike)
        compress = _with_keys(self.compressor, moment)
        return compress(jax.tree.map(jnp.subtract, values, known), lead=1), memory

    def receive(self, known: PyTree, difference: PyTree, moment: Moment) -> tuple[PyTree, PyTree]:
        """The receiver's part: returns the received values, and the new copy."""
        received = jax.tree.map(jnp.add, known, difference)
        if self.from_zero:
            received = trees.where(moment.first, known, received)
        return received, trees.where(moment.active, received, known)

    def average(
        self, weighted: PyTree, own: PyTree, known: PyTree, own_weights: jax.Array
    ) -> PyTree:
        return jax.tree.map(lambda x, w, h: x + (w - h), own, weighted, known)

    def message_bytes(self, values: PyTree, lead: int = 1) -> int:
        return self.compressor.message_bytes(values, lead)


@dataclasses.dataclass(frozen=True)
class Feedback(Channel):
    """Compressed replies: what one leaves out is added to the next (arXiv:1901.09847).

    The memory is what was left out on each edge. Values are `[agents, degree, ...]`.

    Attributes:
      compressor: Of the replies.
      before: What the values go through first, which remembers nothing.
    """

    compressor: "Compressor | CustomCompressor | Piecewise"
    before: Channel = Exact()

    def start(self, values: PyTree) -> PyTree:
        return jax.tree.map(jnp.zeros_like, values)

    def send(
        self, values: PyTree, memory: PyTree, moment: Moment, alike: bool = True
    ) -> tuple[PyTree, PyTree]:
        values, _ = self.before.send(values, (), moment, alike)
        compress = _with_keys(self.compressor, moment)
        sent, error = compression.feedback(compress, values, memory, lead=2)
        # What is not sent is not forgotten either.
        return sent, trees.where(moment.active, error, memory)

    def message_bytes(self, values: PyTree, lead: int = 1) -> int:
        return self.compressor.message_bytes(values, lead)


@dataclasses.dataclass(frozen=True)
class OnlySums(Channel):
    """Refuses messages to neighbours, because the network's compression does not apply to them."""

    def start(self, values: PyTree) -> PyTree:
        raise ValueError(
            "int4 and int2 compress only the sums of tree-all-reduce and diloco, but gossip or a "
            "feature loss sends other messages. Use --compression=int8."
        )


def _with_keys(compressor: Any, moment: Moment) -> Callable[..., PyTree]:
    """Binds the keys of a message to a user's compressor, and returns any other one unchanged."""
    if moment.compression_keys is None:
        return compressor
    return functools.partial(compressor, keys=moment.compression_keys)
