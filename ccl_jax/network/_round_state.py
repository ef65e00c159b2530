"""The part of a `Round` that sends nothing: the step's graph, faults, random keys, memory and costs."""

import copy
from collections.abc import Callable
from typing import Any, NamedTuple, Self

import jax
import jax.numpy as jnp

from ccl_jax.network import _events, _piecewise
from ccl_jax.network._accounts import Accounts
from ccl_jax.network._links import Links, graph_rows
from ccl_jax.network.channels import Moment
from ccl_jax.network.faults import Conditions, Delivery
from ccl_jax.network.memory import Memory
from ccl_jax.network.messages import Message
from ccl_jax.network.setup import Setup
from ccl_jax.network.traffic import Traffic

PyTree = Any


class StepInputs(NamedTuple):
    """The facts about a training step that an algorithm can read from its `Round`.

    `Round` documents the fields. The defaults hold outside a training step.
    """

    batch_sizes: jax.Array | None = None
    example_weights: jax.Array | None = None
    matrix_axes: Callable[[], Any] | None = None


class RoundState:
    """The base of `Round`, which documents the attributes."""

    def __init__(
        self,
        network: Setup,
        step: jax.Array | int,
        memory: Memory = Memory(),  # noqa: B008
        inputs: StepInputs = StepInputs(),  # noqa: B008
    ) -> None:
        self._network = network
        self._block = network.block()
        self.step = step = jnp.asarray(step, jnp.int32)
        self.ids = self._block.ids
        self.active = network.talks(step)
        first = step == 0 if memory.fresh is None else memory.fresh
        conditions = Conditions(jnp.ones(self.ids.shape, bool), jnp.zeros(self.ids.shape, bool))
        self._chains = memory.faults
        if network.faults.any:
            conditions, self._chains = network.faults.draw(
                step, first, self.ids, network.contacts, memory.faults
            )
        self.conditions = self._restrict(conditions)
        self._first_hop = step // network.local_steps * network.gossip_steps
        self._connect(first)
        self._noise_key = network.noise_key(step)
        # What channels remember, by the name of a message: before this step, and of what it has sent.
        self._memory = memory
        self._new: dict[str, PyTree] = {}
        self._sent: list[Message] = []
        # Averages over several gossip steps, by name: mixed twice, they are sent once.
        self._mixed: dict[str, PyTree] = {}
        self.exact = None if network.average_from is None else step >= network.average_from
        # Messages of which an exact average has been paid for.
        self._reduced: list[Message] = []
        self._accounts = Accounts(network, self.ids, step, self.exact)
        self._measuring = False
        sizes, self.example_weights, self.matrix_axes = inputs
        self.batch_sizes = jnp.ones_like(self.ids) if sizes is None else sizes
        # The signature of an algorithm has no place for these. The training step sets and reads them.
        self.losses: jax.Array | None = None
        self.statistics: dict[int, jax.Array] = {}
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
        return self.incoming.weights

    @property
    def own_weights(self) -> jax.Array:
        """`[agents]` float, the weight of an agent's own value, plus those of dropped messages."""
        return self._links.own_weights

    @property
    def unheard_weights(self) -> jax.Array:
        """`[agents]` float: the part of `own_weights` that the graph gives to neighbours."""
        in_graph, _, _ = graph_rows(self._network.topology, self._first_hop, self.ids)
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

    def scheduler(self, pattern: "_events.Pattern", size: int) -> "_events.Scheduler":
        """Returns the scheduler of `algorithms.asynchronous`, for messages of `size` bytes.

        :meta private:
        """
        return _events.Scheduler.create(self._network, pattern, size)

    def take_events(
        self, pattern: "_events.Pattern", size: int, agenda: "_events.Agenda"
    ) -> "tuple[_events.Events, _events.Agenda]":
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
        self.incoming, self.outgoing = self._links.incoming, self._links.outgoing
        self._moment = Moment(is_first, self.active, self.conditions.late)

    def _graph(self, hop: jax.Array | int) -> tuple[Links, Delivery]:
        """The links of the hop-th mix of this step, without those that are idle or have failed."""
        network, topology = self._network, self._network.topology
        own_weights, incoming, outgoing = graph_rows(topology, self._first_hop + hop, self.ids)
        if network.local_steps > 1:
            own_weights = jnp.where(self.active, own_weights, 1)
            incoming, outgoing = incoming.only(self.active), outgoing.only(self.active)
        left = self.conditions.deliver(own_weights, incoming, outgoing, topology.stochastic)
        links = Links.from_rows(
            self._block, left.own_weights, left.incoming, left.outgoing, network.weighted_sums
        )
        return links, left

    def _restrict(self, conditions: Conditions) -> Conditions:
        """Adds real failures to the simulated ones."""
        return conditions

    def _fit_compressor(self, tree: PyTree, lead: int) -> "_piecewise.Piecewise":
        """Returns the network's compressor for a message, with the layouts of the parameters in it."""
        compressor: Any = self._network.compressor
        if not isinstance(compressor, _piecewise.PieceCompressor):
            return compressor  # A user's object gets whole arrays.
        layouts = self.matrix_axes().layouts if self.matrix_axes else {}
        return _piecewise.fit(compressor, tree, lead, layouts)
