"""Applies a compressor to each piece of each array in a message."""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import jax

from ccl_jax import trees
from ccl_jax.network._layouts import Layout, Shape

PyTree = Any


@runtime_checkable
class PieceCompressor(Protocol):
    """The part of a compressor's interface that `Piecewise` uses."""

    def default_layout(self, shape: Shape) -> Layout:
        """Returns the layout of an array that is not known to be a parameter."""

    def compress_pieces(self, x: jax.Array, layout: Layout, lead: int) -> jax.Array:
        """Returns what the receivers decode of an array whose first `lead` axes index messages."""

    def piece_bytes(self, layout: Layout, dtype: Any) -> int:
        """Returns the size of one compressed piece."""


@dataclasses.dataclass(frozen=True)
class Piecewise:
    """A compressor for the messages of one structure, with the interface of `Compressor`.

    Attributes:
      compressor: Compresses the pieces.
      layouts: The layout of each leaf.
    """

    compressor: PieceCompressor
    layouts: tuple[Layout, ...]

    def __call__(self, tree: PyTree, lead: int, keys: jax.Array | None = None) -> PyTree:
        """Compresses a tree. Only a `CustomCompressor` accepts `keys`, one for each agent."""
        leaves, structure = jax.tree.flatten(tree)
        compressed = []
        for number, (x, layout) in enumerate(zip(leaves, self.layouts, strict=True)):
            compress: Any = self.compressor.compress_pieces
            if keys is not None:
                leaf_keys = jax.vmap(jax.random.fold_in, in_axes=(0, None))(keys, number)
                compress = functools.partial(compress, keys=leaf_keys)
            compressed.append(compress(x, layout, lead))
        return jax.tree.unflatten(structure, compressed)

    def message_bytes(self, tree: PyTree, lead: int) -> int:
        return sum(self.leaf_bytes(jax.tree.leaves(tree)))

    def leaf_bytes(self, leaves: Sequence[Any]) -> list[int]:
        """Returns the compressed size of each leaf of one message."""
        return [
            layout.pieces * self.compressor.piece_bytes(layout, x.dtype)
            for x, layout in zip(leaves, self.layouts, strict=True)
        ]

    @property
    def pieces(self) -> tuple[int, ...]:
        """The number of pieces of each leaf."""
        return tuple(layout.pieces for layout in self.layouts)

    def split(self, tree: PyTree, lead: int) -> list[jax.Array]:
        """Returns the leaves in a form in which the values of each piece are consecutive."""
        pairs = zip(jax.tree.leaves(tree), self.layouts, strict=True)
        return [x if layout.pieces == 1 else layout.split(x, lead) for x, layout in pairs]

    def join(self, leaves: list[Any], like: PyTree, lead: int) -> PyTree:
        """The inverse of `split`. The leading axes may have other lengths than those of `like`."""
        originals, structure = jax.tree.flatten(like)
        joined = (
            x if layout.pieces == 1 else layout.join(x, x.shape[:lead] + old.shape[lead:], lead)
            for x, old, layout in zip(leaves, originals, self.layouts, strict=True)
        )
        return jax.tree.unflatten(structure, joined)


def fit(
    compressor: PieceCompressor,
    tree: PyTree,
    lead: int,
    parameters: Mapping[tuple[str, Shape], Layout],
) -> Piecewise:
    """Returns the compressor for messages like `tree`, whose first `lead` axes index the messages.

    A leaf gets the layout of a parameter if it has that parameter's shape and its path ends with the
    parameter's name. This covers models, gradients and momenta, also inside other containers.
    """
    layouts = []
    for path, x in jax.tree.leaves_with_path(tree):
        shape = x.shape[lead:]
        keys = ((trees.name_of(path[start:]), shape) for start in range(len(path) + 1))
        known = next((parameters[key] for key in keys if key in parameters), None)
        layout = known or compressor.default_layout(shape)
        layouts.append(
            layout.with_cheap_cuts(functools.partial(compressor.piece_bytes, dtype=x.dtype))
        )
    return Piecewise(compressor, tuple(layouts))
