"""Decides which rows of a message each neighbour receives.

A site computes on a buffer whose first row is its own, and whose other rows belong to its neighbours.
"""

import dataclasses
import itertools
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

import networkx as nx
import numpy as np

from ccl_jax.graphs.topology import Topology
from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.driver.step.compressed_sums import TileCompression
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.sums import Sums

ANY_ROUND = -1
"""Stands for the edges of all rounds of a graph, in both directions."""

Index = tuple[int, ...]
Entries = dict[Index, np.ndarray]


@dataclasses.dataclass(frozen=True)
class Request:
    """One communication of a step, as far as it is known when the step is traced.

    Attributes:
      name: The name of the message.
      kind: "send" broadcasts arrays `[agents, ...]` to neighbours, "reply" returns one entry of arrays
        `[agents, degree, ...]` to each neighbour, and "mean" and "sum" reduce over all agents.
      is_compressed: Whether the arrays are outputs of a compressor.
      compression: Applies to the leading arrays of a "sum". Their errors follow the sums in the result.
      pieces: The number of separately compressed pieces in each entry of each array; by default, one.
      gradients: The number of leading arrays that have a scale of their own in a secure "sum".
    """

    name: str
    kind: Literal["send", "reply", "mean", "sum"]
    is_compressed: bool = False
    compression: TileCompression | None = None
    pieces: tuple[int, ...] = ()
    gradients: int = 0

    @property
    def needs_all_sites(self) -> bool:
        """Whether every site must take part, and not only the neighbours."""
        return self.kind in ("mean", "sum")


class Transfer(NamedTuple):
    """A request with the values of its operands.

    Attributes:
      request: The request.
      graph_round: The round of a time-varying graph, or `ANY_ROUND`.
      is_active: False if nothing is sent, as in a local step.
      arrays: This site's arrays, with a leading axis of length 1.
    """

    request: Request
    graph_round: int
    is_active: bool
    arrays: Sequence[np.ndarray]


class Tables(NamedTuple):
    """One site's place in the graph. These are inputs of the step, so all sites share its program.

    Attributes:
      ids: `[1]` int32, the number of the site.
      members: `[buffer]` int32, the site in each row of the buffer.
      place: `[sites]` int32, the row of each site, or 0 if it is not in the buffer.
      reachable: `[sites]` bool, False for an absent neighbour.
      noise_share: A float32 scalar; see `Exchange.noise_share`.
    """

    ids: np.ndarray
    members: np.ndarray
    place: np.ndarray
    reachable: np.ndarray
    noise_share: np.float32 = np.float32(1)


def graph_of_sites(topology: Topology) -> nx.Graph:
    """Returns the graph that connects two sites if they ever communicate."""
    graph = nx.empty_graph(topology.agents)
    pairs = np.argwhere(topology.sparse.adjacency.sum(axis=0)).tolist()
    graph.add_edges_from(pair for pair in pairs if pair[0] != pair[1])
    if not nx.is_connected(graph):
        raise ValueError(
            f"The graph {topology.name} does not connect all sites. Add edges, or use another graph."
        )
    return graph


class Router:
    """Carries out the requests of a site's step.

    Attributes:
      sums: Carries out those that need all sites.
    """

    def __init__(self, topology: Topology, exchange: Exchange) -> None:
        self._topology, self._exchange, self.sums = topology, exchange, Sums(exchange)
        graph, site = exchange.graph, exchange.site
        self._foreign_rows = max(1, *(degree for _, degree in graph.degree))
        known = [site, *sorted(graph[site])]
        members, place = np.zeros(1 + self._foreign_rows, np.int32), np.zeros(len(graph), np.int32)
        members[: len(known)], place[known] = known, np.arange(len(known))
        self._tables = Tables(members[:1], members, place, np.ones(len(graph), bool))
        self._routes: dict[tuple[str, int, int, int], list[Index]] = {}

    def tables(self) -> Tables:
        """Returns the tables for the current members."""
        exchange = self._exchange
        absent = exchange.graph[exchange.site].keys() - exchange.members[exchange.site].keys()
        reachable = self._tables.reachable.copy()
        reachable[list(absent)] = False
        return self._tables._replace(
            reachable=reachable, noise_share=np.float32(exchange.noise_share)
        )

    def communicate(self, transfers: Sequence[Transfer]) -> list[list[np.ndarray]]:
        """Carries out transfers together, and returns the foreign rows, the mean or the sum of each."""
        to_neighbors = {k: x for k, x in enumerate(transfers) if not x.request.needs_all_sites}
        for transfer in to_neighbors.values():
            self._send(transfer)
        results = {k: self._receive(transfer) for k, transfer in to_neighbors.items()}
        return [results[k] if k in results else self._reduce(x) for k, x in enumerate(transfers)]

    def _reduce(self, transfer: Transfer) -> list[np.ndarray]:
        request, _, is_active, stacked = transfer
        arrays = [x.reshape(x.shape[1:]) for x in stacked]
        if not is_active:
            return arrays + arrays[: len(request.compression.tiles) if request.compression else 0]
        if request.kind == "sum":
            return self.sums.sum(request.name, arrays, request.compression, request.gradients)
        return self.sums.mean(request.name, arrays)

    def _send(self, transfer: Transfer) -> None:
        exchange, (request, _, _, arrays) = self._exchange, transfer
        for neighbor, entries in self._partners(transfer, is_sending=True):
            tensors = [x[(0, *at)] for x in arrays for at in entries]
            format = _format(request, arrays, entries)
            exchange.send(neighbor, request.name, format, tensors, exchange.of_steps)

    def _receive(self, transfer: Transfer) -> list[np.ndarray]:
        request, _, _, arrays = transfer
        arrived: list[Entries] = [{} for _ in arrays]
        for neighbor, entries in self._partners(transfer, is_sending=False):
            tensors = self._exchange.receive(
                neighbor, request.name, _format(request, arrays, entries)
            )
            row = int(self._tables.place[neighbor]) - 1
            for (of_array, at), tensor in zip(
                itertools.product(arrived, entries), tensors, strict=True
            ):
                of_array[(row, *at)] = tensor
        return list(map(_with_entries, self._defaults(request, arrays), arrived))

    def _partners(self, transfer: Transfer, is_sending: bool) -> Iterator[tuple[int, list[Index]]]:
        """Yields the neighbours that this site sends to, or receives from, with the sender's entries."""
        exchange, (request, graph_round, is_active, _) = self._exchange, transfer
        for neighbor in sorted(exchange.members[exchange.site]) if is_active else ():
            ends = (exchange.site, neighbor) if is_sending else (neighbor, exchange.site)
            entries = self._route(request.kind, graph_round, *ends)
            # Without a site, a directed graph may no longer keep the others in step. Empty messages do.
            if entries or not exchange.is_whole:
                yield neighbor, entries

    def _defaults(self, request: Request, arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
        """The foreign rows in which nothing arrives: the site's own value, or zero for a difference."""
        is_own = request.kind == "send" and not request.is_compressed
        return [
            np.broadcast_to(
                x if is_own else np.zeros((), x.dtype), (self._foreign_rows, *x.shape[1:])
            )
            for x in arrays
        ]

    def _route(self, kind: str, graph_round: int, sender: int, receiver: int) -> list[Index]:
        """Returns the entries of its row that one site sends to another."""
        key = (kind, graph_round, sender, receiver)
        if key not in self._routes:
            sparse = self._topology.sparse
            if kind == "reply":
                edges = sparse.incoming.of_round(graph_round)
                slots = np.flatnonzero(edges.mask[sender] & (edges.peers[sender] == receiver))
                self._routes[key] = [(int(slot),) for slot in slots]
            else:
                listens = (
                    graph_round == ANY_ROUND or sparse.adjacency[graph_round][receiver, sender]
                )
                self._routes[key] = [()] if listens else []
        return self._routes[key]


def _with_entries(default: np.ndarray, entries: Entries) -> np.ndarray:
    """Returns `default` with some entries replaced. It copies neither if one of them is the result."""
    if not entries:
        return default
    tensors = list(entries.values())
    if tensors[0].size == default.size:
        return tensors[0].reshape(default.shape)
    result = payloads.allocate(default.nbytes)
    rows = np.frombuffer(result, default.dtype).reshape(default.shape)
    if sum(x.size for x in tensors) < default.size:
        rows[...] = default
    for at, tensor in entries.items():
        rows[at] = tensor
    return rows


def _format(request: Request, arrays: Sequence[np.ndarray], entries: Sequence[Index]) -> Arrays:
    """Each entry is an array of its own, because compressors treat the entries separately."""
    specs = [Spec(x.shape[1 + len(at) :], x.dtype) for x in arrays for at in entries]
    pieces = [count for count in request.pieces for _ in entries]
    return Arrays(tuple(specs), request.is_compressed, pieces=tuple(pieces))
