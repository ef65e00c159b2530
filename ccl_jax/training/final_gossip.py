"""Gossip after training: further rounds without gradients, on a copy of the models.

Some papers report the accuracy of the agents' models after such rounds, which bring the models closer to
their mean. Statistics of batch norm are mixed, too.
"""

from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax.devices.parallel import Plan
from ccl_jax.graphs.topology import Topology
from ccl_jax.network import Network, Round
from ccl_jax.training import stacks

PyTree = Any

# Or those of one epoch, if it has fewer steps (arXiv:2611.16871).
MOST_ROUNDS = 51


def make_gossip(topology: Topology, plan: Plan, rounds: int) -> jax.stages.Wrapped:
    """Builds gossip that is exact: without compression, noise and faults.

    Args:
      topology: The graph and its mixing matrix W.
      plan: Where the agents are.
      rounds: Number of rounds K.

    Returns:
      `gossip(models, step) -> models` with leaves `[agents, ...]`: W^K x. `step` is the number of steps
      done, from which a graph over time goes on. Where the rows of W do not sum to 1 (push-sum) it is
      W^K x / W^K 1.
    """
    network = Network(topology, devices=plan.blocks)

    def gossip(state: tuple[PyTree, jax.Array], _: tuple[()]) -> tuple[Any, tuple[()]]:
        (models, split), step = stacks.join_small(state[0]), state[1]

        def mix(k: jax.Array, values: PyTree) -> PyTree:
            talk = Round(network, step + k)
            return talk.mix(talk.send("models", values))

        weight = jnp.ones(jax.tree.leaves(models)[0].shape[0])
        models, weight = jax.lax.fori_loop(0, rounds, mix, (models, weight))
        if topology.stochastic != "row":
            divide = lambda x: x / trees.per_agent(weight.astype(x.dtype), x)
            models = jax.tree.map(divide, models)
        return (split(models), step), ()

    wrapped = plan.wrap(gossip)
    return jax.jit(lambda models, step: wrapped((models, step), ())[0][0])
