"""The communication of one step, and all that agents can say to each other.

Algorithms and losses do all their talking through the `Round` of a step, which a `Network` hands out:

  send     a value to all neighbours, under a name; the result is a `Message`,
  mix      each agent's weighted average over its own and its neighbours' message (gossip),
  gather   the neighbours' messages as each agent knows them,
  cross    neighbours' messages, such as their models, applied to each agent's own data,
  reply    values that each agent made for its neighbours, returned to them,
  average  the exact mean over all agents (an all-reduce, for the methods that assume one),
  tree_sum the exact sum over all agents, computed along spanning trees of the graph.

A *channel* compresses a message or adds noise to it, and stores its state under the message's name. Each
message passes the channel once and is counted once, so gossip and cross-features use the same received
models. The bytes that are counted are those that real agents would send, and not those that the
simulation moves (see `cross`).

The arithmetic of mixing and gathering is in `ccl_jax.network._links`. A round adds channels and
faults to it, and reports every operation to `ccl_jax.network._accounts`, which counts its costs.
This module has the operations between neighbours, and `_exact_sums` has those of all agents.

All arrays are stacked: they lead with the agents axis. Values made for or received from neighbours are
`[agents, degree, ...]`, in the order of the topology's tables, and 0 where a table is padded.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax.network import _turns
from ccl_jax.network._exact_sums import ExactSums
from ccl_jax.network._links import Links, graph_rows
from ccl_jax.network._round_state import StepInputs  # noqa: F401 (for other packages)
from ccl_jax.network.channels import Channel, Compressed, Feedback, Moment
from ccl_jax.network.messages import Message
from ccl_jax.network.setup import message_keys
from ccl_jax.network.traffic import message_bytes

PyTree = Any


class Round(ExactSums):
    """The communication of one step, as returned by `Network.round`.

    Algorithms exchange values only through a round, which applies compression and faults and counts
    the bytes. On several devices, the agents axis holds only the agents of the local device.

    Attributes:
      step: A scalar int32, the number of steps done.
      ids: `[agents]` int32, the numbers of the agents on this device.
      active: A scalar bool, False in a local step without communication.
      conditions: The links and agents that work in this step.
      incoming: `[agents, degree]` tables of the edges over which an agent receives.
      outgoing: `[agents, out_degree]` tables of the edges over which it sends.
      exact: A scalar bool, whether `mix` is the mean over all agents; None if it never is.
      batch_sizes: `[agents]` int32, the number of samples in each agent's batch. The sizes are 1
        outside a training step, and in a private step, which must not reveal them.
      example_weights: `[agents, batch, ...]`, the weights of the losses; None if all are equal.
      losses: `[agents]`, each agent's loss without feature losses, for use in the update. It is None
        before the gradient, outside a training step, and in a private step.
      statistics: The running statistics that the forward pass has updated, as a dictionary of arrays
        `[agents, ...]`. An algorithm's update may replace them by their mean.
      matrix_axes: A function that returns the result of `ccl_jax.matrix_axes` for the model; None
        outside a training step. Compression also uses it, to find stacked and fused weights.
      used_gradients: `[agents]` bool, the agents whose gradients the algorithm uses, if it is
        asynchronous or samples clients; otherwise None. The metrics omit the batches of the others.

    Example:
      >>> comm = ccl_jax.network.Network(ccl_jax.graphs.make("ring", 4)).round(0)
      >>> message = comm.send("x", jnp.array([0.0, 3.0, 6.0, 9.0]))
      >>> comm.mix(message).tolist()
      [4.0, 3.0, 6.0, 5.0]
      >>> comm.gather(message).tolist()
      [[3.0, 9.0], [0.0, 6.0], [3.0, 9.0], [0.0, 6.0]]
    """

    def send(
        self,
        name: str,
        tree: PyTree,
        *,
        compress: bool = True,
        noise: bool = True,
        alike: bool = True,
        after_mix: bool = True,
    ) -> Message:
        """Sends every agent's value to its neighbours, and returns the `Message`.

        Messages that are sent before any of them is read count as one communication round.

        Args:
          name: The name of the message. It must be unique within a step, and the same in every step.
          tree: The values, with leaves `[agents, ...]`.
          compress: Whether the network's compression applies to these values.
          noise: Whether the network's noise applies to values that are not compressed.
          alike: Whether all agents send the same value in the first step, as they do with their
            models. Pass False for values that depend on gradients.
          after_mix: Whether the values may depend on an earlier `mix` of this step. If False, the
            message shares a communication round with the one that was mixed.

        Raises:
          ValueError: If the name was already used in this step, or differs from the previous step's.
        """
        channels = self._network.channels
        channel = channels.usual if compress else channels.exact if noise else channels.untouched
        memory = self._memory_of(channel, name, tree)
        fitted = self._fit_channel(channel, tree, lead=1)
        known, memory = self._broadcast(fitted, name, tree, memory, alike, hop=0)
        if not self._measuring:
            self._new[name] = memory
        size = fitted.message_bytes(tree)
        self._network.sizes[name] = size
        self._accounts.send(name, size, *self._delivery.messages(), after_mix)
        message = Message(tree, known, channel, name, (name,))
        if not self._measuring:
            self._sent.append(message)
        return message

    def sent(self, tree: PyTree) -> Message | None:
        """Returns the message that carried these very arrays in this step, or None."""
        leaves = jax.tree.leaves(tree)
        for message in self._sent:
            own = jax.tree.leaves(message.own)
            if len(own) == len(leaves) and all(a is b for a, b in zip(own, leaves, strict=True)):
                return message
        return None

    def mix(self, message: Message) -> PyTree:
        """Gossips: returns `sum_j W[i, j] x_j` for every agent i and every leaf x of a message.

        Each agent uses its own value exactly. With several gossip steps, the average is sent and mixed
        again. From the network's step `average_from` on, the result is the mean over all agents.

        Raises:
          ValueError: If a derived message is mixed with several gossip steps, or if a pair of messages
            used different channels.
        """
        gossiped = self._gossip(message)
        self._accounts.mix(message.sources)
        if self.exact is None:
            return gossiped
        when = self.exact & self.active
        if not any(message is paid for paid in self._reduced):
            self._accounts.mix_exactly(message_bytes(message.own, lead=1), when)
            self._reduced.append(message)
        return trees.where(when, self._mean(message.own, when), gossiped)

    def approach(self, message: Message, rate: jax.Array | float) -> tuple[PyTree, PyTree]:
        """Gossips with a rate: returns `x + r` and the displacement `r = rate * (W - I) x`."""
        way = jax.tree.map(
            lambda m, x: jnp.asarray(rate, x.dtype) * (m - x), self.mix(message), message.own
        )
        return optax.tree.add(message.own, way), way

    def gather(self, message: Message) -> PyTree:
        """Returns the values of each agent's neighbours, as received.

        Returns:
          Leaves `[agents, degree, ...]`, zero where there is no neighbour.
        """
        self._accounts.receive(message.sources)
        return self._links.gather(message.known)

    def cross(
        self,
        fn: Callable[[PyTree, PyTree], PyTree],
        message: Message,
        data: PyTree,
        *,
        per_sample: bool = False,
        turn: _turns.Turn | None = None,
    ) -> PyTree:
        """Applies each neighbour's message, such as its model, to each agent's own data.

        In the protocol, agent i receives x_j and computes `fn(x_j, data_i)`, and sites do so. A
        simulation gets the same numbers by bringing the data to model j, so that no model is copied.

        Args:
          fn: `fn(value, data)` for one sender's value and one agent's data.
          message: The sent values.
          data: A pytree with leaves `[agents, ...]`.
          per_sample: Whether `fn` treats each sample of a batch independently. The neighbours' batches
            are then concatenated instead of vmapped, which is much faster on accelerators.
          turn: The result of `Round.turn`. Only its neighbours are computed, and the other entries
            are zero. By default, all neighbours are computed.

        Returns:
          The results of `fn`, with leaves `[agents, degree, ...]`. Entry (i, d) belongs to the message
          of i's d-th neighbour and the data of i. It is zero where there is no neighbour.
        """
        self._accounts.receive(message.sources)
        if turn is not None:
            return self._links.cross_in_turn(fn, message.known, data, turn)
        if self._network.sites:
            return self._links.cross_at_receivers(fn, message.known, data)
        return self._links.cross(fn, message.known, data, per_sample)

    def turn(self, count: int | None) -> _turns.Turn | None:
        """Selects `count` neighbours of each agent for `cross`, and the next ones in the next exchange.

        Returns:
          The selection, or None if `count` is None or covers all neighbours of all agents. Its `mask`
          replaces `Round.mask`. Its `scale`, `[agents]`, is the factor that makes a sum over the
          selected neighbours equal to the sum over all neighbours, on average over a cycle.
        """
        network, topology = self._network, self._network.topology
        if count is None or count >= topology.degree:
            return None
        _, edges, _ = graph_rows(topology, self._first_hop, self.ids)
        exchange = self.step // network.local_steps
        number = _turns.turn_number(exchange, topology.rounds, network.gossip_steps)
        return _turns.select(edges.mask, self.mask, count, number)

    def reply(
        self,
        name: str,
        tree: PyTree,
        *,
        compress: bool = True,
        message_bytes: int | None = None,
        unasked: bool = False,
        turn: _turns.Turn | None = None,
    ) -> PyTree:
        """Sends a separate value back to each neighbour.

        Args:
          name: The name of the message, as for `send`.
          tree: Leaves `[agents, degree, ...]`. Entry (i, d) is agent i's reply to its d-th neighbour.
          compress: Whether the network's compression applies to these values.
          message_bytes: The size of one reply, if the caller has already compressed it.
          unasked: Whether a reply is also sent, and counted, if nothing arrived from that neighbour.
          turn: The result of `Round.turn`. Neighbours outside it receive zeros, and the compression
            error of earlier replies to them is kept until they are selected again.

        Returns:
          Leaves `[agents, out_degree, ...]`. Entry (j, o) is the reply to j from the o-th agent that
          receives from j, or zero if there is none. In an undirected graph the order is that of
          `gather`.

        Raises:
          ValueError: If the name was already used in this step.
        """
        channels = self._network.channels
        compress = compress and message_bytes is None
        channel = channels.replies if compress else channels.exact_replies
        channel = self._fit_channel(channel, tree, lead=2)
        if not self._measuring:
            memory = self._memory_of(channel, name, tree)
            tree, self._new[name] = channel.send(tree, memory, self._moment_of(name), True)
            if turn is not None:
                self._new[name] = turn.where(self._new[name], memory)
        if turn is not None:
            tree = turn.where(tree, optax.tree.zeros_like(tree))
        size = channel.message_bytes(tree, 2) if message_bytes is None else message_bytes
        self._network.sizes[name] = size
        asking = self._delivery.sends_unasked if unasked else self.incoming.mask
        sent = asking.sum(axis=1, dtype=jnp.int32)
        reached = self._delivery.replies_reach.sum(axis=1, dtype=jnp.int32)
        self._accounts.reply(size, sent, sent - reached)
        is_compressed = isinstance(channel, Feedback) or message_bytes is not None
        tree = self._return(channel, name, tree, is_compressed and not self._measuring)
        return self._links.reply(tree, self._delivery.replies_arrive)

    def _gossip(self, message: Message) -> PyTree:
        """The average over neighbours, over all gossip steps of the network."""
        if message.channel is None:
            raise ValueError(
                "The joined messages went through two channels. Mix each message separately."
            )
        mixed = _channel_average(self._links, message.own, message.known, message.channel)
        more = self._network.gossip_steps - 1
        if more == 0:
            return mixed
        if message.name is None:
            raise ValueError(
                f"gossip_steps is {more + 1}, but a derived message cannot be sent again. Mix the "
                "original message, and apply the function to the result."
            )
        if message.name in self._mixed:
            return self._mixed[message.name]
        channel = self._fit_channel(message.channel, mixed, lead=1)

        def hop(k, carry):
            tree, memory, messages, lost = carry
            links, delivery = self._graph(k)
            known, memory = self._broadcast(channel, message.name, tree, memory, False, k)
            sent, gone = delivery.messages()
            mixed = _channel_average(links, tree, known, message.channel)
            return mixed, memory, messages + sent, lost + gone

        nothing = jnp.zeros_like(self.ids)
        carry = (mixed, self._new.get(message.name), nothing, nothing)
        mixed, memory, messages, lost = self._repeat(1, more + 1, hop, carry)
        if not self._measuring:
            self._new[message.name] = memory
        self._mixed[message.name] = mixed
        self._accounts.gossip_again(message.name, channel.message_bytes(mixed), messages, lost)
        return mixed

    def _fit_channel(self, channel: Channel, tree: PyTree, lead: int) -> Channel:
        if not isinstance(channel, Compressed | Feedback):
            return channel
        compressor = self._fit_compressor(tree, lead)
        return dataclasses.replace(channel, compressor=compressor)

    def _memory_of(self, channel: Channel, name: str, tree: PyTree) -> PyTree:
        """Checks the name of a new message, and returns the channel's memory for it."""
        if self._measuring:
            return ()
        if name in self._new:
            raise ValueError(
                f"{name!r} has already been sent in this step. Each message needs its own name."
            )
        before = self._memory.messages
        memory = before.get(name, channel.start(tree))
        if before and name not in before and jax.tree.leaves(memory):
            raise ValueError(
                f"This step sends {name!r}, but the previous step sent "
                f"{', '.join(map(repr, before))}. Message names must be the same in every step, "
                "because channels store their state by name."
            )
        return memory

    def _moment_of(self, name: str, hop: jax.Array | int = 0) -> Moment:
        """The moment of the hop-th message of a name, with its keys."""
        noise_keys = compression_keys = None
        if self._noise_key is not None:
            noise_keys = message_keys(self._noise_key, name, hop, self.ids)
        if (key := self._network.compression_key(self.step)) is not None:
            compression_keys = message_keys(key, name, hop, self.ids)
        return self._moment._replace(keys=noise_keys, compression_keys=compression_keys)

    # The next three methods are the points at which values move. The round of a site overrides them.

    def _broadcast(
        self, channel: Channel, name: str, tree: PyTree, memory: PyTree, alike: bool, hop: Any
    ) -> tuple[PyTree, PyTree]:
        """Returns the values as receivers know them, and the channel's new memory."""
        if self._measuring:
            return tree, memory
        return channel.send(tree, memory, self._moment_of(name, hop), alike)

    def _return(self, channel: Channel, name: str, tree: PyTree, is_compressed: bool) -> PyTree:
        """Makes replies available to `Links.reply`."""
        return tree

    def _repeat(self, start: int, stop: int, body: Callable[[Any, Any], Any], carry: Any) -> Any:
        """Runs further gossip steps, in a loop that compiles as quickly as one step."""
        return jax.lax.fori_loop(start, stop, body, carry)


def _channel_average(links: Links, own: PyTree, known: PyTree, channel: Channel) -> PyTree:
    """One gossip step, which mixes each agent's exact value with its neighbours' values as received."""
    return channel.average(links.mix(known), own, links.block.own(known), links.own_weights)
