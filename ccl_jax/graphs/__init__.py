"""Communication graphs and their mixing weights: by name, from networkx, a file or a matrix."""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy
from ccl_jax.graphs.named import GRAPHS, Graph, catalogue, describe, from_networkx, make, register
from ccl_jax.graphs.topology import Edges, Topology, from_matrix
from ccl_jax.graphs.weights import WEIGHTS

if TYPE_CHECKING:
    # For other packages of this project.
    from ccl_jax.graphs._spanning_tree import (
        SpanningTree,
        breadth_first_tree,
        centre,
        centre_trees,
        shallowest_trees,
    )
    from ccl_jax.graphs._sparse import SparseRounds
    from ccl_jax.graphs.named import without_default_weights

__all__ = ["Topology", "describe", "from_matrix", "from_networkx", "make", "register"]


lazy.attach(__name__)
