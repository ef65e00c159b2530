"""The messages that carry the parts of a sum, with or without compression."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax.devices.compilation import quick_jit
from ccl_jax.network import Layout, Piecewise, low_bit
from ccl_jax.network.compression import Compressor
from ccl_jax.network.low_bit import Codec
from ccl_jax.sites._transport.formats import Arrays, Spec

Convert = Callable[[list[np.ndarray]], list[np.ndarray]]


class Coding(NamedTuple):
    """The form in which the partial sums and the total of one part are sent.

    Attributes:
      format: The format of a message.
      encode: Converts sums to the arrays of a message.
      decode: Converts the arrays of a message to sums.
    """

    format: Arrays
    encode: Convert = list
    decode: Convert = list


@dataclasses.dataclass(frozen=True)
class TileCompression:
    """The compression of the leading arrays of a sum, each of which is a sequence of tiles.

    Attributes:
      compressor: Compresses one tile of each array.
      tiles: The shape and dtype of a tile of each array.
    """

    compressor: Piecewise
    tiles: tuple[Spec, ...]

    def compile(self) -> None:
        """Compiles the compressor for all tiles, which would otherwise delay the first sum."""
        kinds = zip(self.tiles, self.compressor.layouts, strict=True)
        arrays = list({kind: k for k, kind in enumerate(kinds)}.values())
        coding = self.coding(arrays, ())
        coding.decode(coding.encode([np.zeros(*self.tiles[k]) for k in arrays]))

    def coding(self, arrays: Sequence[int], exact: tuple[Spec, ...]) -> Coding:
        """Returns the coding of a part with one tile of each of these arrays, and then exact values."""
        compressor = self.compressor.compressor
        tiles = tuple(self.tiles[k] for k in arrays)
        layouts = tuple(self.compressor.layouts[k] for k in arrays)
        if isinstance(compressor, Codec):
            return _as_bytes(compressor, layouts, tiles, exact)
        assert isinstance(compressor, Compressor)
        return _as_values(compressor, layouts, tiles, exact)


def _as_values(
    compressor: Compressor,
    layouts: tuple[Layout, ...],
    tiles: tuple[Spec, ...],
    exact: tuple[Spec, ...],
) -> Coding:
    """Sends the compressor's results, whose structure `packing` recognises."""

    def encode(sums: list[np.ndarray]) -> list[np.ndarray]:
        compressed = [_compress(compressor, *pair) for pair in zip(layouts, sums, strict=False)]
        # Adding 0 turns -0 into 0, as packing does, so that the root holds the receivers' bits.
        return [np.asarray(x) + 0 for x in compressed] + sums[len(tiles) :]

    pieces = tuple(layout.pieces for layout in layouts) + (1,) * len(exact)
    return Coding(Arrays(tiles + exact, is_compressed=True, pieces=pieces), encode)


def _as_bytes(
    codec: Codec, layouts: tuple[Layout, ...], tiles: tuple[Spec, ...], exact: tuple[Spec, ...]
) -> Coding:
    """Sends two arrays for each tile: its gains and its packed codes."""
    lossy, (encode_tile, decode_tile) = len(tiles), _compiled_codec()

    def encode(sums: list[np.ndarray]) -> list[np.ndarray]:
        encoded = [encode_tile(sums[k], codec.bits, layouts[k]) for k in range(lossy)]
        return [np.asarray(x) for pair in encoded for x in pair] + sums[lossy:]

    def decode(message: list[np.ndarray]) -> list[np.ndarray]:
        decoded = [
            decode_tile(*message[2 * k : 2 * k + 2], tiles[k].shape, codec.bits, layouts[k])
            for k in range(lossy)
        ]
        return [np.asarray(x) for x in decoded] + message[2 * lossy :]

    specs = [
        Spec.of(x)
        for tile, layout in zip(tiles, layouts, strict=True)
        for x in low_bit.encoded_shapes(layout, tile.dtype, codec.bits)
    ]
    return Coding(Arrays((*specs, *exact)), encode, decode)


@functools.cache
def _compiled_codec() -> tuple[Callable[..., Any], Callable[..., Any]]:
    """On a CPU, this halves the compilation for each shape, and does not slow the codec down."""
    encode = quick_jit(low_bit.encode, level=1, static_argnums=(1, 2))
    return encode, quick_jit(low_bit.decode, level=1, static_argnums=(2, 3, 4))


@functools.partial(jax.jit, static_argnums=(0, 1))
def _compress(compressor: Compressor, layout: Layout, tile: Any) -> jax.Array:
    return compressor.compress_pieces(tile, layout, lead=0)
