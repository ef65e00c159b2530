"""The spanning trees along which sites add up and pass on values, and the one walk of such a tree."""

import functools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol, Self

import networkx as nx

from ccl_jax.graphs import centre
from ccl_jax.sites._transport.formats import Format
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step.exchange import Exchange


class Tree(NamedTuple):
    """A spanning tree of sites.

    Attributes:
      parents: The parent of each site except the root.
      children: The children of each site, in the order in which their values are added.
      depths: The distance of each site from the root.
    """

    parents: dict[int, int]
    children: dict[int, list[int]]
    depths: dict[int, int]

    @classmethod
    def of(cls, graph: nx.Graph, root: int) -> Self:
        """Returns the breadth-first tree of the sites that `root` can reach."""
        tree = nx.bfs_tree(graph, root, sort_neighbors=sorted)
        parents = {child: parent for parent, child in tree.edges}
        children = {site: list(tree[site]) for site in tree}
        return cls(parents, children, nx.single_source_shortest_path_length(tree, root))

    @property
    def height(self) -> int:
        """The largest depth."""
        return max(self.depths.values())


@functools.lru_cache(maxsize=16)
def shallowest(members: nx.Graph) -> Tree:
    """Returns a spanning tree of least height."""
    return Tree.of(members, centre(members))


class Encoding(Protocol):
    """The values that one walk carries, and the way in which a site combines them."""

    @property
    def formats(self) -> tuple[Format, Format]:
        """The formats of the messages on the way up, and on the way down."""

    def reduce(self, of_children: list[Any], is_root: bool) -> Any:
        """Returns the message to the parent, or at the root the message to all sites."""

    def store(self, message: Any) -> None:
        """Receives the message of the root."""


def walk(
    exchange: Exchange, name: str, tree: Tree, encoding: Encoding, protection: Protection
) -> Iterator[None]:
    """Reduces values up a tree, and broadcasts the result down.

    It yields at every depth between sending and receiving, so that several walks can `advance_together`.
    The order of the messages and additions does not depend on timing.
    """
    site, (up, down) = exchange.site, encoding.formats
    depth, children, height = tree.depths[site], tree.children[site], tree.height
    received: list[Any] = []
    for level in range(height, 0, -1):
        if level == depth:
            exchange.send(
                tree.parents[site], name, up, encoding.reduce(received, False), protection
            )
        yield
        if level == depth + 1:
            received = [exchange.receive(child, name, up) for child in children]
    message = encoding.reduce(received, True) if depth == 0 else None
    for level in range(height + 1):
        if level == depth:
            for child in children:
                exchange.send(child, name, down, message, protection)
            encoding.store(message)  # The children need not wait for this.
        if level < height:
            yield
        if level + 1 == depth:
            message = exchange.receive(tree.parents[site], name, down)


def advance_together(walks: Sequence[Iterator[None]]) -> None:
    """Completes walks of trees with equal heights. Each iteration advances all of them by one edge."""
    for _ in zip(*walks, strict=True):
        pass
