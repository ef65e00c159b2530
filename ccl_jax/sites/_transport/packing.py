"""Compact, lossless encodings of the tensors that compressors produce.

A compressor returns a dense tensor with the values that the receiver reconstructs. `pack` recognises
the structure of sign, top-k and int8 compression in these values, so it also serves methods that
compress their messages themselves. Any other tensor is stored unchanged.
"""

import enum
import struct
import zlib

import numpy as np

from ccl_jax.sites._transport.frames import Refused

_COUNT = struct.Struct("<I")


class _Encoding(enum.IntEnum):
    DENSE = 0  # All values.
    SPARSE = 1  # The number of nonzero values, their positions, and the values.
    SIGNS = 2  # One magnitude, and one bit for the sign of each value.
    SIGNS_AND_ZEROS = 3  # A deflated bit mask of the nonzero values, followed by their SIGNS.
    INT8 = 4  # A scale, and one signed byte for each value.


def max_bytes(dense_bytes: int) -> int:
    """Returns the largest size of a packed tensor."""
    return 1 + dense_bytes


def pack(values: np.ndarray) -> bytes:
    """Returns the shortest encoding of a flat array."""
    candidates = {_Encoding.DENSE: values.tobytes()}
    if values.dtype in (np.float32, np.float64) and np.isfinite(values).all():
        candidates |= _compact_encodings(values)
    encoding = min(candidates, key=lambda name: len(candidates[name]))
    return bytes([encoding]) + candidates[encoding]


def _compact_encodings(values: np.ndarray) -> dict[_Encoding, bytes]:
    is_nonzero = values != 0
    positions = np.flatnonzero(is_nonzero).astype(np.uint32)
    nonzero = values[positions]
    encodings = {
        _Encoding.SPARSE: _COUNT.pack(len(positions)) + positions.tobytes() + nonzero.tobytes()
    }
    if not len(nonzero):
        return encodings
    largest = np.abs(nonzero).max()
    if (np.abs(nonzero) == largest).all():
        signs = largest.tobytes() + np.packbits(nonzero < 0).tobytes()
        if len(nonzero) == len(values):
            encodings[_Encoding.SIGNS] = signs
        else:
            mask = zlib.compress(np.packbits(is_nonzero).tobytes())
            encodings[_Encoding.SIGNS_AND_ZEROS] = _COUNT.pack(len(mask)) + mask + signs
    # A sparse float32 value takes 8 bytes, so int8 can only be shorter above this density.
    elif 8 * len(nonzero) > len(values) and (int8 := _as_int8(values, largest)):
        encodings[_Encoding.INT8] = int8
    return encodings


def _as_int8(values: np.ndarray, largest: np.floating) -> bytes | None:
    # The largest value is 127 * scale after rounding, so the division may miss the scale by one ulp.
    estimate = largest / values.dtype.type(127)
    for scale in (estimate, np.nextafter(estimate, largest), np.nextafter(estimate, -largest)):
        with np.errstate(all="ignore"):
            steps = np.round(values / scale).astype(np.int8)
            if (steps.astype(values.dtype) * scale == values).all():
                return scale.tobytes() + steps.tobytes()
    return None


class Reader:
    """Reads arrays from a payload, and raises `Refused` instead of reading past its end."""

    def __init__(self, payload: bytes | memoryview) -> None:
        self._rest = memoryview(payload)

    def array(self, size: int, dtype: np.dtype | type) -> np.ndarray:
        """Reads `size` unpacked values without copying them."""
        length = size * np.dtype(dtype).itemsize
        if length > len(self._rest):
            raise Refused("a truncated array")
        data, self._rest = self._rest[:length], self._rest[length:]
        return np.frombuffer(data, dtype)

    def unpack(self, size: int, dtype: np.dtype) -> np.ndarray:
        """Reads `size` values that `pack` has encoded."""
        encoding = int(self.array(1, np.uint8)[0])
        if encoding == _Encoding.DENSE:
            return self.array(size, dtype)
        if dtype not in (np.float32, np.float64) or encoding > max(_Encoding):
            raise Refused(f"an array with the unknown encoding {encoding}")
        if encoding == _Encoding.SIGNS:
            return self._signs(size, dtype)
        if encoding == _Encoding.INT8:
            scale = self.array(1, dtype)
            with np.errstate(all="ignore"):  # The caller refuses non-finite results.
                return self.array(size, np.int8).astype(dtype) * scale
        values = np.zeros(size, dtype)
        if encoding == _Encoding.SPARSE:
            positions = self.array(self._count(), np.uint32)
            if (positions >= size).any():
                raise Refused("a sparse array with a position out of range")
            values[positions] = self.array(len(positions), dtype)
        else:
            is_nonzero = self._mask(size)
            values[is_nonzero] = self._signs(int(is_nonzero.sum()), dtype)
        return values

    def check_end(self) -> None:
        """Raises `Refused` if bytes are left."""
        if len(self._rest):
            raise Refused("more bytes than its arrays have")

    def _count(self) -> int:
        return int(self.array(1, np.uint32)[0])

    def _signs(self, size: int, dtype: np.dtype) -> np.ndarray:
        magnitude = self.array(1, dtype)
        is_negative = np.unpackbits(self.array(-(-size // 8), np.uint8), count=size)
        return np.where(is_negative, -magnitude, magnitude)

    def _mask(self, size: int) -> np.ndarray:
        deflated, length = self.array(self._count(), np.uint8), -(-size // 8)
        try:
            # The limit prevents a decompression bomb. A limit of 0 would mean none.
            bits = zlib.decompressobj().decompress(deflated.tobytes(), length + 1)
        except zlib.error:
            bits = None
        if bits is None or len(bits) != length:
            raise Refused("a damaged bit mask")
        return np.unpackbits(np.frombuffer(bits, np.uint8), count=size).astype(bool)
