"""Cuts the large arrays of a compressed sum into tiles, which can travel along different trees.

Each tile is compressed on its own. The tiles of an array have one shape, so that the compressor is
compiled once for all of them. They are padded with zeros if that shape does not divide the array.
"""

import dataclasses
import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp

from ccl_jax.network._layouts import Layout, Shape

# With this many tiles per tree, no tree gets more than 1.25 times its share.
_TILES_PER_TREE = 4
# With few trees, there must still be enough tiles to forward one while the next arrives.
_MIN_TILES = 16
# The scales and factors of int4 add 7% to a matrix of this size, and more to a smaller one.
_EFFICIENT_TILE_SIZE = 1 << 15
# int4 and int2 send pieces of up to 1,024 entries with 8 bits.
_MIN_TILE_SIZE = 1025
# A stack of pieces is cut only where the padding adds at most this share.
_MAX_PADDING = 0.02


@dataclasses.dataclass(frozen=True)
class Tiling:
    """The tiles of one array.

    Attributes:
      layout: The pieces of the array.
      tile: The shape of a tile: its number of pieces, followed by the shape of its part of each piece.
    """

    layout: Layout
    tile: Shape

    @property
    def count(self) -> int:
        """The number of tiles."""
        return math.prod(self._grid)

    @property
    def tile_layout(self) -> Layout:
        """The layout of one tile."""
        axes, taps = tuple(range(1, len(self.tile))), len(self.layout.taps)
        return Layout(self.tile, axes[taps:-1], axes[taps:][-1:], axes[:taps])

    def split(self, x: jax.Array) -> jax.Array:
        """Returns an array `[agents, ...]` as `[agents, tiles, *tile]`."""
        x, agents, rank = self.layout.split(x, lead=1), len(x), len(self.tile)
        # Most arrays are one tile, and each further operation is slow to trace.
        if self.count == 1:
            return x.reshape(agents, 1, *self.tile)
        padding = [(0, new - old) for new, old in zip(self._padded, self._stacked, strict=True)]
        x = jnp.pad(x, [(0, 0), *padding])
        x = x.reshape(
            agents, *(n for pair in zip(self._grid, self.tile, strict=True) for n in pair)
        )
        x = x.transpose(0, *range(1, 2 * rank, 2), *range(2, 2 * rank + 1, 2))
        return x.reshape(agents, self.count, *self.tile)

    def join(self, tiles: jax.Array, shape: Shape) -> jax.Array:
        """The inverse of `split`, for an array of the given shape."""
        agents, rank = len(tiles), len(self.tile)
        if self.count == 1:
            return self.layout.join(tiles, shape, lead=1)
        x = tiles.reshape(agents, *self._grid, *self.tile)
        x = x.transpose(0, *(axis for k in range(1, rank + 1) for axis in (k, k + rank)))
        x = x.reshape(agents, *self._padded)[:, *map(slice, self._stacked)]
        return self.layout.join(x, shape, lead=1)

    @property
    def _stacked(self) -> Shape:
        return (self.layout.pieces, *self.layout.piece_shape)

    @property
    def _grid(self) -> Shape:
        """The number of tiles along each axis."""
        pairs = zip(self._stacked, self.tile, strict=True)
        return tuple(math.ceil(length / side) if length else 1 for length, side in pairs)

    @property
    def _padded(self) -> Shape:
        return tuple(count * side for count, side in zip(self._grid, self.tile, strict=True))


class Whole:
    """The tiling of an array that is one tile, in its own shape."""

    def split(self, x: jax.Array) -> jax.Array:
        return x[:, None]

    def join(self, tiles: jax.Array, shape: Shape) -> jax.Array:
        return tiles[:, 0]


def cut(layouts: Sequence[Layout], trees: int) -> list[Tiling]:
    """Returns the tilings with which arrays can be divided evenly among a number of trees."""
    total_size = sum(math.prod(layout.shape) for layout in layouts)
    max_size = total_size // max(_TILES_PER_TREE * trees, _MIN_TILES)
    # A step lasts as long as its largest share travels, so even shares matter more than a few bytes.
    min_size = min(
        _EFFICIENT_TILE_SIZE, max(total_size // (_TILES_PER_TREE * trees), _MIN_TILE_SIZE)
    )
    return [Tiling(layout, _tile_shape(layout, min_size, max_size)) for layout in layouts]


def _tile_shape(layout: Layout, min_size: int, max_size: int) -> Shape:
    """Divides a stack into groups of pieces, or each piece into nearly square parts."""
    taps, sides = (
        layout.piece_shape[: len(layout.taps)],
        list(layout.piece_shape[len(layout.taps) :]),
    )

    def size() -> int:
        return math.prod(taps) * math.prod(sides)

    if size() * layout.pieces <= max(max_size, min_size):
        return (layout.pieces, *taps, *sides)
    groups = range(max(max_size, min_size) // size(), 0, -1)
    fitting = (group for group in groups if -layout.pieces % group <= _MAX_PADDING * layout.pieces)
    pieces = next(fitting, 1)
    while size() > max_size and size() >= 2 * min_size and max(sides, default=1) > 1:
        longest = sides.index(max(sides))
        sides[longest] = math.ceil(sides[longest] / 2)
    return (pieces, *taps, *sides)
