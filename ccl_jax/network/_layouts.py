"""Divides an array into the pieces that are compressed separately.

One array may hold several layers, heads or experts, whose values can differ by orders of magnitude. Each
of them is compressed as if it were stored in an array of its own.
"""

import math
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import jax
import numpy as np

Shape = tuple[int, ...]

# An optional cut is made if the message grows by at most this factor. This admits the usual heads and
# fused projections, but not pieces so small that they consist mostly of their scales.
_MAX_GROWTH = 1.5
# Sites pack the pieces one by one, which would be slow for the rows of a large table.
_MAX_OPTIONAL_PIECES = 256
# An axis shorter than this is more likely to index a stack than to be a side of a matrix.
_USUAL_SIDE = 16


class Layout(NamedTuple):
    """The roles of an array's axes. Any axis without a role indexes a stack of pieces.

    A piece has the axes of the taps, one axis for all inputs, and one for all outputs. The last two are
    omitted if there are no such axes.

    Attributes:
      shape: The array's shape, in which an axis may be divided into several.
      inputs: The axes that form the rows of a piece.
      outputs: The axes that form its columns.
      taps: The axes along which neighbouring values are similar, as in the window of a convolution.
      optional: The input and output axes that may also index a stack, in the order of preference.
    """

    shape: Shape
    inputs: tuple[int, ...]
    outputs: tuple[int, ...]
    taps: tuple[int, ...] = ()
    optional: tuple[int, ...] = ()

    @property
    def piece_shape(self) -> Shape:
        """The shape of one piece."""
        groups = [*([axis] for axis in self.taps), self.inputs, self.outputs]
        return tuple(math.prod(self.shape[axis] for axis in group) for group in groups if group)

    @property
    def pieces(self) -> int:
        """The number of pieces."""
        return math.prod(self.shape[axis] for axis in self._stack)

    def split(self, x: jax.Array, lead: int = 0) -> jax.Array:
        """Returns an array with `lead` additional leading axes as `[..., pieces, *piece_shape]`."""
        leading = x.shape[:lead]
        x = x.reshape(leading + self.shape)
        x = x.transpose((*range(lead), *(lead + axis for axis in self._order)))
        return x.reshape(*leading, self.pieces, *self.piece_shape)

    def join(self, pieces: jax.Array, shape: Shape, lead: int = 0) -> jax.Array:
        """The inverse of `split`, for an array of the given shape."""
        x = pieces.reshape(shape[:lead] + tuple(self.shape[axis] for axis in self._order))
        x = x.transpose((*range(lead), *(lead + np.argsort(self._order)).tolist()))
        return x.reshape(shape)

    def divided(self, axis: int, length: int) -> "Layout":
        """Divides an input or output axis into blocks of a length, which become optional pieces."""

        def renumbered(axes: Sequence[int]) -> tuple[int, ...]:
            return tuple(old + (old > axis) for old in axes)

        def with_both_parts(axes: Sequence[int]) -> tuple[int, ...]:
            return (
                tuple(sorted((*renumbered(axes), axis + 1))) if axis in axes else renumbered(axes)
            )

        blocks = self.shape[axis] // length
        return Layout(
            (*self.shape[:axis], blocks, length, *self.shape[axis + 1 :]),
            with_both_parts(self.inputs),
            with_both_parts(self.outputs),
            renumbered(self.taps),
            (axis, *renumbered(self.optional)),
        )

    def with_cheap_cuts(self, piece_bytes: Callable[["Layout"], int]) -> "Layout":
        """Turns the optional axes into stack axes, as far as that adds few bytes to a message."""
        chosen = self._replace(optional=())
        max_bytes = _MAX_GROWTH * chosen.pieces * piece_bytes(chosen)
        for axis in self.optional:
            finer = chosen._replace(
                inputs=_without(chosen.inputs, [axis]), outputs=_without(chosen.outputs, [axis])
            )
            is_few = finer.pieces <= _MAX_OPTIONAL_PIECES * self.pieces
            if is_few and finer.pieces * piece_bytes(finer) <= max_bytes:
                chosen = finer
        return chosen

    @property
    def _stack(self) -> tuple[int, ...]:
        return _without(range(len(self.shape)), self.taps + self.inputs + self.outputs)

    @property
    def _order(self) -> tuple[int, ...]:
        return self._stack + self.taps + self.inputs + self.outputs


def whole(shape: Shape) -> Layout:
    """Returns the layout in which an array is one vector."""
    return Layout(shape, (), tuple(range(len(shape))))


def guess(shape: Shape, stack: Collection[int] = ()) -> Layout:
    """Returns a stack of matrices, for an array of which at most some `stack` axes are known."""
    if 0 in shape:
        return whole(shape)
    free = _without(range(len(shape)), stack)
    ranked = sorted(free, key=lambda axis: (min(shape[axis], _USUAL_SIDE), axis))
    sides = tuple(sorted(ranked[-2:]))
    return Layout(shape, sides[:-1], sides[-1:])


def _without(axes: Sequence[int], omitted: Collection[int]) -> tuple[int, ...]:
    return tuple(axis for axis in axes if axis not in omitted)
