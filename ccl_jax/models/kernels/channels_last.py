"""Keeps images channels last between convolutions, whichever layout the model uses.

The CPU kernels need that layout. XLA would copy the images before and after each of them, so here a
transposition is postponed: the following operations work on the array as it lies in memory.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend import core

_ELEMENTWISE = frozenset({
    "abs", "add", "and", "clamp", "convert_element_type", "copy", "div", "eq", "erf", "erfc", "exp",
    "expm1", "ge", "gt", "integer_pow", "le", "log", "log1p", "logistic", "lt", "max", "min", "mul",
    "ne", "neg", "not", "or", "pow", "rsqrt", "select_n", "sign", "sqrt", "square", "stop_gradient",
    "sub", "tanh",
})  # fmt: skip
# For operations that treat each axis separately, the parameters that have an entry for each axis.
_BY_AXIS = {
    "pad": ("padding_config",),
    "slice": ("start_indices", "limit_indices", "strides"),
    **dict.fromkeys(
        ("reduce_window_max", "reduce_window_sum"),
        ("window_dimensions", "window_strides", "padding", "base_dilation", "window_dilation"),
    ),
}
_REDUCTIONS = ("reduce_max", "reduce_min", "reduce_sum")

Order = tuple[int, ...]


class _Stored(NamedTuple):
    """An array with its axes in another order.

    Attributes:
      array: `original.transpose(order)`.
      order: The original's axes.
    """

    array: jax.Array
    order: Order


class Layouts:
    """Remembers, during one rewrite, which arrays are transpositions of others."""

    def __init__(self) -> None:
        # The original stays here so that its id remains unique.
        self._stored: dict[int, tuple[jax.Array, _Stored]] = {}

    def in_order(self, x: jax.Array, order: Sequence[int]) -> jax.Array:
        """Returns `x.transpose(order)`, from the stored array if there is one."""
        array, stored_order = self._find(x) or (x, tuple(range(len(order))))
        return jax.lax.transpose(array, [stored_order.index(axis) for axis in order])

    def original(self, array: jax.Array, order: Sequence[int]) -> jax.Array:
        """The inverse of `in_order`. XLA removes the result if only the stored array is used."""
        result = jax.lax.transpose(array, np.argsort(order).tolist())
        if result is not array:
            self._stored[id(result)] = result, _Stored(array, tuple(order))
        return result

    def apply(self, operation: core.JaxprEqn, arguments: list[Any]) -> list[Any] | None:
        """A `Rule` that applies an operation to stored arrays."""
        name, params = operation.primitive.name, dict(operation.params)
        stored = next(filter(None, map(self._find, arguments)), None)
        if name == "transpose" and (stored or arguments[0].ndim > 2):
            array, order = stored or (arguments[0], tuple(range(arguments[0].ndim)))
            return [self.original(array, [params["permutation"].index(axis) for axis in order])]
        if stored is None:
            return None
        array, order = stored
        if name == "reshape" and params["dimensions"] is None:
            return self._reshaped(stored, arguments[0].shape, params["new_sizes"])
        if name in _REDUCTIONS:
            kept = [axis for axis in order if axis not in params["axes"]]
            params["axes"] = tuple(sorted(map(order.index, params["axes"])))
            result = operation.primitive.bind(array, **params)
            return [jax.lax.transpose(result, np.argsort(kept).tolist())]

        if name == "concatenate":
            params["dimension"] = order.index(params["dimension"])
        elif name in _BY_AXIS:
            for key in _BY_AXIS[name]:
                params[key] = params[key] and tuple(params[key][axis] for axis in order)
        elif name not in _ELEMENTWISE:
            return None
        arrays = [self._operand(x, order) for x in arguments]
        return [self.original(operation.primitive.bind(*arrays, **params), order)]

    def _operand(self, x: Any, order: Order) -> Any:
        return self.in_order(x, order) if np.ndim(x) else x

    def _find(self, x: Any) -> _Stored | None:
        return self._stored[id(x)][1] if id(x) in self._stored else None

    def _reshaped(self, stored: _Stored, old: Order, new: Order) -> list[Any] | None:
        """Follows a reshape that splits or merges axes that are neighbours in memory too."""
        order, remaining = [], list(stored.order)
        blocks = _blocks(old, new)
        while remaining:
            old_axes, new_axes = next(block for block in blocks if remaining[0] in block[0])
            if remaining[: len(old_axes)] != old_axes:
                return None
            order += new_axes
            remaining = remaining[len(old_axes) :]
        return [self.original(stored.array.reshape([new[axis] for axis in order]), order)]


def _blocks(old: Order, new: Order) -> list[tuple[list[int], list[int]]]:
    """Returns the smallest groups of old and new axes that hold the same elements in a reshape."""
    blocks: list[tuple[list[int], list[int]]] = []
    taken = 0
    for axis in range(len(old)):
        if not blocks or np.prod(old[:axis]) == np.prod(new[:taken]):
            blocks.append(([], []))
        blocks[-1][0].append(axis)
        is_last = axis == len(old) - 1
        while taken < len(new) and (is_last or np.prod(new[:taken]) < np.prod(old[: axis + 1])):
            blocks[-1][1].append(taken)
            taken += 1
    return blocks
