"""Gossip learning: models take random walks, and are merged and updated wherever they arrive.

Ormándi et al., "Gossip Learning with Linear Models on Fully Distributed Data", Concurrency and
Computation 2013, arXiv:1109.1396, Algorithm 1 with createModelMU. Once per period, an agent sends its
newest model to a random neighbour. When it has received m, and m' before that:

    z = (m + m') / 2;   x <- z - eta g(z)

The paper's update takes no time. Here a gradient takes `seconds_per_step`, and an agent that was busy
then continues with the newest messages. The update is a step of minibatch SGD instead of Pegasos.

`merge="own"` selects the rule of the simulator makgyver/gossipy, whose updates also take no time, and
`merge="age"` that of sacs-epfl/decentralized-learning-simulator.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax.algorithms import base, graph_checks
from ccl_jax.algorithms._asynchronous import ASYNCHRONOUS, Event, asynchronous

PyTree = Any


class GossipLearningState(NamedTuple):
    """The state of one agent.

    Attributes:
      received: m, the last model that has arrived.
      previous: m', the model that arrived before it; () unless `merge` is "previous".
      received_age: The number of updates that m has had.
      age: The same for the agent's own model.
      merged_age: The same for z.
      optimizer: The state of the local optimizer, which is not sent.
    """

    received: PyTree
    previous: PyTree
    received_age: jax.Array
    age: jax.Array
    merged_age: jax.Array
    optimizer: PyTree


@base.register(
    "gossip-learning",
    summary="asynchronous: models are pushed to neighbours, which merge and update them",
    reference="Ormándi et al., Concurrency and Computation 2013, arXiv:1109.1396",
    graph="static",
    check=graph_checks.static,
    capabilities=ASYNCHRONOUS,
)
def gossip_learning(
    *,
    merge: str = "previous",
    period: float = 1.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 1e-4,
) -> base.Algorithm:
    """Builds gossip learning.

    Args:
      merge: The model with which m is averaged: the "previous" message, as in the paper; the agent's
        "own" model; or its own model with weights by "age" (Hegedűs et al., DAIS 2019).
      period: The time between an agent's messages, as a multiple of the median `seconds_per_step`. An
        agent waits longer if it or its peer lacks the bandwidth.
      momentum: beta of each agent's local momentum.
      nesterov: Whether to use Nesterov's form of the momentum.
      weight_decay: lam, added to the gradient.
    """
    keeps_previous = base.choice("merge", merge, ("previous", "own", "age")) == "previous"
    direction = base.sgd_of_one_agent(momentum, nesterov, weight_decay)

    def init(params: PyTree) -> GossipLearningState:
        previous, age = params if keeps_previous else (), jnp.int32(0)
        return GossipLearningState(params, previous, age, age, age, direction.init(params))

    def send(
        params: PyTree, state: GossipLearningState, event: Event
    ) -> tuple[PyTree, PyTree, GossipLearningState]:
        return (params, state.age if merge == "age" else None), params, state

    def receive(
        message: PyTree, params: PyTree, state: GossipLearningState, event: Event
    ) -> tuple[PyTree, GossipLearningState]:
        model, age = message
        if keeps_previous:
            state = state._replace(previous=state.received)
        if age is not None:
            state = state._replace(received_age=age)
        return params, state._replace(received=model)

    def begin(
        params: PyTree, state: GossipLearningState, event: Event
    ) -> tuple[PyTree, GossipLearningState]:
        weight: jax.Array | float = 0.5
        if merge == "age":
            ages = jnp.array([state.received_age, state.age], trees.sum_type(params))
            weight = ages[0] / trees.nonzero(ages.sum())
        other = state.previous if keeps_previous else params
        merged = trees.axpy(weight, jax.tree.map(jnp.subtract, state.received, other), other)
        return merged, state._replace(merged_age=jnp.maximum(state.received_age, state.age))

    def update(
        grads: PyTree, merged: PyTree, params: PyTree, state: GossipLearningState, event: Event
    ) -> tuple[PyTree, GossipLearningState]:
        step, optimizer = direction.update(grads, state.optimizer, merged)
        state = state._replace(age=state.merged_age + 1, optimizer=optimizer)
        return trees.axpy(-event.lr, step, merged), state

    return asynchronous(
        init=init,
        begin=begin,
        update=update,
        send=send,
        receive=receive,
        period=period,
        waits_for_message=True,
    )
