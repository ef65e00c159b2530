"""The communication of one step, and all that agents can say to each other.

Algorithms and losses do all their talking through the `Round` of a step, which a `Network` hands out:

  send     a value to all neighbours, under a name; the result is a `Message`,
  mix      each agent's weighted average over its own and its neighbours' message (gossip),
  gather   the neighbours' messages as each agent knows them,
  cross    neighbours' messages, such as their models, applied to each agent's own data,
  reply    values that each agent made for its neighbours, returned to them,
  average  the exact mean over all agents (an all-reduce, for the methods that assume one),
  tree_sum the exact sum over all agents, computed along spanning trees of the graph.

A message is paid for once, when it is sent, and goes through the channel once; so one exchange of models
serves gossip and cross-features alike, and both see what receivers know. What a channel remembers from
step to step it remembers by the message's name. Bytes are those of the *protocol*: an agent's own copy
is not traffic, and what the simulation moves can be different and is not counted (see `cross`).

The arithmetic of mixing and gathering is in `ccl_jax.network._links`. A round adds channels and
faults to it, and reports every operation to `ccl_jax.network._accounts`, which counts its costs.

All arrays are stacked: they lead with the agents axis. Values made for or received from neighbours are
`[agents, degree, ...]`, in the order of the topology's tables, and 0 where a table is padded.
"""

import copy
import dataclasses
from collections.abc import Callable
from typing import Any, Self

import jax
import jax.numpy as jnp
import optax

from ccl_jax import _messages, trees
from ccl_jax._deprecation import accepts_old_form
from ccl_jax.graphs import shallowest_trees
from ccl_jax.network import _events, _graph_rows, _piecewise, _tree_sums, _turns
from ccl_jax.network._accounts import Accounts
from ccl_jax.network._links import Links
from ccl_jax.network._piecewise import Piecewise
from ccl_jax.network._tree_sums import Division, Leaves
from ccl_jax.network.channels import Channel, Compressed, Feedback, Moment
from ccl_jax.network.faults import Conditions, Delivery, Perfect
from ccl_jax.network.memory import Memory
from ccl_jax.network.messages import Message
from ccl_jax.network.setup import Setup, message_keys
from ccl_jax.network.traffic import Traffic, all_reduce_bytes, message_bytes

PyTree = Any


class Round:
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

    def __init__(
        self,
        network: Setup,
        step: jax.Array | int,
        memory: Memory = Memory(),  # noqa: B008
    ) -> None:
        self._network = network
        self._block = network.block()
        self.step = step = jnp.asarray(step, jnp.int32)
        self.ids = self._block.ids
        self.active = network.talks(step)
        first = step == 0 if memory.fresh is None else memory.fresh
        agents = network.topology.agents
        chains = memory.faults or network.faults.start(len(self.ids), agents)
        conditions, self._chains = network.faults.draw(step, first, self.ids, agents, chains)
        self.conditions = self._restrict(conditions)
        self._first_hop = step // network.local_steps * network.gossip_steps
        self._connect(first)
        self._noise_key = network.noise_key(step)
        # What channels remember, by the name of a message: before this step, and of what it has sent.
        self._memory, self._new = memory, {}
        self._sent: list[Message] = []
        # Averages over several gossip steps, by name: mixed twice, they are sent once.
        self._mixed: dict[str, PyTree] = {}
        self.exact = None if network.average_from is None else step >= network.average_from
        # Messages of which an exact average has been paid for.
        self._reduced: list[Message] = []
        self._accounts = Accounts(network, self.ids, step, self.exact)
        self._measuring = False
        self.batch_sizes = jnp.ones_like(self.ids)
        self.example_weights: jax.Array | None = None
        self.losses: jax.Array | None = None
        self.statistics: dict[int, jax.Array] = {}
        self.matrix_axes: Callable[[], Any] | None = None
        self.used_gradients: jax.Array | None = None

    @property
    def batch_weights(self) -> jax.Array:
        """`[agents]`, the total weight of each agent's batch; without weights, its size."""
        if self.example_weights is None:
            return self.batch_sizes
        return self.example_weights.reshape(len(self.ids), -1).sum(axis=1)

    @property
    def agents(self) -> int:
        """Number of all agents, N."""
        return self._network.topology.agents

    @property
    def local_steps(self) -> int:
        """The number of steps per exchange; with random exchanges, its mean."""
        return self._network.local_steps

    @property
    def mask(self) -> jax.Array:
        """`[agents, degree]` bool: which entries of `gather` and `cross` are real neighbours."""
        return self.incoming.mask

    @property
    def neighbor_weights(self) -> jax.Array:
        """`[agents, degree]` float, the mixing weight of each entry of `gather`.

        The weight is 0 for padding and for a dropped message. Entries that repeat a neighbour share
        that neighbour's weight.
        """
        return self._links.tables.neighbor_weights

    @property
    def own_weights(self) -> jax.Array:
        """`[agents]` float, the weight of an agent's own value, plus those of dropped messages."""
        return self._links.tables.own_weights

    @property
    def unheard_weights(self) -> jax.Array:
        """`[agents]` float: the part of `own_weights` that the graph gives to neighbours."""
        in_graph = _graph_rows.own_weights(self._network.topology, self._first_hop, self.ids)
        return self.own_weights - in_graph

    def postpone_exchange(self) -> None:
        """Moves the exchange from the first of the local steps to the last one.

        An algorithm whose agents must agree after their local steps calls this at the start of
        `communicate`, before anything is sent. Feature losses then also exchange in the last step.
        """
        self.active = (self.step + 1) % self.local_steps == 0
        self._connect(self._moment.first)

    def random_key(self, name: str) -> jax.Array:
        """Returns a key that all agents share, for example to draw a common mask.

        It depends only on the seed of the run, the step and the name. Use another name for each draw.
        """
        return jax.random.fold_in(self._network.named_key(name), self.step)

    def agent_keys(self, name: str) -> jax.Array:
        """Returns `[agents]` independent keys, which do not depend on the devices; see `random_key`."""
        return jax.vmap(jax.random.fold_in, (None, 0))(self.random_key(name), self.ids)

    def sample_agents(self, count: int) -> jax.Array:
        """Draws `count` of all N agents uniformly, without replacement.

        The sample depends only on the network's seed and on the number of the exchange, so it is the
        same on all devices and in all local steps of one exchange.

        Returns:
          `[N]` bool, whether each agent is sampled. `ids` selects the agents on this device.
        """
        return jax.random.permutation(self._network.sampling_key(self.step), self.agents) < count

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

    @accepts_old_form("bare_arrays", message=Message)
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

    @accepts_old_form("bare_arrays", message=Message)
    def approach(self, message: Message, rate: jax.Array | float) -> tuple[PyTree, PyTree]:
        """Gossips with a rate: returns `x + r` and the displacement `r = rate * (W - I) x`."""
        way = jax.tree.map(
            lambda m, x: jnp.asarray(rate, x.dtype) * (m - x), self.mix(message), message.own
        )
        return optax.tree.add(message.own, way), way

    @accepts_old_form("bare_arrays", message=Message)
    def gather(self, message: Message) -> PyTree:
        """Returns the values of each agent's neighbours, as received.

        Returns:
          Leaves `[agents, degree, ...]`, zero where there is no neighbour.
        """
        self._accounts.receive(message.sources)
        return self._links.gather(message.known)

    @accepts_old_form("bare_arrays", message=Message)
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
        edges = _graph_rows.incoming_mask(topology, self._first_hop, self.ids)
        exchange = self.step // network.local_steps
        number = _turns.turn_number(exchange, topology.rounds, network.gossip_steps)
        return _turns.select(edges, self.mask, count, number)

    @accepts_old_form("bare_arrays", name=str)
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

    def average(
        self,
        tree: PyTree,
        *,
        when: jax.Array | bool = True,
        over_hub: bool = False,
        senders: jax.Array | None = None,
    ) -> PyTree:
        """Gives every agent the exact mean over all agents, counted as a ring all-reduce.

        This ignores the graph. `tree_sum` uses only its edges.

        Args:
          tree: Leaves `[agents, ...]`.
          when: A scalar bool. If it is False, or in a local step, the tree is returned unchanged.
          over_hub: Whether to count the traffic of a server instead: every agent sends to the agent
            with the most neighbours, which answers with the mean.
          senders: With `over_hub`, `[N]` bool, the agents that take part; by default, all. The values
            of the others count as 0. They get the mean, but no message from or to them is counted,
            and they spend no modelled time on computing.

        Raises:
          ValueError: If `senders` is passed without `over_hub`, or at sites.
        """
        if senders is not None and not over_hub:
            raise ValueError(
                "Round.average accepts senders only with a server. Pass over_hub=True."
            )
        senders = None if senders is None else jnp.asarray(senders, bool)
        if senders is not None and self._network.sites:
            raise ValueError(
                "Sites cannot sample clients, because every site takes part in every average. Remove "
                "the hyperparameter that samples them, such as clients_per_round or client_fraction."
            )
        if when is True and (self._network.remembers or self._network.message_noise):
            _warn_that_exact("average", "faults, compression and noise")
        size = message_bytes(tree, lead=1)
        messages = jnp.ones(self.ids.shape, jnp.int32)
        terms, hub = tree, None
        if over_hub:
            hub = int(self._network.topology.sparse.incoming.degrees[0].argmax())
            answers: jax.Array | int = self.agents - 1
            if senders is not None:
                terms = trees.where_agent(senders[self.ids], tree, optax.tree.zeros_like(tree))
                uploads = senders.astype(jnp.int32).at[hub].set(0)
                messages, answers = uploads[self.ids], uploads.sum(dtype=jnp.int32)
            messages = jnp.where(self.ids == hub, answers, messages)
        else:
            self._network.check_all_reduce()
            size = all_reduce_bytes(size, self.agents)
        self._network.sizes["mean of all agents"] = size
        when = self._accounts.average(size, messages, hub, when, self.active, senders)
        return trees.where(when, self._mean(terms, when), tree)

    def tree_sum(self, name: str, tree: PyTree, *, compress: PyTree = False) -> PyTree:
        """Gives every agent the exact sum over all agents, using only the edges of the graph.

        Partial sums travel up a spanning tree of least depth, and the total travels back down. The
        number of communication rounds is twice the depth. A large sum is divided among several such
        trees with different roots, so that the agents send similar numbers of bytes. A dropped
        message is sent again, which adds rounds and bytes. Noise, offline agents and stragglers do not
        affect the sum.

        Args:
          name: The name of the message.
          tree: Leaves `[agents, ...]`.
          compress: Whether the network's compression applies; a boolean, or a prefix of `tree` with
            booleans. Each partial sum is compressed with error feedback, and all agents get the same
            result.

        Returns:
          Leaves `[agents, ...]`. In a local step, the tree is returned unchanged.

        Raises:
          ValueError: If the graph is not static, undirected and connected.
        """
        network, faults = self._network, self._network.faults
        leaves, structure = jax.tree.flatten(tree)
        chosen = jax.tree.leaves(jax.tree.broadcast(compress, tree))
        lossy = {k: x for k, x in enumerate(leaves) if chosen[k] and network.compressor}
        exact = {k: x for k, x in enumerate(leaves) if k not in lossy}
        if faults.offline or faults.straggle or network.message_noise:
            _warn_that_exact("tree_sum", "offline agents, stragglers and noise")

        selected = structure.unflatten([lossy.get(k) for k in range(len(leaves))])
        compressor = self._fit_compressor(selected, lead=1) if lossy else None
        division = _tree_sums.divide(shallowest_trees(network.topology), exact, lossy, compressor)
        network.sizes[name] = sum(division.plan.share_bytes)
        self._accounts.tree_sum(name, division.plan, self.active)

        errors = self._memory.messages.get(name, optax.tree.zeros_like(lossy)) if lossy else {}
        tiles = division.split(optax.tree.add(lossy, errors))
        totals, new_errors = self._sum(name, exact, tiles, division)
        totals, new_errors = totals | division.join(totals, lossy), division.join(new_errors, lossy)
        if lossy and not self._measuring:
            # An optimizer may skip a non-finite sum, whose errors must not enter later ones.
            are_finite = jnp.stack([jnp.isfinite(totals[k]).all() for k in lossy])
            # XLA would repeat `all` for every leaf, which makes the compilation time quadratic.
            is_finite = are_finite[are_finite.argmin()]
            self._new[name] = trees.where(self.active & is_finite, new_errors, errors)
        return trees.where(self.active, structure.unflatten(jax.tree.leaves(totals)), tree)

    def record_computation(self) -> None:
        """Tells the clock that the agents now spend their `seconds_per_step`.

        The training step and `algorithms.advance` call this when they take the gradient.
        """
        self._accounts.compute()

    def measuring(self) -> Self:
        """Returns a copy of the round for measurements, which counts no bytes and keeps no state."""
        other = copy.copy(self)
        other._measuring, other._mixed, other._reduced = True, {}, []
        # These accounts are discarded.
        other._accounts = Accounts(self._network, self.ids, self.step, exact=None)
        return other

    def memory(self) -> Memory:
        """Returns the state to pass to the next step's `Network.round`."""
        self._accounts.check_no_leaks()
        said = self._memory.messages | self._new
        kept = {name: memory for name, memory in said.items() if jax.tree.leaves(memory)}
        return Memory(self._chains, kept, jnp.zeros((), bool))

    def traffic(self) -> Traffic:
        """Returns the `Traffic` of this round so far."""
        return self._accounts.traffic(self.active, self._first_hop, self.conditions)

    def scheduler(self, pattern: _events.Pattern, size: int) -> _events.Scheduler:
        """Returns the scheduler of `algorithms.asynchronous`, for messages of `size` bytes.

        :meta private:
        """
        return _events.Scheduler.create(self._network, pattern, size)

    def take_events(
        self, pattern: _events.Pattern, size: int, agenda: _events.Agenda
    ) -> tuple[_events.Events, _events.Agenda]:
        """Returns the events of an asynchronous step and the next agenda, and counts the messages.

        :meta private:
        """
        scheduler = self.scheduler(pattern, size)
        if self._accounts.has_messages:
            raise ValueError(_events.CANNOT_WAIT)
        taken, agenda = scheduler.step(agenda)
        self._accounts.events(size, taken.sent[self.ids], taken.rounds, taken.seconds)
        self.used_gradients = taken.updated[self.ids]
        return taken, agenda

    def of_all_agents(self, tree: PyTree) -> PyTree:
        """Returns leaves `[N, ...]` on every device, to which an asynchronous step applies its events.

        :meta private:
        """
        return self._block.all_gather(tree)

    def _connect(self, is_first: jax.Array) -> None:
        """Builds the links and the state of the channels, which depend on `active`."""
        self._links, self._delivery = self._graph(0)
        self.incoming, self.outgoing = self._links.tables.incoming, self._links.tables.outgoing
        self._moment = Moment(is_first, self.active, self.conditions.late)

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

    def _fit_compressor(self, tree: PyTree, lead: int, in_pieces: bool = True) -> Piecewise:
        """Returns the network's compressor for a message, with the layouts of the parameters in it."""
        compressor: Any = self._network.compressor
        if not isinstance(compressor, _piecewise.PieceCompressor):
            return compressor  # A user's object gets whole arrays.
        layouts = self.matrix_axes().layouts if self.matrix_axes and in_pieces else {}
        return _piecewise.fit(compressor, tree, lead, layouts)

    def _fit_channel(self, channel: Channel, tree: PyTree, lead: int) -> Channel:
        if not isinstance(channel, Compressed | Feedback):
            return channel
        compressor = self._fit_compressor(tree, lead, self._network.compresses_pieces)
        return dataclasses.replace(channel, compressor=compressor)

    def _graph(self, hop: jax.Array | int) -> tuple[Links, Delivery]:
        """The links of the hop-th mix of this step, without those that are idle or have failed."""
        network, block, conditions = self._network, self._block, self.conditions
        topology = network.topology
        r = (self._first_hop + hop) % topology.rounds
        weights, incoming, outgoing = _graph_rows.graph_rows(topology, r, block)
        if network.local_steps > 1:
            own = block.ids[:, None] == jnp.arange(topology.agents, dtype=jnp.int32)[None]
            weights = jnp.where(self.active, weights, own.astype(weights.dtype))
            incoming = incoming._replace(mask=incoming.mask & self.active)
            outgoing = outgoing._replace(mask=outgoing.mask & self.active)
        columns = _graph_rows.weight_columns(topology, r, block.ids)
        columns = jnp.where(self.active, columns, 0.0)
        weights = conditions.reweigh(weights, columns, block.ids, topology.stochastic)
        delivery = conditions.delivery(incoming, outgoing)
        links = Links.from_rows(
            block, weights, delivery.incoming, delivery.outgoing, network.weighted_sums
        )
        return links, delivery

    # The next six methods are the points at which values move. The round of a site overrides them.

    def _restrict(self, conditions: Conditions | Perfect) -> Conditions | Perfect:
        """Adds real failures to the simulated ones."""
        return conditions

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

    def _mean(self, tree: PyTree, when: jax.Array) -> PyTree:
        """Returns the mean over all agents. The result is not used unless `when` is True."""
        return self._links.mean(tree)

    def _sum(
        self, name: str, exact: Leaves, tiles: Leaves, division: Division
    ) -> tuple[Leaves, Leaves]:
        """Returns the sums of all leaves and the errors of the `tiles`; unused in a local step."""
        if not tiles:
            return self._links.sum(exact), {}
        totals, errors = _tree_sums.compressed_sum(
            division, self._block.all_gather(tiles), self.active
        )
        totals = self._links.sum(exact) | trees.stack(totals, len(self.ids))
        return totals, jax.tree.map(lambda x: x[self.ids], errors)

    def _repeat(self, start: int, stop: int, body: Callable[[Any, Any], Any], carry: Any) -> Any:
        """Runs further gossip steps, in a loop that compiles as quickly as one step."""
        return jax.lax.fori_loop(start, stop, body, carry)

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


def _warn_that_exact(operation: str, ignored: str) -> None:
    _messages.warn(
        f"Round.{operation} is exact, so {ignored} do not affect it. To simulate them, use an "
        "algorithm that gossips."
    )


def _channel_average(links: Links, own: PyTree, known: PyTree, channel: Channel) -> PyTree:
    """One gossip step, which mixes each agent's exact value with its neighbours' values as received."""
    return channel.average(links.mix(known), own, links.block.own(known), links.tables.own_weights)
