"""Passes messages up and down a spanning tree of sites.

A restarted site may compute other values than its neighbours have logged. The values therefore never
decide whether a message is sent: a site with nothing to send passes None, which is an empty message.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ccl_jax.sites._transport.formats import Format
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step.exchange import Edge, Exchange, Tree

Message = Callable[[Edge], Any]
"""Returns the value that a site sends to a neighbour, or None."""

Arrivals = Iterator[tuple[Edge, Any]]
"""The values other than None that arrive. A site sends only after it has consumed its own arrivals."""


class Sweeps:
    """The rounds of one operation along a tree. All formats must accept None.

    Args:
      exchange: Moves the messages.
      name: The name of the messages.
      tree: The tree.
      is_agreed: Whether all sites are certain to have the same tree. Otherwise they can agree on the
        messages only by using every edge in every round, for as many rounds as any tree could need.
      protection: The protection of the messages.
    """

    def __init__(
        self,
        exchange: Exchange,
        name: str,
        tree: Tree,
        is_agreed: bool,
        protection: Protection = Protection.NONE,
    ) -> None:
        self._protection = protection
        self._exchange, self._name, self._tree, self._is_agreed = exchange, name, tree, is_agreed
        self._height = tree.height if is_agreed else len(exchange.graph) - 1

    def up(self, format: Format, message: Message) -> Arrivals:
        """Sends from each site to its parent, beginning with the deepest sites."""
        for depth in range(self._height, 0, -1):
            yield from self._swap(format, message, self._up([depth]), self._down([depth - 1]))

    def down(self, format: Format, message: Message) -> Arrivals:
        """Sends from each site to its children, beginning with the root."""
        for depth in range(self._height):
            yield from self._swap(format, message, self._down([depth]), self._up([depth + 1]))

    def to_children(self, format: Format, message: Message) -> Arrivals:
        """Sends from all sites to their children in one round."""
        depths = range(self._height + 1)
        yield from self._swap(format, message, self._down(depths), self._up(depths))

    def _up(self, depths: Sequence[int]) -> list[Edge]:
        return [edge for site in self._at(depths) for edge in self._tree.up(site)]

    def _down(self, depths: Sequence[int]) -> list[Edge]:
        return [edge for site in self._at(depths) for edge in self._tree.down(site)]

    def _at(self, depths: Sequence[int]) -> list[int]:
        return [site for site in self._exchange.here if self._tree.depths[site] in depths]

    def _swap(
        self, format: Format, message: Message, sending: list[Edge], receiving: list[Edge]
    ) -> list[tuple[Edge, Any]]:
        padding = [] if self._is_agreed else self._exchange.edges
        outgoing: dict[Edge, tuple[Format, Any]] = dict.fromkeys(padding, (format, None))
        outgoing |= {edge: (format, message(edge)) for edge in sending}
        received = self._exchange.swap(
            self._name, outgoing, dict.fromkeys([*padding, *receiving], format), self._protection
        )
        return [(edge, received[edge]) for edge in receiving if received.get(edge) is not None]
