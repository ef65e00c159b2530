"""Divides a sum among several spanning trees, so that no agent has to pass on all of it.

Every centre of the graph is the root of a tree of least depth, and gets an equal share of the bytes. On
a ring or a full graph, each of N agents then sends 2 (N - 1) / N times the size of the sum, which is the
minimum. A share is divided further into parts, so that a site can forward one while the next arrives.

The plan depends only on the graph and on the sizes of the arrays. Simulations and real sites therefore
compress and add the same values in the same order.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.graphs import SpanningTree
from ccl_jax.network._piecewise import Piecewise

# Each message costs processor time and about 150 bytes of headers, so small sums use fewer of them.
_MIN_SHARE_BYTES = 2 << 10
_MIN_PART_BYTES = 32 << 10
_ENOUGH_PARTS = 16
# If a root receives from many sites at once, TCP serves some connections late. With smaller parts, the
# link is idle for less time while the root waits for them.
_ENOUGH_PARTS_AT_DEPTH_1 = 64
# With one part per tree, a link is idle whenever the next message is late. On a ring of 16, a step then
# took a fifth longer.
_ENOUGH_PARTS_PER_TREE = 4


class Summand(NamedTuple):
    """An array of a sum, as a sequence of units that cannot be divided.

    Attributes:
      units: The number of its tiles if it is compressed, and otherwise of its entries.
      unit_bytes: The size of one unit in a message. An array without bytes belongs to the first part.
    """

    units: int
    unit_bytes: int


class Plan(NamedTuple):
    """The parts of a sum. Each tree has the same number of consecutive parts.

    Attributes:
      trees: The trees that are used.
      summands: The arrays.
      bounds: `[arrays, parts + 1]`. Part p has the units from `bounds[k, p]` to `bounds[k, p + 1]` of
        array k.
    """

    trees: tuple[SpanningTree, ...]
    summands: tuple[Summand, ...]
    bounds: np.ndarray

    @property
    def parts_per_tree(self) -> int:
        """The number of parts in each tree's share."""
        return (self.bounds.shape[1] - 1) // len(self.trees)

    @property
    def units(self) -> np.ndarray:
        """`[arrays, trees]`, the number of each array's units that travel along each tree."""
        return np.diff(self.bounds[:, :: self.parts_per_tree], axis=1)

    @property
    def share_bytes(self) -> list[int]:
        """The bytes that cross each edge of each tree in each direction."""
        return (np.array([x.unit_bytes for x in self.summands], np.int64) @ self.units).tolist()


def summands_of(arrays: Sequence[Any], compressor: Piecewise | None) -> list[Summand]:
    """Describes the arrays of one agent. The first ones are the `[tiles, ...]` of a compressor."""
    lossy = len(compressor.layouts) if compressor else 0
    tile_bytes = compressor.leaf_bytes(arrays[:lossy]) if compressor else []
    compressed = [Summand(x.shape[0], size) for x, size in zip(arrays, tile_bytes, strict=False)]
    return compressed + [Summand(math.prod(x.shape), x.dtype.itemsize) for x in arrays[lossy:]]


def make_plan(trees: Sequence[SpanningTree], summands: Sequence[Summand]) -> Plan:
    """Cuts the concatenated arrays into parts of nearly equal size."""
    total_bytes = sum(units * unit_bytes for units, unit_bytes in summands)
    count = min(max(total_bytes // _MIN_SHARE_BYTES, 1), len(trees))
    parts_per_tree = total_bytes // count // _MIN_PART_BYTES
    is_dense = trees[0].depth == 1 and trees[0].degrees.max() > 2
    enough = _ENOUGH_PARTS_AT_DEPTH_1 if is_dense else _ENOUGH_PARTS
    enough_per_tree = max(math.ceil(enough / count), _ENOUGH_PARTS_PER_TREE)
    parts = count * min(max(parts_per_tree, 1), enough_per_tree)
    cuts = np.arange(parts + 1) * total_bytes // parts
    bounds, start = np.zeros((len(summands), parts + 1), np.int64), 0
    for row, (units, unit_bytes) in zip(bounds, summands, strict=True):
        row[1:] = units
        if unit_bytes:
            row[1:-1] = ((cuts[1:-1] - start + unit_bytes // 2) // unit_bytes).clip(0, units)
        start += units * unit_bytes
    used = tuple(trees[k * len(trees) // count] for k in range(count))
    return Plan(used, tuple(summands), bounds)


def undivided_plan(tree: SpanningTree, summands: Sequence[Summand]) -> Plan:
    """Returns the plan that sends all arrays in one part."""
    bounds = np.array([[0, summand.units] for summand in summands], np.int64).reshape(-1, 2)
    return Plan((tree,), tuple(summands), bounds)
