"""The messages of --compression=int4 and int2, for sums along a tree.

A gradient has a few strong directions and many weak ones, which an optimizer like SOAP magnifies. Plain
quantization would bury the weak directions in noise. Each piece of a tensor, such as one layer of a
stack (see `_layouts`), is therefore encoded in three steps:

1. A cosine transform decorrelates the taps of a convolution.
2. The strongest rank-one components are subtracted one after another, and sent with 4-bit factors.
3. The residual gets a scale for each index of each axis, and 4 or 2 bits for each entry.

A message contains everything that is needed to decode it. It never refers to an optimizer's eigenbasis
or to earlier messages, in which sites can differ. Vectors and small pieces are sent with 8 bits.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.network import _layouts, _piecewise
from ccl_jax.network._layouts import Layout, Shape
from ccl_jax.trees import nonzero

PyTree = Any

# Small tensors, such as a classifier, add few bytes and are the most sensitive to noise.
_SMALL_SIZE = 1024
# The cost of the cosine transform per entry grows with the length of a convolution's window.
_MAX_TAPS = 32

# With these limits on the factors, int4 needs a seventh of float32's bytes even for ResNet-8.
_MAX_RANK, _ENTRIES_PER_FACTOR_ENTRY = 4, 6
_POWER_ITERATIONS = 3

# The positive levels with the least squared error for a standard normal variable (Max, 1960).
_NORMAL_LEVELS = {
    2: (0.4528, 1.5104),
    4: (0.1284, 0.3881, 0.6568, 0.9424, 1.2562, 1.6181, 2.0690, 2.7326),
}
# Factors and scales are relative to their largest entry. Both can be 0, so that a row without a
# gradient, such as that of an unused token, gets no noise.
_FACTOR_BITS = 4
_FACTOR_LEVELS = np.array([math.copysign(abs(k / 7) ** 1.3, k) for k in range(-7, 8)])
_SCALES_PER_OCTAVE = 8
_SCALE_LEVELS = np.append(2 ** (-np.arange(255) / _SCALES_PER_OCTAVE), 0)

# The default precision of TPUs and GPUs would decode other values than a CPU does.
_matmul = functools.partial(jnp.matmul, precision=jax.lax.Precision.HIGHEST)


@dataclasses.dataclass(frozen=True)
class Codec:
    """A compressor with 4 or 2 `bits` per entry. `compression.Compressor` documents its interface."""

    bits: int

    @property
    def name(self) -> str:
        return f"int{self.bits}"

    def __call__(self, tree: PyTree, lead: int) -> PyTree:
        return _piecewise.fit(self, tree, lead, {})(tree, lead)

    def message_bytes(self, tree: PyTree, lead: int) -> int:
        return _piecewise.fit(self, tree, lead, {}).message_bytes(tree, lead)

    def default_layout(self, shape: Shape) -> Layout:
        return _layouts.guess(shape)

    def compress_pieces(self, x: jax.Array, layout: Layout, lead: int) -> jax.Array:
        if lead:
            return jax.vmap(lambda message: self.compress_pieces(message, layout, lead - 1))(x)
        return decode(*encode(x, self.bits, layout), x.shape, self.bits, layout)

    def piece_bytes(self, layout: Layout, dtype: Any) -> int:
        gains, codes = encoded_shapes(layout, dtype, self.bits)
        return gains.shape[1] * gains.dtype.itemsize + codes.shape[1]


def encoded_shapes(layout: Layout, dtype: Any, bits: int) -> list[jax.ShapeDtypeStruct]:
    """Returns the shapes and dtypes of the results of `encode`."""
    shape, taps = layout.piece_shape, len(layout.taps)
    if _has_8_bits(shape, taps):
        gains, codes = 1, math.prod(shape)
    else:
        gains, codes = 1 + _rank(shape), sum(_section_bytes(shape, taps, bits))
    return [
        jax.ShapeDtypeStruct((layout.pieces, gains), dtype),
        jax.ShapeDtypeStruct((layout.pieces, codes), np.uint8),
    ]


@functools.partial(jax.jit, static_argnames=("bits", "layout"))
def encode(x: jax.Array, bits: int, layout: Layout | None = None) -> tuple[jax.Array, jax.Array]:
    """Returns a few floating-point gains and the packed codes of each piece, as `[pieces, ...]`.

    The gains of a piece are NaN unless it is finite.
    """
    layout = layout or _layouts.guess(x.shape)
    encode_piece = functools.partial(_encode_piece, taps=len(layout.taps), bits=bits)
    return _for_each_piece(encode_piece, layout.split(x))


@functools.partial(jax.jit, static_argnames=("shape", "bits", "layout"))
def decode(
    gains: jax.Array, codes: jax.Array, shape: Shape, bits: int, layout: Layout | None = None
) -> jax.Array:
    """Returns the tensor that a result of `encode` describes."""
    layout = layout or _layouts.guess(shape)
    decode_piece = functools.partial(
        _decode_piece, shape=layout.piece_shape, taps=len(layout.taps), bits=bits
    )
    return layout.join(_for_each_piece(decode_piece, gains, codes), shape)


def _for_each_piece(fn: Callable[..., PyTree], *stacks: jax.Array) -> PyTree:
    """Like `jax.vmap`, which would only slow down the tracing of a single piece."""
    if len(stacks[0]) > 1:
        return jax.vmap(fn)(*stacks)
    return jax.tree.map(lambda x: x[None], fn(*(stack[0] for stack in stacks)))


def _encode_piece(x: jax.Array, taps: int, bits: int) -> tuple[jax.Array, jax.Array]:
    """Encodes a piece whose first `taps` axes are the taps of a convolution."""
    largest = jnp.where(jnp.isfinite(x).all(), jnp.abs(x).max(initial=0), jnp.nan)
    x = x / nonzero(largest)
    if _has_8_bits(x.shape, taps):
        return largest[None] / 127, (jnp.round(127 * x.ravel()) + 127).astype(jnp.uint8)
    matrix = _cosine_transform(x, taps).reshape(_sides(x.shape))
    matrix, (gains, factors) = jax.lax.scan(_subtract_component, matrix, length=_rank(x.shape))
    residual = matrix.reshape(_with_merged_taps(x.shape, taps))
    gain, scales, entries = _quantize_residual(residual, bits)
    codes = jnp.concatenate([_pack(factors, _FACTOR_BITS), *scales, _pack(entries, bits)])
    return largest * jnp.append(gains, gain), codes


def _decode_piece(
    gains: jax.Array, codes: jax.Array, shape: Shape, taps: int, bits: int
) -> jax.Array:
    if _has_8_bits(shape, taps):
        return gains[0] * (codes.astype(gains.dtype) - 127).reshape(shape)
    ends = np.cumsum(_section_bytes(shape, taps, bits))
    factors, *scales, entries = jnp.split(codes, ends[:-1])
    rows, columns = _sides(shape)
    factors = _unpack(factors, (_rank(shape), rows + columns), _FACTOR_BITS)
    left, right = jnp.split(_look_up(_FACTOR_LEVELS, factors, gains.dtype), [rows], axis=1)
    low_rank = _matmul(left.T, gains[:-1, None] * right).reshape(shape)
    entries = _unpack(entries, _with_merged_taps(shape, taps), bits)
    residual = _residual(scales, entries, bits, gains.dtype)
    return _cosine_transform(low_rank + gains[-1] * residual.reshape(shape), taps, inverse=True)


def _subtract_component(
    matrix: jax.Array, _: None
) -> tuple[jax.Array, tuple[jax.Array, jax.Array]]:
    """Returns the matrix without its strongest component, and that component's gain and codes."""

    def normalized(x: jax.Array) -> jax.Array:
        return x / nonzero(jnp.abs(x).max())

    right = normalized(matrix[jnp.square(matrix).sum(axis=1).argmax()])
    right = jax.lax.fori_loop(
        0, _POWER_ITERATIONS, lambda _, x: normalized((matrix @ x) @ matrix), right
    )
    right_codes = _nearest(_FACTOR_LEVELS, right)
    right = _look_up(_FACTOR_LEVELS, right_codes, matrix.dtype)
    best_left = matrix @ right / nonzero(right @ right)
    left_codes = _nearest(_FACTOR_LEVELS, normalized(best_left))
    left = _look_up(_FACTOR_LEVELS, left_codes, matrix.dtype)
    gain = _best_gain(left, best_left)
    return matrix - jnp.outer(left, gain * right), (gain, jnp.append(left_codes, right_codes))


def _quantize_residual(x: jax.Array, bits: int) -> tuple[jax.Array, list[jax.Array], jax.Array]:
    """Returns the gain, the codes of each axis's scales, and the codes of the entries."""
    scales, normalized, is_used = [], x, jnp.ones(x.shape, bool)
    for axis in range(x.ndim):
        others = tuple(set(range(x.ndim)) - {axis})
        norms = jnp.sqrt(jnp.square(normalized).sum(axis=others, keepdims=True))
        steps = -_SCALES_PER_OCTAVE * jnp.log2(norms / nonzero(norms.max()))
        codes = jnp.round(steps).clip(0, 255).astype(jnp.uint8)
        scale = _look_up(_SCALE_LEVELS, codes, x.dtype)
        normalized /= nonzero(scale)
        is_used &= scale > 0
        scales.append(codes.ravel())
    rms = jnp.sqrt(jnp.square(normalized).sum() / nonzero(is_used.sum(dtype=x.dtype)))
    # The branch makes XLA store the codes. On a CPU, it would otherwise compute them again for each of
    # their uses, without vector instructions, which doubles the time of `encode`.
    entries = jax.lax.cond(
        rms > 0,
        lambda: _nearest(_normal_levels(bits), normalized / rms),
        lambda: jnp.zeros(x.shape, jnp.uint8),
    )
    return _best_gain(_residual(scales, entries, bits, x.dtype), x), scales, entries


def _residual(scales: list[jax.Array], entries: jax.Array, bits: int, dtype: Any) -> jax.Array:
    """Decodes the residual, except for its gain."""
    by_axis = jnp.ix_(*(_look_up(_SCALE_LEVELS, codes, dtype) for codes in scales))
    return functools.reduce(jnp.multiply, by_axis, _look_up(_normal_levels(bits), entries, dtype))


def _best_gain(decoded: jax.Array, x: jax.Array) -> jax.Array:
    """The least-squares gain keeps the error below the input, which error feedback requires."""
    return (decoded * x).sum() / nonzero(jnp.square(decoded).sum())


def _is_transformed(shape: Shape, taps: int, axis: int) -> bool:
    return axis < taps and 1 < shape[axis] <= _MAX_TAPS


def _cosine_transform(x: jax.Array, taps: int, inverse: bool = False) -> jax.Array:
    """Applies the orthonormal DCT along the first `taps` axes."""
    for axis, n in enumerate(x.shape):
        if _is_transformed(x.shape, taps, axis):
            basis = np.cos(np.pi / n * np.outer(np.arange(n) + 0.5, np.arange(n)))
            basis /= np.linalg.norm(basis, axis=0)
            matrix = jnp.asarray(basis.T if inverse else basis, x.dtype)
            x = _matmul(x.swapaxes(axis, -1), matrix).swapaxes(axis, -1)
    return x


def _with_merged_taps(shape: Shape, taps: int) -> Shape:
    """Merges adjacent axes of a convolution's taps, so that each frequency gets its own scale."""
    merged: list[int] = []
    is_transformed = functools.partial(_is_transformed, shape, taps)
    for are_taps, axes in itertools.groupby(range(len(shape)), is_transformed):
        lengths = [shape[axis] for axis in axes]
        merged += [math.prod(lengths)] if are_taps else lengths
    return tuple(merged)


def _has_8_bits(shape: Shape, taps: int) -> bool:
    """Whether a piece is small, or so thin that its scales would outweigh the saving."""
    return math.prod(shape) <= max(_SMALL_SIZE, 2 * sum(_with_merged_taps(shape, taps)))


def _sides(shape: Shape) -> tuple[int, int]:
    """Returns the shape of the most nearly square matrix that consecutive axes form."""
    splits = [(math.prod(shape[:k]), math.prod(shape[k:])) for k in range(1, len(shape))]
    return min(splits, key=sum)


def _rank(shape: Shape) -> int:
    rows, columns = _sides(shape)
    return min(_MAX_RANK, rows * columns // (_ENTRIES_PER_FACTOR_ENTRY * (rows + columns)))


def _section_bytes(shape: Shape, taps: int, bits: int) -> list[int]:
    """Returns the sizes of the factors, of each axis's scales, and of the entries."""
    factor_bits = _FACTOR_BITS * _rank(shape) * sum(_sides(shape))
    return [
        math.ceil(factor_bits / 8),
        *_with_merged_taps(shape, taps),
        math.ceil(bits * math.prod(shape) / 8),
    ]


def _normal_levels(bits: int) -> np.ndarray:
    positive = np.array(_NORMAL_LEVELS[bits])
    return np.concatenate([-positive[::-1], positive])


def _nearest(levels: np.ndarray, x: jax.Array) -> jax.Array:
    thresholds = (levels[1:] + levels[:-1]) / 2
    return functools.reduce(jnp.add, ((x > t).astype(jnp.uint8) for t in thresholds.tolist()))


def _look_up(levels: np.ndarray, codes: jax.Array, dtype: Any) -> jax.Array:
    return jnp.asarray(levels, dtype).take(codes.astype(jnp.int32), mode="clip")


def _pack(codes: jax.Array, bits: int) -> jax.Array:
    """Cuts the codes into 8 / bits equal parts, and stores one code of each part in every byte."""
    parts = jnp.split(jnp.pad(codes.ravel(), (0, -codes.size % (8 // bits))), 8 // bits)
    return functools.reduce(jnp.bitwise_or, (part << k * bits for k, part in enumerate(parts)))


def _unpack(packed: jax.Array, shape: Shape, bits: int) -> jax.Array:
    parts = [(packed >> shift) & (2**bits - 1) for shift in range(0, 8, bits)]
    return jnp.concatenate(parts)[: math.prod(shape)].reshape(shape)
