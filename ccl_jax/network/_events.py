"""The order of events in an asynchronous run, which follows from the speeds and the seed alone.

Every agent computes gradients at its own pace, and contacts neighbours that it draws at random. A
contact starts when both ends have the bandwidth for it, and those that wait start in the order in which
they were requested. An agent waits for the end of a mutual exchange before it starts the next, but it
can have several one-way messages under way, each in its own slot.

A compiled step computes one gradient for every agent. It then takes the events in the order of their
times, up to the first one that needs a gradient that was begun during this step.

Times are int32 ticks after the last event of the previous step. Integers keep ties exact, and the
rounding does not depend on the processor.
"""

import dataclasses
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import randomness
from ccl_jax.network.setup import Setup
from ccl_jax.network.speeds import Speeds

# The kinds of events. Simultaneous events happen in this order.
ARRIVE, UPDATE, SEND = range(3)

CANNOT_WAIT = (
    "Asynchronous agents do not wait for their neighbours' models, features or statistics. Remove "
    "--lambda_m, --lambda_d, other feature losses and --gossip_batch_stats."
)

_NEVER = 2**31 - 1
# The longest duration has at most this many digits, and a step ends before it reaches the horizon.
_DIGITS = 8
_HORIZON = 2**30

# A step may end early without changing the order of events. This limit is seldom reached.
_MAX_EVENTS_PER_AGENT = 8

# Each slot holds a message, which is usually a copy of the model.
_MAX_SLOTS = 8


class Pattern(NamedTuple):
    """When agents communicate and compute; `algorithms.asynchronous` documents the fields."""

    mutual: bool
    period: float | None
    waits_for_message: bool

    def uses_gradient(self, kind: jax.Array) -> jax.Array:
        """Returns whether an event of this kind applies the agent's gradient."""
        return kind == (SEND if self.period is None else UPDATE)


class Agenda(NamedTuple):
    """The events that are under way. Arrays are `[N]` and int32, unless stated otherwise.

    Attributes:
      gradient_at: When the agent's gradient is complete, or `_NEVER` if the agent is idle.
      timer_at: When its timer requests the next contact. It is not used without a period.
      arrival_at: `[N, slots]`, when each of its contacts ends, or `_NEVER` if the slot is empty.
      sends_until: When it has sent its last message.
      free_at: When it can receive another message.
      peer: `[N, slots]`, the other end of each contact.
      contacts: The number of contacts that it has started.
      next_edge: The position of its next peer among its neighbours.
      has_message: Bool, whether a message has arrived since its last gradient began.
      depth: The longest chain of messages that has reached it, minus the longest of all agents.
      sent_depth: `[N, slots]`, its `depth` when each contact started.
    """

    gradient_at: jax.Array
    timer_at: jax.Array
    arrival_at: jax.Array
    sends_until: jax.Array
    free_at: jax.Array
    peer: jax.Array
    contacts: jax.Array
    next_edge: jax.Array
    has_message: jax.Array
    depth: jax.Array
    sent_depth: jax.Array


class Event(NamedTuple):
    """One event, or several with a leading axis.

    Attributes:
      kind: `ARRIVE`, `UPDATE` or `SEND`. Without a period, `SEND` includes the agent's update.
      agent: The agent that updates its model, or that starts or has started the contact.
      peer: The other end of the contact.
      slot: The contact's slot at the agent.
      begins: `[2]` bool, whether the agent and the peer begin a gradient after the event.
    """

    kind: jax.Array
    agent: jax.Array
    peer: jax.Array
    slot: jax.Array
    begins: jax.Array


class Events(NamedTuple):
    """The events of one step.

    Attributes:
      events: The events in their order, followed by unused entries.
      length: The number of events.
      updated: `[N]` bool, the agents whose gradients are used.
      sent: `[N]` int32, the number of messages that each agent sends.
      rounds: The growth of the longest chain of messages.
      seconds: The time from the previous step's last event to this step's.
    """

    events: Event
    length: jax.Array
    updated: jax.Array
    sent: jax.Array
    rounds: jax.Array
    seconds: jax.Array


class _Progress(NamedTuple):
    """The carry of the loop over a step's events; `has_begun` marks gradients of this step."""

    agenda: Agenda
    now: jax.Array
    has_begun: jax.Array
    result: Events


@dataclasses.dataclass(frozen=True, eq=False)
class Scheduler:
    """The durations of all activities in ticks, and the functions that order them.

    Attributes:
      pattern: When agents communicate and compute.
      key: The key from which the peers and the phases of the timers are drawn.
      neighbors: `[N, degree]`, the agents that each one can contact, followed by padding.
      degrees: `[N]`, their number.
      seconds_per_tick: The unit of all durations.
      compute: `[N]`, the duration of a gradient.
      transfer: `[N, degree]`, the time to send a message, at the rate of the slower end.
      receiving: `[N]`, the time for which a message takes up an agent's bandwidth.
      contact: `[N, degree]`, the duration of a contact, including its latency.
      period: The interval of the timers.
      slots: The number of contacts that an agent can have under way.
    """

    pattern: Pattern
    key: jax.Array
    neighbors: jax.Array
    degrees: jax.Array
    seconds_per_tick: float
    compute: jax.Array
    transfer: jax.Array
    receiving: jax.Array
    contact: jax.Array
    period: int
    slots: int

    @classmethod
    def create(cls, network: Setup, pattern: Pattern, size: int) -> "Scheduler":
        """Returns the scheduler for messages of `size` bytes, or raises ValueError."""
        check_network(network)
        topology = network.topology
        if pattern.mutual and topology.directed:
            raise ValueError(
                f"Mutual exchanges need an undirected graph, but {topology.name} is directed. Use "
                "another graph, such as ring."
            )
        rates = network.rates or Speeds(seconds_per_step=1).for_agents(topology.agents)
        neighbors, is_edge = topology.outgoing.peers[0], topology.outgoing.mask[0]
        transfer, latency = np.zeros((2, *neighbors.shape))
        for agent, edge in np.argwhere(is_edge).tolist():
            there = (agent, int(neighbors[agent, edge]))
            links = [there, there[::-1]] if pattern.mutual else [there]
            transfer[agent, edge] = max(rates.transfer_seconds(*link, size) for link in links)
            # The peer answers as soon as the first byte has reached it.
            latency[agent, edge] = sum(rates.latency_seconds(*link) for link in links)
        compute, contact = rates.seconds_per_step, transfer + latency
        period = (pattern.period or 0) * float(np.median(compute))
        shortest_interval = max(period or compute.min(), transfer[is_edge].min())
        slots = min(1 + math.ceil(latency.max() / shortest_interval), _MAX_SLOTS)
        longest = max(compute.max(), contact.max(), period)
        tick = 10.0 ** (math.ceil(math.log10(longest)) - _DIGITS)

        def in_ticks(seconds: np.ndarray, at_least: int = 0) -> jax.Array:
            return jnp.asarray(np.maximum(np.round(seconds / tick), at_least), jnp.int32)

        return cls(
            pattern,
            jax.random.fold_in(jax.random.key(network.noise_seed), int(randomness.Stream.EVENTS)),
            jnp.asarray(neighbors),
            jnp.asarray(is_edge.sum(axis=1), jnp.int32),
            tick,
            in_ticks(compute, at_least=1),
            in_ticks(transfer),
            in_ticks(size / rates.bytes_per_second),
            in_ticks(contact),
            max(round(period / tick), 1),
            1 if pattern.mutual else slots,
        )

    def start(self) -> Agenda:
        """Returns the agenda at time 0, when every agent begins its first gradient."""
        agents = jnp.arange(len(self.compute), dtype=jnp.int32)
        zeros, by_slot = jnp.zeros_like(agents), jnp.zeros((len(agents), self.slots), jnp.int32)
        phase_key = jax.random.fold_in(self.key, len(agents))
        phases = jax.random.randint(phase_key, agents.shape, 0, self.period, jnp.int32)
        return Agenda(
            gradient_at=self.compute,
            timer_at=self.period + phases,
            arrival_at=jnp.full_like(by_slot, _NEVER),
            sends_until=zeros,
            free_at=zeros,
            peer=by_slot + agents[:, None],
            contacts=zeros,
            next_edge=jax.vmap(self.draw_edge)(agents, zeros),
            has_message=zeros.astype(bool),
            depth=zeros,
            sent_depth=by_slot,
        )

    def draw_edge(self, agent: jax.Array, contact: jax.Array) -> jax.Array:
        """Returns the position among its neighbours of the peer of an agent's n-th contact."""
        key = jax.random.fold_in(jax.random.fold_in(self.key, agent), contact)
        return jax.random.randint(key, (), 0, self.degrees[agent], jnp.int32)

    def step(self, agenda: Agenda) -> tuple[Events, Agenda]:
        """Returns the events that one gradient per agent allows, and the agenda after them."""
        agents, zero = len(self.compute), jnp.int32(0)
        capacity, nobody = _MAX_EVENTS_PER_AGENT * agents, jnp.zeros(agents, bool)
        numbers = jnp.zeros(capacity, jnp.int32)
        unused = Event(numbers, numbers, numbers, numbers, jnp.zeros((capacity, 2), bool))
        empty = Events(unused, zero, nobody, jnp.zeros(agents, jnp.int32), zero, jnp.float32(0))

        def continues(carry: tuple[_Progress, tuple[jax.Array, ...]]) -> jax.Array:
            progress, (time, kind, agent) = carry
            needs_new_gradient = self.pattern.uses_gradient(kind) & progress.has_begun[agent]
            return ~needs_new_gradient & (progress.result.length < capacity) & (time < _HORIZON)

        def take_event(
            carry: tuple[_Progress, tuple[jax.Array, ...]],
        ) -> tuple[_Progress, tuple[jax.Array, ...]]:
            progress = self._take(carry[0], *carry[1])
            return progress, self._next(progress.agenda, progress.now)

        start = (_Progress(agenda, zero, nobody, empty), self._next(agenda, zero))
        (agenda, now, _, result), _ = jax.lax.while_loop(continues, take_event, start)
        rounds = agenda.depth.max()
        # A division by a whole number rounds correctly, unlike a multiplication by 1e-8.
        seconds = now.astype(jnp.float32) / np.float32(1 / self.seconds_per_tick)
        return result._replace(rounds=rounds, seconds=seconds), _move_origin(agenda, now, rounds)

    def _next(self, agenda: Agenda, now: jax.Array) -> tuple[jax.Array, ...]:
        """Returns the time, the kind and the agent of the next event."""
        has_timers = self.pattern.period is not None
        requested = agenda.timer_at if has_timers else agenda.gradient_at
        peers = jnp.take_along_axis(self.neighbors, agenda.next_edge[:, None], axis=1)[:, 0]
        send_at = jnp.maximum(jnp.maximum(requested, now), agenda.free_at[peers])
        send_at = jnp.maximum(
            send_at, agenda.free_at if self.pattern.mutual else agenda.sends_until
        )
        send_at = jnp.where(agenda.arrival_at.max(axis=1) == _NEVER, send_at, _NEVER)
        update_at = agenda.gradient_at if has_timers else jnp.full_like(send_at, _NEVER)
        times = jnp.stack([agenda.arrival_at.min(axis=1), update_at, send_at])
        kind = times.min(axis=1).argmin().astype(jnp.int32)
        time = times.min()
        priorities = jnp.where(kind == SEND, requested, 0)
        agent = jnp.where(times[kind] == time, priorities, _NEVER).argmin().astype(jnp.int32)
        return time, kind, agent

    def _take(
        self, progress: _Progress, now: jax.Array, kind: jax.Array, agent: jax.Array
    ) -> _Progress:
        """Returns the progress after an event."""
        agenda, result = progress.agenda, progress.result
        everyone = jnp.arange(len(self.compute), dtype=jnp.int32)
        updates = (everyone == agent) & self.pattern.uses_gradient(kind)
        agenda = agenda._replace(gradient_at=jnp.where(updates, _NEVER, agenda.gradient_at))
        branches = [self._arrive, lambda agenda, *_: agenda, self._send]
        arrivals = agenda.arrival_at[agent]
        slot = jnp.where(kind == ARRIVE, arrivals.argmin(), arrivals.argmax()).astype(jnp.int32)
        agenda = jax.lax.switch(kind, branches, agenda, now, agent, slot)
        peer = agenda.peer[agent, slot]

        begins = agenda.gradient_at == _NEVER
        if self.pattern.waits_for_message:
            begins &= agenda.has_message
        agenda = agenda._replace(
            gradient_at=jnp.where(begins, now + self.compute, agenda.gradient_at),
            has_message=agenda.has_message & ~begins,
        )

        event = Event(
            kind, agent, peer, slot, jnp.stack([begins[agent], begins[peer] & (peer != agent)])
        )
        senders = (everyone == agent) | ((everyone == peer) & self.pattern.mutual)
        result = result._replace(
            events=jax.tree.map(lambda xs, x: xs.at[result.length].set(x), result.events, event),
            length=result.length + 1,
            updated=result.updated | updates,
            sent=result.sent + (senders & (kind == SEND)).astype(jnp.int32),
        )
        return _Progress(agenda, now, progress.has_begun | begins, result)

    def _send(self, agenda: Agenda, now: jax.Array, agent: jax.Array, slot: jax.Array) -> Agenda:
        edge, contacts = agenda.next_edge[agent], agenda.contacts[agent] + 1
        peer = self.neighbors[agent, edge]
        receivers = self._receivers(agent, peer)
        return agenda._replace(
            timer_at=agenda.timer_at.at[agent].set(now + self.period),
            arrival_at=agenda.arrival_at.at[agent, slot].set(now + self.contact[agent, edge]),
            sends_until=agenda.sends_until.at[agent].set(now + self.transfer[agent, edge]),
            free_at=agenda.free_at.at[receivers].set(now + self.receiving[receivers]),
            peer=agenda.peer.at[agent, slot].set(peer),
            contacts=agenda.contacts.at[agent].set(contacts),
            next_edge=agenda.next_edge.at[agent].set(self.draw_edge(agent, contacts)),
            sent_depth=agenda.sent_depth.at[agent, slot].set(agenda.depth[agent]),
        )

    def _arrive(self, agenda: Agenda, now: jax.Array, agent: jax.Array, slot: jax.Array) -> Agenda:
        receivers = self._receivers(agent, agenda.peer[agent, slot])
        depth = agenda.sent_depth[agent, slot] + len(receivers)
        return agenda._replace(
            arrival_at=agenda.arrival_at.at[agent, slot].set(_NEVER),
            has_message=agenda.has_message.at[receivers].set(True),
            depth=agenda.depth.at[receivers].max(depth),
        )

    def _receivers(self, agent: jax.Array, peer: jax.Array) -> jax.Array:
        return jnp.stack([peer, agent] if self.pattern.mutual else [peer])


def check_network(network: Setup) -> None:
    """Raises ValueError unless asynchronous events can be simulated on a network."""
    if network.sites:
        raise ValueError(
            "Asynchronous algorithms run only in simulation, because sites take their steps together. "
            "Use a synchronous algorithm, such as diloco, which waits only once per exchange."
        )
    unsupported = {
        "--compression": network.compressor is not None,
        "--drop": network.faults.drop,
        "--offline": network.faults.offline,
        "--straggle": network.faults.straggle,
        "--message_noise": network.message_noise,
        "--local_steps": network.local_steps > 1,
        "--gossip_steps": network.gossip_steps > 1,
        "--merge_at": network.average_from is not None,
    }
    if flags := [flag for flag, is_set in unsupported.items() if is_set]:
        raise ValueError(
            "Asynchronous algorithms send exact messages that always arrive, at times that follow from "
            f"the agents' speeds. Remove {' and '.join(flags)}, or use a synchronous algorithm."
        )
    topology = network.topology
    if topology.rounds > 1 or not topology.outgoing.mask.any(axis=2).all():
        raise ValueError(
            "Asynchronous algorithms need a static graph in which every agent has a neighbour, which "
            f"{topology.name} with {topology.agents} agents is not. Use, for example, a ring."
        )
    if network.rates is not None and not network.rates.seconds_per_step.all():
        raise ValueError(
            "Asynchronous agents would take infinitely many steps, because their computation takes no "
            "time. Set --seconds_per_step to a value above 0 for every agent."
        )


def _move_origin(agenda: Agenda, now: jax.Array, rounds: jax.Array) -> Agenda:
    """Counts times from `now` and depths from `rounds`, so that they never overflow."""

    def from_now(times: jax.Array) -> jax.Array:
        return jnp.where(times == _NEVER, _NEVER, jnp.maximum(times - now, -_HORIZON))

    return agenda._replace(
        gradient_at=from_now(agenda.gradient_at),
        timer_at=from_now(agenda.timer_at),
        arrival_at=from_now(agenda.arrival_at),
        sends_until=from_now(agenda.sends_until),
        free_at=from_now(agenda.free_at),
        depth=agenda.depth - rounds,
        sent_depth=agenda.sent_depth - rounds,
    )
