"""Decides which slow agents receive the updated model from a neighbour instead of computing it.

With exact averages, all agents apply the same optimizer to the same gradient. SOAP's update can take a
slow agent much longer than its gradient, and no batch size shortens it. With --site_batch_size=auto,
such an agent therefore *follows* the neighbour from which it gets the result soonest. This does not
change the models.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import networkx as nx

from ccl_jax import algorithms
from ccl_jax.network import Network
from ccl_jax.network.traffic import message_bytes

PyTree = Any

# The node at which every update begins.
_TOTAL = -1


class Plan(NamedTuple):
    """Who computes the update for whom.

    Attributes:
      sources: For each follower, the neighbour that sends it the model.
      depths: For each agent, the number of messages that bring it the model.
      seconds: For each agent, the time from the total of the gradients to the new model.
    """

    sources: dict[int, int]
    depths: dict[int, int]
    seconds: dict[int, float]


def is_possible(method: algorithms.Method | None, network: Network) -> bool:
    """Whether agents may follow. A run with compression has no bandwidth to spare."""
    is_exact = method is algorithms.get("tree-all-reduce") and network.local_steps == 1
    return is_exact and network.compressor is None


def bytes_per_step(params: PyTree, lead: int) -> int:
    """Returns a follower's mean traffic: the model, and at most as much of the optimizer's state."""
    return 2 * message_bytes(params, lead)


def plan(update_seconds: Mapping[int, float], links: Iterable[tuple[int, int, float]]) -> Plan:
    """Finds the quickest way to the new model for each agent.

    Args:
      update_seconds: The time of each agent's own update.
      links: A sender, a receiver that may follow it, and the time for `bytes_per_step`.
    """
    graph = nx.DiGraph()
    # The order decides between equal times, and must be the same at all sites.
    graph.add_weighted_edges_from((_TOTAL, *item) for item in sorted(update_seconds.items()))
    graph.add_weighted_edges_from(sorted(links))
    seconds, paths = nx.single_source_dijkstra(graph, _TOTAL)
    depths = {agent: len(paths[agent]) - 2 for agent in update_seconds}
    sources = {agent: paths[agent][-2] for agent, depth in depths.items() if depth}
    return Plan(sources, depths, {agent: seconds[agent] for agent in update_seconds})
