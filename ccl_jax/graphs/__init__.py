"""Communication graphs and their mixing weights: by name, from networkx, a file or a matrix."""

from ccl_jax.graphs.named import GRAPHS, Graph, catalogue, describe, from_networkx, make, register
from ccl_jax.graphs.topology import Edges, Topology, from_matrix
from ccl_jax.graphs.weights import WEIGHTS

# isort: split
# For other packages of this project; not part of the public API.
from ccl_jax.graphs._spanning_tree import (
    SpanningTree,  # noqa: F401
    breadth_first_tree,  # noqa: F401
    centre,  # noqa: F401
    centre_trees,  # noqa: F401
    shallowest_trees,  # noqa: F401
)
from ccl_jax.graphs._sparse import SparseRounds  # noqa: F401

__all__ = [
    "GRAPHS",
    "WEIGHTS",
    "Edges",
    "Graph",
    "Topology",
    "catalogue",
    "describe",
    "from_matrix",
    "from_networkx",
    "make",
    "register",
]
