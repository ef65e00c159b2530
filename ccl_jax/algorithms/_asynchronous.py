"""Turns the rule of one asynchronous agent into an `Algorithm` of all agents.

The network orders the events (`ccl_jax.network._events`). This module applies them one after another to
the stacked models, inside the compiled step. On several devices, each device computes the gradients of
its own agents, and applies the events to a copy of all models.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import lowering, trees
from ccl_jax._core import ranges, signatures
from ccl_jax.algorithms import _families, base, contracts
from ccl_jax.network import Round, events
from ccl_jax.network.traffic import message_bytes

PyTree = Any

ASYNCHRONOUS = base.Capabilities("events", rarely=False)
"""The `Capabilities` of an algorithm that `asynchronous` builds."""


class Event(NamedTuple):
    """The circumstances in which a function of an asynchronous rule is called. All are scalars.

    Attributes:
      agent: The number of the agent whose model the function changes.
      peer: In `send` and `receive`, the number of the agent at the other end.
      lr: The learning rate.
      key: A random key, which follows the seed of the run and differs in every call.

    Example:
      >>> def receive(message, params, state, event):
      ...     weight = jax.random.uniform(event.key)
      ...     return jax.tree.map(lambda x, y: x + weight * (y - x), params, message), state
    """

    agent: jax.Array
    peer: jax.Array
    lr: jax.Array
    key: jax.Array


class AsynchronousState(NamedTuple):
    """The state of an asynchronous algorithm.

    Attributes:
      rule: The state of each agent's rule.
      eval_params: The parameters at which each agent is computing its gradient.
      outbox: `[agents, slots, ...]`, the messages that are under way; () if the exchanges are mutual.
      agenda: The events that are under way.
    """

    rule: PyTree
    eval_params: PyTree
    outbox: PyTree
    agenda: trees.Shared


class _Agents(NamedTuple):
    """The arrays that events change, with leaves `[N, ...]`, or one agent's rows of them."""

    params: PyTree
    rule: PyTree
    eval_params: PyTree
    outbox: PyTree


def _send_params(params: PyTree, state: PyTree, event: Event) -> tuple[PyTree, PyTree, PyTree]:
    return params, params, state


def _begin_at_params(params: PyTree, state: PyTree, event: Event) -> tuple[PyTree, PyTree]:
    return params, state


def asynchronous(
    *,
    update: Callable[..., tuple[PyTree, PyTree]],
    receive: Callable[..., tuple[PyTree, PyTree]],
    init: Callable[[PyTree], PyTree] = lambda params: (),
    begin: Callable[..., tuple[PyTree, PyTree]] = _begin_at_params,
    send: Callable[..., tuple[PyTree, PyTree, PyTree]] = _send_params,
    model: Callable[[PyTree, PyTree], PyTree] = lambda params, state: params,
    mutual: bool = False,
    period: float | None = None,
    waits_for_message: bool = False,
) -> base.Algorithm:
    """Builds an asynchronous algorithm from the rule of one agent.

    Every agent computes gradients at its own pace, and contacts neighbours that are drawn uniformly.
    The `Speeds` of the run determine the order of events; without them, all agents are equally fast and
    messages take no time. The functions act on one agent's values, without an agents axis. Their last
    argument is an `Event`.

    A step of the result uses at most one gradient of each agent, and the metrics count only these. The
    batches of the other agents are skipped. An agent has up to eight one-way messages under way, or one
    mutual exchange of its own. The mixing weights of the graph are not used.

    Args:
      update: `update(grads, eval_params, params, state, event) -> (params, state)` applies a gradient.
        It was computed at `eval_params`, and messages may have changed `params` since.
      receive: `receive(message, params, state, event) -> (params, state)` handles a message.
      init: `init(params) -> state`. By default, there is no state.
      begin: `begin(params, state, event) -> (eval_params, state)` is called when an agent begins a
        gradient. By default, the gradient is computed at `params`.
      send: `send(params, state, event) -> (message, params, state)`. By default, it sends `params`.
      model: `model(params, state) -> params` returns the model to evaluate, for example in push-sum.
      mutual: Whether the peer answers. The exchange is then atomic: when it ends, both agents call
        `send`, and then `receive`. Otherwise a message holds the values from the time it was sent.
      period: The time between an agent's contacts, as a multiple of the median `seconds_per_step`. By
        default, an agent makes one contact per gradient: it waits until the contact can start, and then
        applies the gradient, begins the next one, and sends.
      waits_for_message: Whether an agent begins a gradient only if a message has arrived since it began
        the previous one. The first gradient never waits.

    Returns:
      The `Algorithm`. Register its builder with `capabilities=ccl_jax.algorithms.ASYNCHRONOUS`.

    Example:
      >>> def update(grads, eval_params, params, state, event):
      ...     return jax.tree.map(lambda x, g: x - event.lr * g, params, grads), state
      >>> def receive(message, params, state, event):
      ...     return jax.tree.map(lambda x, y: (x + y) / 2, params, message), state
      >>> method = ccl_jax.algorithms.asynchronous(update=update, receive=receive, mutual=True)
      >>> ring, speeds = ccl_jax.graphs.make("ring", 3), ccl_jax.Speeds(seconds_per_step=[1, 1, 5])
      >>> init, step = ccl_jax.make_train_step(
      ...     lambda w, x: (x, x @ w), ring, method, learning_rate=0.1, speeds=speeds
      ... )
      >>> state = init(jnp.zeros((5, 3)), jnp.zeros((1, 5)))
      >>> _, metrics = jax.jit(step)(state, (jnp.ones((3, 8, 5)), jnp.zeros((3, 8), int)))
      >>> print(metrics.samples)
      [8 8 0]
    """
    ranges.check_range("period", period, ranges.POSITIVE)
    pattern = events.Pattern(mutual, period, waits_for_message)
    rule = _Rule(init, begin, update, send, receive, pattern)
    signatures.check_callable("model of the asynchronous rule", model, "params", "state")
    return base.Algorithm(
        rule.start,
        _communicate,
        rule.step,
        models=lambda params, state: jax.vmap(model)(params, state.rule),
    )


@_families.mark(_families.ASYNCHRONOUS)
def _communicate(
    params: PyTree, state: AsynchronousState, comm: Round, lr: jax.Array
) -> tuple[PyTree, AsynchronousState, None]:
    # The update gets `eval_params` as an argument, so their place in the state can carry the models.
    return state.eval_params, state._replace(eval_params=params), None


@dataclasses.dataclass(frozen=True)
class _Rule:
    """The arguments of `asynchronous`, and the functions that apply them to all agents."""

    init: Callable[..., Any]
    begin: Callable[..., Any]
    update: Callable[..., Any]
    send: Callable[..., Any]
    receive: Callable[..., Any]
    pattern: events.Pattern

    def __post_init__(self) -> None:
        for name, arguments in {
            "init": ("params",),
            "begin": ("params", "state", "event"),
            "update": ("grads", "eval_params", "params", "state", "event"),
            "send": ("params", "state", "event"),
            "receive": ("message", "params", "state", "event"),
        }.items():
            function = getattr(self, name)
            signatures.check_callable(f"{name} of the asynchronous rule", function, *arguments)

    def start(self, params: PyTree, comm: Round) -> AsynchronousState:
        """The `init` of the algorithm."""

        def start_agent(params: PyTree, agent: jax.Array, key: jax.Array) -> tuple[PyTree, PyTree]:
            event = Event(agent, agent, base.no_rate(params), key)
            state = jax.tree.map(jnp.asarray, self.init(params))
            return self._call("begin", params, state, event)

        keys = comm.agent_keys("first gradient")
        eval_params, state = trees.copy(jax.vmap(start_agent)(params, comm.ids, keys))
        messages = self._message_shapes(params, state)
        scheduler = comm.scheduler(self.pattern, message_bytes(messages, lead=0))
        slots = (len(comm.ids), scheduler.slots)
        empty = jax.tree.map(lambda x: jnp.zeros((*slots, *x.shape), x.dtype), messages)
        outbox = () if self.pattern.mutual else empty
        return AsynchronousState(state, eval_params, outbox, trees.Shared(scheduler.start()))

    def step(
        self,
        grads: PyTree,
        eval_params: PyTree,
        state: AsynchronousState,
        comm: Round,
        lr: jax.Array,
    ) -> tuple[PyTree, AsynchronousState]:
        """The `update` of the algorithm."""
        params = state.eval_params  # See `_communicate`.
        size = message_bytes(self._message_shapes(params, state.rule), lead=0)
        taken, agenda = comm.take_events(self.pattern, size, state.agenda.shared)
        own = _Agents(params, state.rule, eval_params, state.outbox)
        grads, agents = comm.of_all_agents((grads, own))
        key = comm.random_key("events")

        def apply(number: jax.Array, agents: _Agents) -> _Agents:
            event = jax.tree.map(lambda x: x[number], taken.events)
            return self._apply(agents, grads, event, lr, jax.random.fold_in(key, number))

        agents = jax.lax.fori_loop(jnp.int32(0), taken.length, apply, agents)
        if len(comm.ids) < comm.agents:
            agents = jax.tree.map(lambda x: x[comm.ids], agents)
        shared = trees.Shared(agenda)
        return agents.params, AsynchronousState(
            agents.rule, agents.eval_params, agents.outbox, shared
        )

    def _apply(
        self, agents: _Agents, grads: PyTree, event: events.Event, lr: jax.Array, key: jax.Array
    ) -> _Agents:
        """Applies one event. An agent that sends with its update begins its next gradient first."""
        kind, agent, peer, slot, begins = event

        def at(one: jax.Array, other: jax.Array, call: int) -> Event:
            return Event(one, other, lr, jax.random.fold_in(key, call))

        def update(own: _Agents) -> list[_Agents]:
            arguments = (_row(grads, agent), own.eval_params)
            return [self._change("update", arguments, own, at(agent, agent, 0))]

        def post(own: _Agents) -> list[_Agents]:
            message, own = self._send(own, at(agent, peer, 1))
            return [own._replace(outbox=message)]

        def deliver(own: _Agents, other: _Agents) -> list[_Agents]:
            return [own, self._change("receive", (own.outbox,), other, at(peer, agent, 2))]

        def exchange(own: _Agents, other: _Agents) -> list[_Agents]:
            message, own = self._send(own, at(agent, peer, 1))
            answer, other = self._send(other, at(peer, agent, 3))
            return [
                self._change("receive", (answer,), own, at(agent, peer, 4)),
                self._change("receive", (message,), other, at(peer, agent, 2)),
            ]

        def begin(number: jax.Array, call: int, own: _Agents) -> list[_Agents]:
            eval_params, state = self._call("begin", own.params, own.rule, at(number, number, call))
            return [own._replace(eval_params=eval_params, rule=state)]

        change_if = functools.partial(_change_if, slot)
        arrive = exchange if self.pattern.mutual else deliver
        agents = change_if(self.pattern.uses_gradient(kind), update, agents, agent)
        agents = change_if(kind == events.ARRIVE, arrive, agents, agent, peer)
        agents = change_if(begins[0], functools.partial(begin, agent, 5), agents, agent)
        if self.pattern.waits_for_message:
            agents = change_if(begins[1], functools.partial(begin, peer, 6), agents, peer)
        if not self.pattern.mutual:
            agents = change_if(kind == events.SEND, post, agents, agent)
        return agents

    def _change(
        self, name: str, arguments: tuple[PyTree, ...], own: _Agents, event: Event
    ) -> _Agents:
        params, state = self._call(name, *arguments, own.params, own.rule, event)
        return own._replace(params=params, rule=state)

    def _send(self, own: _Agents, event: Event) -> tuple[PyTree, _Agents]:
        message, params, state = self._call("send", own.params, own.rule, event)
        return message, own._replace(params=params, rule=state)

    def _call(self, name: str, *arguments: PyTree) -> Any:
        """Calls a function of the rule, whose last two results must be like `params` and `state`."""
        form = {"send": "(message, params, state)", "begin": "(eval_params, state)"}
        results = getattr(self, name)(*arguments)
        results = tuple(contracts.parts(name, results, form.get(name, "(params, state)")))
        for part, new, old in zip(("params", "state"), results[-2:], arguments[-3:-1], strict=True):
            if found := trees.difference(new, old):
                raise ValueError(
                    f"{name} of the asynchronous rule changes {part}{found.at} from "
                    f"{found.before or 'nothing'} to {found.now or 'another structure'}. It must keep "
                    "the structure, shapes and dtypes."
                )
        return results

    def _message_shapes(self, params: PyTree, state: PyTree) -> PyTree:
        def message(params: PyTree, state: PyTree) -> PyTree:
            event = Event(jnp.int32(0), jnp.int32(0), base.no_rate(params), jax.random.key(0))
            return self._call("send", params, state, event)[0]

        return jax.eval_shape(message, *trees.shapes_of_one((params, state)))


def _change_if(
    slot: jax.Array,
    condition: jax.Array,
    change: Callable[..., list[_Agents]],
    agents: _Agents,
    *numbers: jax.Array,
) -> _Agents:
    """If the condition holds, replaces the rows of some agents by the result of `change(*rows)`.

    Of an outbox, the row is the message in `slot`.

    An event must cost only its own rows. XLA would copy those of all agents for a `jax.lax.cond`, and
    also if it could fuse a read into a later write.
    """

    def changed_leaves(agents: _Agents) -> list[dict[int, jax.Array]]:
        rows = [_row(agents, number) for number in numbers]
        rows = [row._replace(outbox=_row(row.outbox, slot)) for row in rows]
        return list(map(_differing_leaves, change(*rows), rows))

    def write(_: jax.Array, agents: _Agents) -> _Agents:
        leaves, structure = jax.tree.flatten(agents)
        first_of_outbox = len(leaves) - len(jax.tree.leaves(agents.outbox))
        for number, row in zip(numbers, lowering.in_one_call(changed_leaves, agents), strict=True):
            for k, x in row.items():
                place = (number,) if k < first_of_outbox else (number, slot)
                start = (*place, *[jnp.int32(0)] * x.ndim)
                leaves[k] = jax.lax.dynamic_update_slice(leaves[k], x[(None,) * len(place)], start)
        return jax.tree.unflatten(structure, leaves)

    return jax.lax.fori_loop(jnp.int32(0), condition.astype(jnp.int32), write, agents)


def _row(tree: PyTree, agent: jax.Array) -> PyTree:
    return jax.tree.map(lambda x: jax.lax.dynamic_index_in_dim(x, agent, keepdims=False), tree)


def _differing_leaves(new: PyTree, old: PyTree) -> dict[int, jax.Array]:
    """Returns the leaves that a function has not just passed through, by their positions."""
    pairs = enumerate(zip(jax.tree.leaves(new), jax.tree.leaves(old), strict=True))
    return {k: jnp.asarray(x, before.dtype) for k, (x, before) in pairs if x is not before}
