"""The sums of a training step, which need all members of the exchange.

A sum is divided into parts as `ccl_jax.network._sum_plan` describes. Each part travels up its spanning
tree and back down. All parts advance together, one edge at a time, and a site sends a part on as soon as
it has that part's messages. The order of the messages and additions does not depend on timing.
"""

import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from ccl_jax import graphs, network
from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.driver.step.compressed_sums import Coding, TileCompression
from ccl_jax.sites.driver.step.exchange import (
    ArraysBySite,
    Edge,
    Exchange,
    add_received,
    mean_over_agents,
    sum_over_agents,
)


class Attachment(NamedTuple):
    """A small value that is summed together with the arrays of a step, and needs no messages of its own.

    Attributes:
      value: This site's value.
      on_total: Is called with the total. It may raise an exception to abandon the step.
    """

    value: np.ndarray
    on_total: Callable[[np.ndarray], None]


class _Tree(NamedTuple):
    """A spanning tree of the members, whose children are in the order in which their sums are added."""

    parents: dict[int, int]
    children: dict[int, list[int]]
    depths: dict[int, int]


class _Segment(NamedTuple):
    """The values of one array that belong to a part.

    Attributes:
      array: The number of the array.
      units: The number of a tile, a range of the flattened entries, or None for the whole array.
    """

    array: int
    units: int | slice | None

    def of(self, arrays: Sequence[np.ndarray]) -> np.ndarray:
        """Returns the values of the segment; a view if the array is contiguous."""
        array = arrays[self.array]
        if isinstance(self.units, slice):
            return array.reshape(-1)[self.units]
        return array if self.units is None else array[self.units]


class _Part(NamedTuple):
    """The segments that share their messages. The first `lossy` ones are compressed tiles."""

    tree: _Tree
    segments: list[_Segment]
    lossy: int
    coding: Coding


class Sums:
    """Sums arrays over the agents of all members of an exchange.

    Attributes:
      attachment: Is added to the next sum, and then removed.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._recycler = payloads.Recycler()
        self.attachment: Attachment | None = None

    def sum(
        self, name: str, values: ArraysBySite, compression: TileCompression | None = None
    ) -> dict[int, list[np.ndarray]]:
        """Returns the totals for each site in this process, followed by its compression errors.

        Args:
          name: The name of the messages.
          values: The arrays `[agents, ...]` of each site in this process.
          compression: Applies to each partial sum and to the total.
        """
        sums = {site: list(map(sum_over_agents, arrays)) for site, arrays in values.items()}
        return self._total(name, sums, compression, graphs.centre)

    def mean(self, name: str, values: ArraysBySite) -> list[np.ndarray]:
        """Averages the arrays `[agents, ...]` of each site in this process."""

        def total(sums: ArraysBySite) -> list[np.ndarray]:
            return self._total(name, sums, None, min)[self._exchange.here[0]]

        return mean_over_agents(values, total)

    def _total(
        self,
        name: str,
        sums: ArraysBySite,
        compression: TileCompression | None,
        old_root: Callable[[nx.Graph], int],
    ) -> dict[int, list[np.ndarray]]:
        """Like `sum`, for arrays without an agents axis. `old_root` is the rule before format 7."""
        attachment, self.attachment = self.attachment, None
        attached = [attachment.value] if attachment else []
        sums = {site: [*arrays, *attached] for site, arrays in sums.items()}
        specs = tuple(map(Spec.of, sums[self._exchange.here[0]]))
        choose_root = old_root if self._exchange.uses_old_messages else None
        parts = _divide(self._exchange.members, specs, len(attached), compression, choose_root)

        lossy = len(compression.tiles) if compression else 0
        totals = self._allocate(specs)
        errors = {site: self._allocate(specs[:lossy]) for site in sums}
        running = [_sum_part(self._exchange, name, part, sums, totals, errors) for part in parts]
        for _ in zip(*running, strict=True):  # Each iteration advances all parts by one edge.
            pass
        if attachment:
            attachment.on_total(totals.pop())
        return {site: totals + errors[site] for site in sums}

    def _allocate(self, specs: Sequence[Spec]) -> list[np.ndarray]:
        """Returns uninitialized arrays, which XLA can use without copying them."""
        starts = np.cumsum([0, *(payloads.aligned(spec.nbytes) for spec in specs)]).tolist()
        memory = self._recycler.allocate(starts[-1])
        return [
            np.frombuffer(memory, dtype, math.prod(shape), start).reshape(shape)
            for (shape, dtype), start in zip(specs, starts, strict=False)
        ]


def _sum_part(
    exchange: Exchange,
    name: str,
    part: _Part,
    values: ArraysBySite,
    totals: list[np.ndarray],
    errors: Mapping[int, list[np.ndarray]],
) -> Iterator[None]:
    """Writes a part's totals and errors. It yields between sending and receiving, at every depth."""
    tree, segments, lossy, (format, encode, decode) = part
    sums = {site: [x.of(arrays) for x in segments] for site, arrays in values.items()}
    messages: dict[int, Any] = {}

    def at(depth: int) -> list[int]:
        return [site for site in exchange.here if tree.depths[site] == depth]

    def up(depth: int) -> list[Edge]:
        return [(site, tree.parents[site]) for site in at(depth)]

    def down(depth: int) -> list[Edge]:
        return [(site, child) for site in at(depth) for child in tree.children[site]]

    def keep_error(site: int, decoded: list[np.ndarray]) -> None:
        for segment, wanted, sent in zip(segments[:lossy], sums[site], decoded, strict=False):
            np.subtract(wanted, sent, out=segment.of(errors[site]))

    height = max(tree.depths.values())
    for depth in range(height, 0, -1):
        messages = {site: encode(sums[site]) for site in at(depth)}
        receive = exchange.send(name, {edge: (format, messages[edge[0]]) for edge in up(depth)})
        for site in at(depth) if lossy else ():
            keep_error(site, decode(messages[site]))
        yield
        for (site, _), message in receive(dict.fromkeys(down(depth - 1), format)).items():
            sums[site] = list(map(add_received, sums[site], decode(message)))

    results = [segment.of(totals) for segment in segments]
    messages = {site: encode(sums[site]) for site in at(0)}
    for depth in range(height + 1):
        if not lossy:  # Logging the totals instead of the message frees its memory.
            messages = {site: _copy(message, results) for site, message in messages.items()}
        if depth < height:
            outgoing = {edge: (format, messages[edge[0]]) for edge in down(depth)}
            receive = exchange.send(name, outgoing)
        for site in at(depth) if lossy else ():  # The children need not wait for the decoding.
            _copy(decode(messages[site]), results)
            if depth == 0:
                keep_error(site, results)
        if depth < height:
            yield
            received = receive(dict.fromkeys(up(depth + 1), format))
            messages = {site: message for (site, _), message in received.items()}


def _copy(sources: list[np.ndarray], targets: list[np.ndarray]) -> list[np.ndarray]:
    for source, target in zip(sources, targets, strict=True):
        target[...] = source
    return targets


@functools.lru_cache(maxsize=16)
def _divide(
    members: nx.Graph,
    specs: tuple[Spec, ...],
    attached: int,
    compression: TileCompression | None,
    choose_root: Callable[[nx.Graph], int] | None,
) -> list[_Part]:
    """Returns the parts of a sum, in the order in which they are sent."""
    sites = sorted(members)
    graph = nx.convert_node_labels_to_integers(members, ordering="sorted")
    compressor = compression.compressor if compression else None
    summands = network.summands_of(specs[: len(specs) - attached], compressor)
    # A simulation has no attachment, so it must not move the boundaries of the parts.
    summands += [network.Summand(math.prod(x.shape), 0) for x in specs[len(summands) :]]
    if choose_root is None:
        plan = network.make_plan(graphs.centre_trees(graph), summands)
    else:
        plan = network.undivided_plan(
            graphs.breadth_first_tree(graph, choose_root(graph)), summands
        )

    trees = [_with_sites(tree, sites) for tree in plan.trees]
    numbers = range(len(trees) * plan.parts_per_tree)
    parts = []
    # The trees take turns, so that all links are in use from the start.
    for number in sorted(numbers, key=lambda number: number % plan.parts_per_tree):
        tree, bounds = trees[number // plan.parts_per_tree], plan.bounds[:, number : number + 2]
        parts.append(_make_part(tree, bounds.tolist(), specs, compression))
    return [part for part in parts if part.segments]


def _make_part(
    tree: _Tree,
    bounds: Sequence[Sequence[int]],
    specs: tuple[Spec, ...],
    compression: TileCompression | None,
) -> _Part:
    """Returns the part that has a range of units of each array."""
    lossy = len(compression.tiles) if compression else 0
    tiles = [_Segment(k, tile) for k in range(lossy) for tile in range(*bounds[k])]
    exact, exact_specs = [], []
    for k, (start, stop) in list(enumerate(bounds))[lossy:]:
        if stop - start == math.prod(specs[k].shape):
            exact.append(_Segment(k, None))
            exact_specs.append(specs[k])
        elif stop > start:
            exact.append(_Segment(k, slice(start, stop)))
            exact_specs.append(Spec((stop - start,), specs[k].dtype))
    coding = Coding(Arrays(tuple(exact_specs)))
    if compression and tiles:
        coding = compression.coding([tile.array for tile in tiles], tuple(exact_specs))
    return _Part(tree, tiles + exact, len(tiles), coding)


def _with_sites(tree: graphs.SpanningTree, sites: Sequence[int]) -> _Tree:
    """Converts a tree whose nodes are positions in `sites`."""
    root, *others = (sites[node] for node in tree.order)
    parents = {sites[node]: sites[tree.parents[node]] for node in tree.order[1:]}
    children: dict[int, list[int]] = {site: [] for site in sites}
    depths = {root: 0}
    for site in others:
        children[parents[site]].insert(0, site)  # A simulation adds in reverse breadth-first order.
        depths[site] = depths[parents[site]] + 1
    return _Tree(parents, children, depths)
