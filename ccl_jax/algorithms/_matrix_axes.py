"""Which parameters a matrix optimizer such as Muon treats as matrices, and along which axes."""

import fnmatch
import math
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax.network import Layout

PyTree = Any

ADAM = "adam"
_AXES_IN_TEXT = re.compile(r"(-?\d+(?:\+-?\d+)*):(-?\d+(?:\+-?\d+)*)")


class Axes(NamedTuple):
    """The axes of a parameter that form a matrix. Any other axes index a stack of such matrices."""

    inputs: tuple[int, ...]
    outputs: tuple[int, ...]

    def sides(self, shape: tuple[int, ...]) -> list[int]:
        """Returns the numbers of inputs and outputs of a parameter with the given shape."""
        return [math.prod(shape[axis] for axis in group) for group in self]

    def to_matrices(self, x: jax.Array) -> jax.Array:
        """Reshapes a parameter to `[stack, inputs, outputs]`."""
        return jnp.transpose(x, self._order(x.ndim)).reshape(-1, *self.sides(x.shape))

    def from_matrices(self, matrices: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """The inverse of `to_matrices`, for a parameter of the given shape."""
        order = self._order(len(shape))
        transposed = matrices.reshape([shape[axis] for axis in order])
        return jnp.moveaxis(transposed, range(len(shape)), order)

    def _order(self, ndim: int) -> tuple[int, ...]:
        used = self.inputs + self.outputs
        return (*(axis for axis in range(ndim) if axis not in used), *used)


class Role(NamedTuple):
    """How a model uses a parameter.

    Attributes:
      shape: The shape of one agent's parameter.
      kind: "hidden layer", "output layer", "embedding", "other" or "override".
      axes: Its axes as a matrix; None if it is not one, like a bias.
    """

    shape: tuple[int, ...]
    kind: str
    axes: Axes | None

    @property
    def muon_axes(self) -> Axes | None:
        """The axes along which Muon orthogonalizes; None for a parameter that Adam trains."""
        return None if self.kind in ("output layer", "embedding") else self.axes


class MatrixAxes(Mapping[str, Role]):
    """The `Role` of every parameter, by its path. Printing it shows a table.

    Attributes:
      layouts: How compression divides the parameters into pieces, by their paths and shapes.
    """

    def __init__(
        self,
        roles: Mapping[str, Role],
        layouts: Mapping[tuple[str, tuple[int, ...]], Layout] | None = None,
    ) -> None:
        self._roles = dict(roles)
        self.layouts = dict(layouts or {})

    def __getitem__(self, name: str) -> Role:
        return self._roles[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._roles)

    def __len__(self) -> int:
        return len(self._roles)

    def __repr__(self) -> str:
        rows = [["parameter", "shape", "role", "inputs", "outputs", "with Muon"]]
        for name, role in self.items():
            axes = ["+".join(map(str, group)) for group in role.axes or ((), ())]
            optimizer = "Muon" if role.muon_axes else "Adam"
            rows.append([name, str(list(role.shape)), role.kind, *axes, optimizer])
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)

    def map(self, fn: Callable[..., Any], params: PyTree, *others: PyTree) -> PyTree:
        """Like `jax.tree.map`, with each leaf's role as the first argument of `fn`."""
        return jax.tree.map_with_path(
            lambda path, *leaves: fn(self[trees.name_of(path)], *leaves), params, *others
        )

    def override(self, overrides: str | Mapping[str, Any] | None) -> "MatrixAxes":
        """Returns the roles with a user's choices; see `ccl_jax.matrix_axes` for their form."""
        roles = dict(self)
        for pattern, choice in parse(overrides).items():
            names = [name for name in roles if fnmatch.fnmatchcase(name, pattern)]
            if not names:
                examples = [name for name, role in roles.items() if len(role.shape) > 1] or [*roles]
                raise ValueError(
                    f"{pattern!r} in matrix_axes matches no trained parameter. Use a path such as "
                    f"{examples[0]!r}, in which * matches any text."
                )
            for name in names:
                shape = roles[name].shape
                roles[name] = Role(shape, "override", _as_axes(choice, name, shape))
        return MatrixAxes(roles, self.layouts)


def parse(overrides: str | Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Returns overrides as a mapping. A flag has them as PATH:adam or PATH:INPUTS:OUTPUTS."""
    if overrides is None or isinstance(overrides, Mapping):
        return overrides or {}
    parsed: dict[str, Any] = {}
    for entry in str(overrides).split(","):
        pattern, _, choice = entry.strip().partition(":")
        if match := _AXES_IN_TEXT.fullmatch(choice):
            parsed[pattern] = [tuple(map(int, group.split("+"))) for group in match.groups()]
        elif choice == ADAM:
            parsed[pattern] = ADAM
        else:
            raise ValueError(
                f"Cannot read {entry!r} in matrix_axes. Write PATH:adam or PATH:INPUTS:OUTPUTS, for "
                "example stem/*:adam,query/kernel:0:1+2."
            )
    return parsed


def flattened(params: PyTree) -> MatrixAxes:
    """The roles without a model: the last axis holds the outputs, and "head" is the output layer."""
    roles = {}
    for path, leaf in jax.tree.leaves_with_path(params):
        name, last = trees.name_of(path), leaf.ndim - 1
        if leaf.ndim < 2:
            roles[name] = Role(leaf.shape, "other", None)
        else:
            kind = "output layer" if "head" in name.split("/") else "hidden layer"
            roles[name] = Role(leaf.shape, kind, Axes(tuple(range(last)), (last,)))
    return MatrixAxes(roles)


def _as_axes(choice: Any, name: str, shape: tuple[int, ...]) -> Axes | None:
    if choice is None or choice == ADAM:
        return None
    problem = ValueError(
        f"matrix_axes assigns {choice!r} to {name}, whose shape is {list(shape)}. Pass {ADAM!r}, or "
        "a pair of distinct input and output axes of that parameter."
    )
    existing = range(len(shape))
    try:
        groups = [[group] if isinstance(group, int) else group for group in choice]
        inputs, outputs = (tuple(existing[axis] for axis in group) for group in groups)
    except (IndexError, TypeError, ValueError):
        raise problem from None
    if not inputs or not outputs or len({*inputs, *outputs}) < len(inputs + outputs):
        raise problem
    return Axes(inputs, outputs)
