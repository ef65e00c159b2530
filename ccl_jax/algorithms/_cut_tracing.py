"""Finds where a model cuts a parameter, or the result of its layer, into parts.

A fused projection is an ordinary matrix. Only the slicing of its result shows that it holds, for
example, the queries, keys and values of attention.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

# The name of a parameter, and one of its axes.
ParameterAxis = tuple[str, int]


class Place(NamedTuple):
    """Where the axis of a parameter appears in an array.

    Attributes:
      axis: The array's axis.
      step: The number of the parameter's indices that one of the array's indices covers.
    """

    axis: int
    step: int = 1


Places = Mapping[ParameterAxis, Place]


class Cuts:
    """Follows the axes of parameters through the operations of a jaxpr.

    Attributes:
      lengths: For each axis that is cut, the greatest common divisor of the lengths of its parts.
      indexed: The axes along which the model selects single slices of the parameter itself.
    """

    def __init__(self) -> None:
        self.lengths: dict[ParameterAxis, int] = {}
        self.indexed: set[ParameterAxis] = set()

    def cut(self, places: Places, axis: int, parts: Sequence[int], is_weight: bool) -> Places:
        """Records a cut along an axis, and returns the array's other places.

        `parts` holds the lengths of the parts, starting with one that the model uses.
        """
        length = math.gcd(*parts)
        for key, place in places.items():
            if place.axis == axis:
                self.lengths[key] = math.gcd(self.lengths.get(key, 0), length * place.step)
                if is_weight and parts[0] * place.step == 1:
                    self.indexed.add(key)
        return {key: place for key, place in places.items() if place.axis != axis}

    def apply(self, equation: Any, operands: Sequence[Places], is_weight: bool) -> Places:
        """Returns the places in the results of an operation that is not a layer."""
        result: dict[ParameterAxis, Place] = {}
        for variable, places in zip(equation.invars, operands, strict=True):
            if not places or not equation.outvars:
                continue
            old, new = variable.aval.shape, getattr(equation.outvars[0].aval, "shape", ())
            for axis, parts in _parts(equation, old).items():
                places = self.cut(places, axis, parts, is_weight)
            result |= _moved(places, equation, old, new)
        return result


def renumbered(places: Places, new_axes: Mapping[int, int]) -> Places:
    """Moves the places to new axes, and omits those whose axis has no successor."""
    return {
        key: Place(new_axes[axis], step) for key, (axis, step) in places.items() if axis in new_axes
    }


def source_axes(equation: Any, old: tuple[int, ...], new: tuple[int, ...]) -> list[list[int]]:
    """Returns the operand's axes for each axis of the result; an empty list if they are unknown."""
    name, options = equation.primitive.name, equation.params
    if name == "transpose":
        return [[axis] for axis in options["permutation"]]
    if name == "squeeze":
        return [[axis] for axis in range(len(old)) if axis not in options["dimensions"]]
    if name == "unstack":
        return [[axis] for axis in range(len(old)) if axis != options["axis"]]
    if name == "broadcast_in_dim":
        targets = options["broadcast_dimensions"]
        return [[targets.index(axis)] if axis in targets else [] for axis in range(len(new))]
    if name == "reshape":
        return [
            [axis for axis, (low, high) in enumerate(_spans(old)) if max(low, a) < min(high, b)]
            for a, b in _spans(new)
        ]
    return [[axis] for axis in range(len(old))] if len(old) == len(new) else []


def _spans(shape: tuple[int, ...]) -> list[tuple[int, int]]:
    """Returns the range of strides of each axis. A reshape relates the axes whose ranges overlap."""
    return [(math.prod(shape[axis + 1 :]), math.prod(shape[axis:])) for axis in range(len(shape))]


def _parts(equation: Any, shape: tuple[int, ...]) -> dict[int, Sequence[int]]:
    """Returns the lengths of the parts into which an operation cuts each axis."""
    name, options = equation.primitive.name, equation.params
    if name == "split":
        return {options["axis"]: options["sizes"]}
    if name == "unstack":
        return {options["axis"]: [1]}
    if name == "slice":
        ranges = zip(options["start_indices"], options["limit_indices"], shape, strict=True)
    elif name == "dynamic_slice" and shape:  # Its other operands are scalar indices.
        ranges = zip([0] * len(shape), options["slice_sizes"], shape, strict=True)
    else:
        return {}
    return {
        axis: (stop - start, start, length - stop)
        for axis, (start, stop, length) in enumerate(ranges)
        if stop - start < length
    }


def _moved(places: Places, equation: Any, old: tuple[int, ...], new: tuple[int, ...]) -> Places:
    """Follows each axis. If a reshape divides it, only the outermost part has contiguous blocks."""
    is_reshape = equation.primitive.name == "reshape"
    also_transposes = is_reshape and equation.params["dimensions"] is not None
    if 0 in new or also_transposes:
        return {}
    successors = {}
    for axis, sources in reversed(list(enumerate(source_axes(equation, old, new)))):
        if len(sources) == 1:
            successors[sources[0]] = axis
    moved = {}
    for key, (axis, step) in places.items():
        if axis in successors:
            factor, remainder = divmod(old[axis], new[successors[axis]])
            if not remainder and (factor == 1 or is_reshape):
                moved[key] = Place(successors[axis], step * factor)
    return moved
