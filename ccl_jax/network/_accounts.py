"""The costs of a step's communication: its bytes, its rounds, and its timeline for the clock.

The rounds of a step are the longest chain of messages that wait for each other. Messages that are sent
before any of them is read travel together, in one round. A message that is sent after another has been
read may depend on it, and takes a further round. A reply follows the messages that were passed to
`gather` or `cross`. An all-reduce shares its rounds with nothing else.
"""

import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.network import _timeline, _tree_sums
from ccl_jax.network.faults import Conditions
from ccl_jax.network.setup import Setup
from ccl_jax.network.traffic import Traffic, all_reduce_bytes, all_reduce_rounds

if TYPE_CHECKING:
    from ccl_jax.network._sum_plan import Plan


class Accounts:
    """Counts the operations of one `Round`, which reports each of them here.

    Sizes are in bytes. Numbers of messages are `[agents]` int32 arrays, for the agents `ids`.

    Args:
      network: The network.
      ids: The agents on this device.
      step: The number of steps done.
      exact: See `Round`.
    """

    def __init__(
        self, network: Setup, ids: jax.Array, step: jax.Array, exact: jax.Array | None
    ) -> None:
        self._network, self._ids, self._step, self._exact = network, ids, step, exact
        self._agents = network.topology.agents
        # The columns of the `Traffic`: the size of a message, and the numbers sent and lost.
        self._columns: list[tuple[int, jax.Array, jax.Array]] = []
        # The programs in which columns were added, besides that in which the step began.
        self._first_trace = _current_trace()
        self._other_traces: set[object] = set()
        self._operations: list[_timeline.Operation] = []
        self._resent_rounds: list[jax.Array] = []
        self._seconds: jax.Array | None = None
        self._takes_part: jax.Array | bool = True
        # By name, the size and count of each message that an exact average has replaced.
        self._unsent: dict[str, tuple[int, jax.Array]] = {}

        # Times in rounds are NumPy integers, so reading a message inside JAX control flow leaks no
        # tracer. Each is a pair: for a step that gossips, and for one that merges the models instead.
        self._hop = int(network.topology.sparse.incoming.degrees.any())
        self._now = self._without_mixes = self._last_request = np.zeros(2, int)
        self._sent_at: dict[str, np.ndarray] = {}
        self._traced_rounds: list[jax.Array] = []

    @property
    def has_messages(self) -> bool:
        """Whether anything has been sent."""
        return bool(self._columns)

    def compute(self) -> None:
        """Records the computation of the step, with the messages that replace a part of it."""
        self._operations.append(_timeline.Compute())
        if (forwarding := self._network.forwarding) is not None:
            self._enter(forwarding.size, jnp.asarray(forwarding.messages, jnp.int32)[self._ids])
            self._now = self._now + forwarding.rounds

    def send(self, name: str, size: int, sent: jax.Array, lost: jax.Array, after_mix: bool) -> None:
        """Counts a message to the neighbours."""
        if self._exact is not None:
            # An all-reduce sends neighbours nothing; a loss that reads this message pays for it then.
            self._unsent[name] = size, sent
            sent = jnp.where(self._exact, 0, sent)
        column = self._enter(size, sent, lost)
        self._sent_at[name] = self._now if after_mix else self._without_mixes
        self._operations.append(_timeline.Send(name, column, after_mix))

    def gossip_again(self, name: str, size: int, sent: jax.Array, lost: jax.Array) -> None:
        """Counts the messages of all gossip steps after the first."""
        if self._exact is not None:
            sent = jnp.where(self._exact, 0, sent)
        self._operations.append(_timeline.GossipAgain(name, self._enter(size, sent, lost)))

    def mix(self, names: tuple[str, ...]) -> None:
        """Waits until the named messages have been mixed."""
        rounds = np.array([self._hop * self._network.gossip_steps, 0])
        self._now = np.maximum(self._now, self._arrival(names, rounds))
        self._operations.append(_timeline.Wait(names, mixes=True))

    def mix_exactly(self, size: int, when: jax.Array) -> None:
        """Counts the all-reduce that replaces a mix if `when` is True."""
        self._now = self._now + np.array([0, all_reduce_rounds(self._agents)])
        messages = jnp.where(when, 1, jnp.zeros_like(self._ids))
        column = self._enter(all_reduce_bytes(size, self._agents), messages)
        self._operations.append(_timeline.AllReduce(column))

    def receive(self, names: tuple[str, ...]) -> None:
        """Waits until the named messages have reached the neighbours."""
        for name in names:
            if name in self._unsent and self._exact is not None:
                size, sent = self._unsent.pop(name)
                column = self._enter(size, jnp.where(self._exact, sent, 0))
                self._sent_at[name] = np.array([self._sent_at[name][0], self._now[1]])
                self._operations.append(_timeline.Send(name, column))
        self._last_request = np.maximum(self._last_request, self._arrival(names, self._hop))
        self._without_mixes = np.maximum(self._without_mixes, self._last_request)
        self._now = np.maximum(self._now, self._last_request)
        self._operations.append(_timeline.Wait(names, mixes=False))

    def reply(self, size: int, sent: jax.Array, lost: jax.Array) -> None:
        """Counts the replies to the neighbours, and waits for theirs."""
        self._operations.append(_timeline.Reply(self._enter(size, sent, lost)))
        arrival = self._last_request + self._hop
        self._now = np.maximum(self._now, arrival)
        # Without a request, the replies take the place of a mix, as in RelaySGD.
        if self._last_request.any():
            self._without_mixes = np.maximum(self._without_mixes, arrival)

    def average(
        self,
        size: int,
        messages: jax.Array,
        hub: int | None,
        when: jax.Array | bool,
        is_active: jax.Array,
        senders: jax.Array | None,
    ) -> jax.Array:
        """Counts an average through a hub, or else as an all-reduce; returns whether it takes place."""
        rounds = all_reduce_rounds(self._agents) if hub is None else 2
        if senders is not None:
            has_clients = senders.at[hub].set(False).any()
            self._traced_rounds.append(jnp.where(has_clients & when, rounds, 0))
            self._takes_part = senders[self._ids] | ~jnp.asarray(when)
        elif when is True:
            self._now = self._now + rounds
        else:
            self._traced_rounds.append(jnp.where(when, rounds, 0))
        takes_place = is_active & jnp.asarray(when)
        column = self._enter(size, jnp.where(takes_place, messages, 0))
        self._operations.append(
            _timeline.AllReduce(column) if hub is None else _timeline.ThroughHub(column, hub)
        )
        return takes_place

    def tree_sum(self, name: str, plan: "Plan", is_active: jax.Array) -> None:
        """Counts the messages and rounds of one sum, including those of dropped messages."""
        faults, first_tree = self._network.faults, plan.trees[0]
        self._now = self._now + 2 * first_tree.depth
        shares = list(zip(plan.trees, plan.share_bytes, strict=True))
        dropped, resent = jnp.zeros_like(self._ids), None
        if faults.drop:
            # The slowest path decides, so links that drop messages are best used with one tree.
            shares = [(first_tree, sum(plan.share_bytes))]
            name_hash = zlib.crc32(name.encode())
            delays = _tree_sums.draw_delays(first_tree, faults, self._step, name_hash)
            dropped = jnp.where(is_active, delays.dropped[self._ids], 0)
            self._traced_rounds.append(delays.rounds)
            resent = len(self._resent_rounds)
            self._resent_rounds.append(delays.rounds)
        columns = []
        for tree, share_bytes in shares:
            messages = jnp.where(is_active, jnp.asarray(tree.degrees)[self._ids], 0)
            columns.append(self._enter(share_bytes, messages + dropped, dropped))
        roots = tuple(int(tree.order[0]) for tree, _ in shares)
        parts = plan.parts_per_tree * len(plan.trees) // len(shares)
        self._operations.append(_timeline.TreeSum(tuple(columns), roots, parts, resent))

    def events(self, size: int, sent: jax.Array, rounds: jax.Array, seconds: jax.Array) -> None:
        """Counts an asynchronous step, whose rounds and duration are already known."""
        self._enter(size, sent)
        self._traced_rounds.append(rounds)
        self._seconds = seconds

    def check_no_leaks(self) -> None:
        """Raises ValueError if a message was sent in a nested program, whose values cannot leave it."""
        if self._other_traces and self._other_traces != {_current_trace()}:
            raise ValueError(
                "A message was sent inside jax.lax.cond, jax.lax.scan or a nested jax.jit, where the "
                "Round cannot record it. Send it in every step, and choose the result with jnp.where. "
                "To exchange less often, pass --local_steps."
            )

    def traffic(
        self, is_active: jax.Array, first_hop: jax.Array, conditions: Conditions
    ) -> Traffic:
        """Returns everything that has been counted."""
        self.check_no_leaks()
        network = self._network
        rounds, if_merging = self._now.tolist()
        if self._exact is not None:
            rounds = jnp.where(self._exact, if_merging, rounds)
        rounds = jnp.where(is_active, sum(self._traced_rounds, rounds), 0).astype(jnp.int32)
        sizes, sent, lost = (self._table([x[k] for x in self._columns]) for k in range(3))
        traffic = Traffic(
            sizes, sent, lost if network.faults.any else None, self._per_agent(rounds)
        )
        if network.rates is None:
            return traffic
        staleness = network.faults.delay if network.faults.straggle else 0
        program = _timeline.Program(
            tuple(self._operations),
            network.topology,
            network.rates,
            network.gossip_steps,
            staleness,
        )
        timeline = _timeline.Timeline(
            program,
            self._per_agent(first_hop % network.topology.rounds),
            conditions.online & self._takes_part,
            conditions.late,
            *jax.tree.map(self._per_agent, (tuple(self._resent_rounds), self._seconds)),
        )
        return traffic._replace(timeline=timeline)

    def _enter(self, size: int, sent: jax.Array, lost: jax.Array | None = None) -> int:
        """Adds a column to the `Traffic`, and returns its number."""
        self._columns.append((size, sent, 0 * sent if lost is None else lost))
        self._other_traces |= {_current_trace()} - {self._first_trace}
        return len(self._columns) - 1

    def _arrival(self, names: Sequence[str], rounds: np.ndarray | int) -> np.ndarray:
        arrivals = [self._sent_at[name] + rounds for name in names if name in self._sent_at]
        return np.max([np.zeros(2, int), *arrivals], axis=0)

    def _per_agent(self, scalar: jax.Array) -> jax.Array:
        return jnp.broadcast_to(scalar, self._ids.shape)

    def _table(self, columns: Sequence[Any]) -> jax.Array:
        columns = [jnp.full(len(self._ids), column, jnp.int32) for column in columns]
        return jnp.stack(columns, axis=1) if columns else jnp.zeros((len(self._ids), 0), jnp.int32)


def _current_trace() -> object:
    """Identifies the program that is being traced; `jax.vmap` and `jax.grad` do not start a new one."""
    # JAX has no public function for this. Without the attribute, its own error reports a leak instead.
    return getattr(jax.lax.iota(jnp.int32, 1), "_trace", None)
