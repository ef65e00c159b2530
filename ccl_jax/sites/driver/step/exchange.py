"""The exchange of messages between sites, and the collective operations that are built on it.

All code above this module is written for "the sites in this process": one at a real site, and all of
them in a simulation. The two differ only in how `Exchange.send` moves the bytes, so a simulation
computes exactly what the real sites compute.
"""

import abc
import collections
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import networkx as nx
import numpy as np

from ccl_jax.graphs import centre
from ccl_jax.privacy import Mechanism, share_of_noise
from ccl_jax.sites._transport.formats import Arrays, Format, Json
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step.masks import Masks
from ccl_jax.sites.driver.step.tree import Edge, Tree

ArraysBySite = Mapping[int, Sequence[np.ndarray]]
Outgoing = Mapping[Edge, tuple[Format, Any]]
Receive = Callable[[Mapping[Edge, Format]], dict[Edge, Any]]

_Result = TypeVar("_Result")


class Exchange(abc.ABC):
    """Moves messages between neighbouring sites.

    Attributes:
      graph: The sites, numbered from 0, with an edge wherever two of them ever communicate.
      here: The sites in this process.
      members: The part of the graph that takes part in exact averages.
      tree: A spanning tree of the members with least depth.
      divides_means: Whether the means of a step travel in parts; see `formats.divides_means`.
      is_secure: Whether every sum must be a secure one.
      is_private: Whether the steps are differentially private.
      masks: The masks of a real site with secure sums, once the members have agreed on their keys.
      privacy: The mechanism of the private steps in this process.
    """

    divides_means = True
    is_secure = False
    is_private = False
    masks: Masks | None = None
    privacy: Mechanism | None = None

    def __init__(self, graph: nx.Graph, here: Sequence[int]) -> None:
        self.graph, self.here = graph, tuple(here)
        self.set_members(graph)

    def set_members(self, members: nx.Graph) -> None:
        """Restricts exact averages to a connected part of the graph."""
        self.members, self.tree = members, Tree.of(members, centre(members))

    @property
    def has_all_members(self) -> bool:
        """Whether an absent member ends an operation, which thus need not search for the others."""
        return False

    @property
    def of_steps(self) -> Protection:
        """The protection of a training step's messages, and of all that depends only on them."""
        return Protection.PRIVATE if self.is_private else Protection.NONE

    @property
    def colluders(self) -> int | None:
        """The most colluders that a member's shared noise allows for; None if no member shares it."""
        return self.privacy.colluders if self.privacy and self.is_secure else None

    @property
    def noise_share(self) -> float:
        """The fraction of the noise's variance that a site here adds to a sum of the current members."""
        if self.privacy is None or self.privacy.colluders is None:
            return 1.0
        return share_of_noise(len(self.members), self.colluders)

    def require_all_sites(self) -> None:
        """Returns only if all sites are members. A `Group` that lacks some waits for them."""
        assert len(self.members) == len(self.graph)

    @property
    def edges(self) -> list[Edge]:
        """Every site in this process with each of its neighbours."""
        return [(site, neighbor) for site in self.here for neighbor in sorted(self.graph[site])]

    def is_connected(self, edge: Edge) -> bool:
        """Whether an edge carries messages in the current step."""
        return True

    @abc.abstractmethod
    def send(
        self, name: str, outgoing: Outgoing, protection: Protection = Protection.NONE
    ) -> Receive:
        """Sends one value on each edge without waiting. All sites must send in the same order.

        Args:
          name: The name of the messages.
          outgoing: The format and value that a site sends to each neighbour.
          protection: Why the values reveal no example. Without it, a real site needs consent.

        Returns:
          A function that waits for the neighbours' messages of this name. It takes the format that is
          expected on each edge, and returns the values, without the edges whose neighbour is absent.
          These functions must be called in the order in which they were returned.
        """

    def swap(
        self,
        name: str,
        outgoing: Outgoing,
        incoming: Mapping[Edge, Format],
        protection: Protection = Protection.NONE,
    ) -> dict[Edge, Any]:
        """Sends one value on each edge, and receives one; see `send`."""
        return self.send(name, outgoing, protection)(incoming)

    def all_gather(
        self,
        name: str,
        values: Mapping[int, Any],
        is_valid: Callable[[Any], bool],
        protection: Protection = Protection.NONE,
    ) -> dict[int, Any]:
        """Sends one JSON value per site to all others, and returns those of all reachable sites.

        With `has_all_members`, each value reaches each site once, on a shortest path.

        Args:
          name: The name of the messages.
          values: The value of each site in this process.
          is_valid: Checks the structure of a value that arrives.
          protection: See `send`.
        """
        if not self.has_all_members:
            return self.flood(name, values, is_valid, protection)
        format = self._format_by_site(is_valid)
        trees = {str(origin): Tree.of(self.members, origin) for origin in self.members}
        known = {site: {str(site): values[site]} for site in self.here}
        for distance in range(1, max(tree.height for tree in trees.values()) + 1):
            # The origins of the values that travel from a sender to a receiver in this round.
            origins: dict[Edge, list[str]] = collections.defaultdict(list)
            for origin, tree in trees.items():
                for receiver, sender in tree.parents.items():
                    if tree.depths[receiver] == distance:
                        origins[sender, receiver].append(origin)
            outgoing = {
                edge: (format, {key: x for key, x in known[edge[0]].items() if key in keys})
                for edge in self.edges
                if (keys := origins.get(edge))
            }
            incoming = {edge: format for edge in self.edges if edge[::-1] in origins}
            for (site, _), news in self.swap(name, outgoing, incoming, protection).items():
                known[site] = news | known[site]
        return _by_number(known[self.here[0]])

    def flood(
        self,
        name: str,
        values: Mapping[int, Any],
        is_valid: Callable[[Any], bool],
        protection: Protection = Protection.NONE,
    ) -> dict[int, Any]:
        """Like `all_gather`, but forwards every value on every edge, since any site may be absent."""
        format = self._format_by_site(is_valid)
        known = {site: {str(site): values[site]} for site in self.here}
        shared: dict[Edge, set[str]] = {edge: set() for edge in self.edges}
        # Absent sites can make the shortest path between two others as long as this.
        for _ in range(len(self.graph) - 1):
            outgoing = {}
            for edge in self.edges:
                news = {key: x for key, x in known[edge[0]].items() if key not in shared[edge]}
                shared[edge].update(news)
                outgoing[edge] = (format, news)
            received = self.swap(name, outgoing, dict.fromkeys(self.edges, format), protection)
            for edge, news in received.items():
                shared[edge].update(news)
                known[edge[0]] = news | known[edge[0]]
        return _by_number(known[self.here[0]])

    def over_reachable_sites(
        self, operation: Callable[[Tree], _Result], repeats: bool = True
    ) -> _Result:
        """Calls an operation with a spanning tree of the reachable sites, and returns its result.

        Without `has_all_members`, sites can get different trees if one is lost meanwhile.

        Args:
          operation: Exchanges messages along the tree.
          repeats: Whether to repeat the operation if a site is lost meanwhile. Without that, sites may
            get different results, but never disagree on the number of messages.
        """
        if self.has_all_members:
            return operation(Tree.of(self.members, min(self.members)))
        graph = self._connected_graph()
        while True:
            root = min(nx.node_connected_component(graph, self.here[0]))
            result = operation(Tree.of(graph, root))
            if not repeats:
                return result
            before, graph = graph, self._connected_graph()
            if nx.utils.edges_equal(before.edges, graph.edges):
                return result

    def _format_by_site(self, is_valid: Callable[[Any], bool]) -> Json:
        numbers = set(map(str, self.graph))

        def is_valid_message(entries: Any) -> bool:
            is_by_site = isinstance(entries, dict) and entries.keys() <= numbers
            return is_by_site and all(map(is_valid, entries.values()))

        return Json(is_valid_message)

    def _connected_graph(self) -> nx.Graph:
        """The edges that both of their ends currently use."""

        def is_valid(sites: Any) -> bool:
            return isinstance(sites, list) and all(type(site) is int for site in sites)

        own = {
            site: [other for other in self.graph[site] if self.is_connected((site, other))]
            for site in self.here
        }
        neighbors = self.all_gather("connected neighbours", own, is_valid, Protection.PUBLIC)
        graph = self.graph.copy()
        graph.remove_edges_from(
            (one, other)
            for one, other in self.graph.edges
            if other not in neighbors.get(one, ()) or one not in neighbors.get(other, ())
        )
        return graph


def _by_number(entries: Mapping[str, Any]) -> dict[int, Any]:
    return {int(site): entries[site] for site in sorted(entries, key=int)}


def sum_over_agents(x: np.ndarray) -> np.ndarray:
    """Sums over the first axis, without a copy if there is one agent."""
    return x.reshape(x.shape[1:]) if len(x) == 1 else np.asarray(x.sum(axis=0, dtype=x.dtype))


def mean_over_agents(
    values: ArraysBySite, total: Callable[[ArraysBySite], list[np.ndarray]]
) -> list[np.ndarray]:
    """Averages arrays `[agents, ...]` with a function that sums over sites."""
    sums = {}
    for site, arrays in values.items():
        precise = (x.astype(np.promote_types(x.dtype, np.float32), copy=False) for x in arrays)
        sums[site] = [*map(sum_over_agents, precise), np.array(len(arrays[0]), np.int32)]
    *totals, count = total(sums)
    pairs = zip(totals, next(iter(values.values())), strict=True)
    return [np.asarray(x / int(count), like.dtype) for x, like in pairs]


def add_received(own: np.ndarray, received: np.ndarray) -> np.ndarray:
    """Returns the sum in the memory of the message, to which nothing else refers."""
    return np.asarray(np.add(own, received, out=received if received.flags.writeable else None))


class InMemory(Exchange):
    """The exchange of a simulation. Messages are encoded and decoded as they are between real sites."""

    def __init__(self, graph: nx.Graph, is_secure: bool = False) -> None:
        super().__init__(graph, sorted(graph))
        self.is_secure = is_secure

    def send(
        self, name: str, outgoing: Outgoing, protection: Protection = Protection.NONE
    ) -> Receive:
        def receive(incoming: Mapping[Edge, Format]) -> dict[Edge, Any]:
            received = {}
            for (site, neighbor), expected in incoming.items():
                format, value = outgoing[neighbor, site]
                if isinstance(expected, Arrays):  # The training loop explains a divergence.
                    expected = dataclasses.replace(expected, allows_non_finite=True)
                received[site, neighbor] = expected.decode(bytes(format.encode(value)))
            return received

        return receive
