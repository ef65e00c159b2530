"""The spanning tree along which agents, or sites, compute exact sums."""

import functools
from typing import NamedTuple

import networkx as nx
import numpy as np

from ccl_jax.graphs.topology import Topology


class SpanningTree(NamedTuple):
    """A rooted spanning tree.

    Attributes:
      depth: The largest number of edges between the root and another node.
      degrees: `[nodes]` int32, the number of tree edges at each node.
      order: `[nodes]` int32, the nodes in breadth-first order, starting with the root.
      parents: `[nodes]` int32, the parent of each node. The root is its own parent.
    """

    depth: int
    degrees: np.ndarray
    order: np.ndarray
    parents: np.ndarray

    @property
    def paths(self) -> np.ndarray:
        """`[nodes, nodes]` bool, whether the path from i to the root uses the edge above j."""
        paths = np.zeros((len(self.order),) * 2, bool)
        for node in self.order[1:]:
            paths[node] = paths[self.parents[node]]
            paths[node, node] = True
        return paths


def centre(graph: nx.Graph) -> int:
    """Returns the lowest node from which a breadth-first tree of a connected graph has least depth."""
    return min(nx.center(graph))


@functools.lru_cache(maxsize=16)
def shallowest_tree(topology: Topology) -> SpanningTree:
    """Returns a spanning tree of least depth.

    Raises:
      ValueError: If the graph is not static, undirected and connected.
    """
    if topology.rounds > 1 or topology.directed or not topology.connected:
        raise ValueError(
            f"A sum along a spanning tree requires a static, undirected and connected graph, but "
            f"{topology.name} is not one. Use another graph, such as ring or torus."
        )
    graph = nx.from_numpy_array(topology.adjacency[0])
    root = centre(graph)
    tree = nx.bfs_tree(graph, root, sort_neighbors=sorted)
    degrees = np.array([tree.degree(agent) for agent in range(topology.agents)], np.int32)
    parents = [next(tree.predecessors(agent), root) for agent in range(topology.agents)]
    order = np.array(list(tree), np.int32)
    return SpanningTree(nx.eccentricity(graph, root), degrees, order, np.array(parents, np.int32))
