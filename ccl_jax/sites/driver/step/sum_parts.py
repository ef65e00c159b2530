"""Divides a sum into parts, as `ccl_jax.network._sum_plan` describes, and gives each part its tree."""

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple

import networkx as nx
import numpy as np

from ccl_jax import graphs, network
from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.driver.step.compressed_sums import Coding, TileCompression
from ccl_jax.sites.driver.step.tree import Tree


class Segment(NamedTuple):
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


class Part(NamedTuple):
    """The segments that share their messages. The first `lossy` ones are compressed tiles."""

    tree: Tree
    segments: list[Segment]
    lossy: int
    coding: Coding


def allocate(recycler: payloads.Recycler, specs: Sequence[Spec]) -> list[np.ndarray]:
    """Returns uninitialized arrays, which XLA can use without copying them."""
    starts = np.cumsum([0, *(payloads.aligned(spec.nbytes) for spec in specs)]).tolist()
    memory = recycler.allocate(starts[-1])
    return [
        np.frombuffer(memory, dtype, math.prod(shape), start).reshape(shape)
        for (shape, dtype), start in zip(specs, starts, strict=False)
    ]


def copy(sources: Sequence[np.ndarray], targets: list[np.ndarray]) -> list[np.ndarray]:
    """Writes arrays into others, and returns these."""
    for source, target in zip(sources, targets, strict=True):
        target[...] = source
    return targets


@functools.lru_cache(maxsize=16)
def divide(
    members: nx.Graph,
    specs: tuple[Spec, ...],
    attached: int,
    compression: TileCompression | None,
) -> list[Part]:
    """Returns the parts of a sum, in the order in which they are sent."""
    sites = sorted(members)
    graph = nx.convert_node_labels_to_integers(members, ordering="sorted")
    compressor = compression.compressor if compression else None
    summands = network.summands_of(specs[: len(specs) - attached], compressor)
    # A simulation has no attachment, so it must not move the boundaries of the parts.
    summands += [network.Summand(math.prod(x.shape), 0) for x in specs[len(summands) :]]
    plan = network.make_plan(graphs.centre_trees(graph), summands)
    trees = [_with_sites(tree, sites) for tree in plan.trees]
    numbers = range(len(trees) * plan.parts_per_tree)
    parts = []
    # The trees take turns, so that all links are in use from the start.
    for number in sorted(numbers, key=lambda number: number % plan.parts_per_tree):
        tree, bounds = trees[number // plan.parts_per_tree], plan.bounds[:, number : number + 2]
        parts.append(_make_part(tree, bounds.tolist(), specs, compression))
    return [part for part in parts if part.segments]


def _make_part(
    tree: Tree,
    bounds: Sequence[Sequence[int]],
    specs: tuple[Spec, ...],
    compression: TileCompression | None,
) -> Part:
    """Returns the part that has a range of units of each array."""
    lossy = len(compression.tiles) if compression else 0
    tiles = [Segment(k, tile) for k in range(lossy) for tile in range(*bounds[k])]
    exact, exact_specs = [], []
    for k, (start, stop) in list(enumerate(bounds))[lossy:]:
        if stop - start == math.prod(specs[k].shape):
            exact.append(Segment(k, None))
            exact_specs.append(specs[k])
        elif stop > start:
            exact.append(Segment(k, slice(start, stop)))
            exact_specs.append(Spec((stop - start,), specs[k].dtype))
    coding = Coding(Arrays(tuple(exact_specs)))
    if compression and tiles:
        coding = compression.coding([tile.array for tile in tiles], tuple(exact_specs))
    return Part(tree, tiles + exact, len(tiles), coding)


def _with_sites(tree: graphs.SpanningTree, sites: Sequence[int]) -> Tree:
    """Converts a tree whose nodes are positions in `sites`."""
    root, *others = (sites[node] for node in tree.order)
    parents = {sites[node]: sites[tree.parents[node]] for node in tree.order[1:]}
    children: dict[int, list[int]] = {site: [] for site in sites}
    depths = {root: 0}
    for site in others:
        children[parents[site]].insert(0, site)  # A simulation adds in reverse breadth-first order.
        depths[site] = depths[parents[site]] + 1
    return Tree(parents, children, depths)
