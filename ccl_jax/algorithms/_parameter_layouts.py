"""Derives from the traced use of a parameter how compression divides it into pieces."""

import math
from collections.abc import Collection, Mapping, Sequence

from ccl_jax.algorithms._matrix_axes import Axes, Role
from ccl_jax.network import Layout, guess_layout

# Up to this many rows of a parameter that is not used as a matrix may be the biases of several heads.
_MAX_HEADS = 32


def layout_of(
    role: Role, taps: Sequence[int], part_lengths: Mapping[int, int], indexed: Collection[int]
) -> Layout:
    """Returns the layout of a parameter.

    Args:
      role: Its shape and its axes as a matrix.
      taps: The input axes that form the window of a convolution.
      part_lengths: For each axis that the model cuts, the length of the parts.
      indexed: The axes along which the model selects single slices.
    """
    shape = role.shape
    if 0 in shape:
        return guess_layout(shape)
    if role.axes is None:
        layout = guess_layout(shape, stack=set(indexed) - {len(shape) - 1})
        heads = tuple(axis for axis in layout.inputs if shape[axis] <= _MAX_HEADS)
        layout = layout._replace(optional=heads)
    elif role.kind == "embedding" and _holds_matrices(shape, role.axes):
        layout = guess_layout(shape, stack=role.axes.inputs)
    else:
        layout = _of_matrix(shape, role.axes, tuple(taps))
    sides = {*layout.inputs, *layout.outputs} - {*layout.optional}
    # Dividing an axis renumbers the later ones.
    for axis in sorted(sides & part_lengths.keys(), reverse=True):
        length = math.gcd(part_lengths[axis], shape[axis])
        if length < shape[axis]:
            layout = layout.divided(axis, length)
    return layout


def _holds_matrices(shape: tuple[int, ...], axes: Axes) -> bool:
    """Whether a table has a few large matrices, such as experts, rather than many embeddings."""
    rows, row_size = axes.sides(shape)
    return sum(shape[axis] > 1 for axis in axes.outputs) > 1 and rows <= row_size


def _of_matrix(shape: tuple[int, ...], axes: Axes, taps: tuple[int, ...]) -> Layout:
    """The longest input and output axes form the matrix. Further axes index heads or projections."""
    inputs = tuple(axis for axis in axes.inputs if axis not in taps)
    sides, optional = [], []
    for side, other_side in ((inputs, axes.outputs), (axes.outputs, axes.inputs)):
        main = max(side, key=lambda axis: (shape[axis], axis), default=0)
        # Only adjacent axes can stem from reshaping one matrix. The others always index a stack.
        adjacent = [axis for axis in side if not _are_separated(axis, main, other_side)]
        sides.append(tuple(adjacent))
        optional += [axis for axis in adjacent if axis != main]
    return Layout(shape, sides[0], sides[1], taps, tuple(sorted(optional)))


def _are_separated(first: int, second: int, others: Collection[int]) -> bool:
    return any(min(first, second) < axis < max(first, second) for axis in others)
