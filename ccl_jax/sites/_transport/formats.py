"""The formats of message contents.

Both ends of a link construct the same format, so a message carries no shapes or dtypes. The receiver
takes them from its own format, and therefore never allocates more memory than it expects.
"""

import dataclasses
import functools
import math
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from ccl_jax.sites._transport import failures, frames, packing, payloads
from ccl_jax.sites._transport.frames import Refused

Buffer = bytes | memoryview


class Format(Protocol):
    """Encodes a message's content, and decodes and validates it."""

    @property
    def layout(self) -> str:
        """A description that differs between incompatible formats."""

    def accepts_length(self, length: int) -> bool:
        """Whether a message may have this many bytes."""

    def encode(self, value: Any) -> payloads.Payload:
        """Returns the bytes of a value, which must not be changed afterwards."""

    def decode(self, payload: Buffer) -> Any:
        """Returns the value of a payload of an accepted length. Raises `Refused` if it is invalid."""


class Spec(NamedTuple):
    """The shape and dtype of an array."""

    shape: tuple[int, ...]
    dtype: np.dtype

    @classmethod
    def of(cls, array: Any) -> "Spec":
        """Returns the shape and dtype of an array, or of an abstract array."""
        return cls(tuple(array.shape), np.dtype(array.dtype))

    @property
    def nbytes(self) -> int:
        """The size of the array in bytes."""
        return math.prod(self.shape) * self.dtype.itemsize


@dataclasses.dataclass(frozen=True)
class Arrays:
    """A list of arrays.

    Attributes:
      specs: Their shapes and dtypes.
      is_compressed: Whether the arrays are outputs of a compressor, which `packing` stores compactly.
      is_optional: Whether the value may be None, which is sent as an empty message.
      allows_non_finite: Whether to accept infinities and NaNs. A function is called only if needed.
      prefix: An uncompressed message may also consist of only this many leading arrays.
      pieces: The number of equal, consecutive pieces in which each compressed array is packed. By
        default, arrays are packed whole.
    """

    specs: tuple[Spec, ...]
    is_compressed: bool = False
    is_optional: bool = False
    allows_non_finite: bool | Callable[[], bool] = False
    prefix: int | None = None
    pieces: tuple[int, ...] = ()

    @functools.cached_property
    def _counts(self) -> tuple[int, ...]:
        return self.pieces or (1,) * len(self.specs)

    @functools.cached_property
    def _parts(self) -> list[Spec]:
        """The arrays or their pieces, in the order in which they are sent."""
        return [
            spec if count == 1 else Spec((math.prod(spec.shape) // count,), spec.dtype)
            for spec, count in zip(self.specs, self._counts, strict=True)
            for _ in range(count)
        ]

    @functools.cached_property
    def layout(self) -> str:
        arrays = " ".join(f"{spec.dtype.name}{list(spec.shape)}" for spec in self._parts)
        return f"packed {arrays}" if self.is_compressed else arrays

    def accepts_length(self, length: int) -> bool:
        if length == 0 and self.is_optional:
            return True
        if self.is_compressed:
            return length <= sum(packing.max_bytes(spec.nbytes) for spec in self._parts)
        return length in (_size_of(self.specs), _size_of(self.specs[: self.prefix]))

    def encode(self, value: Sequence[np.ndarray] | None) -> payloads.Payload:
        if value is None:
            return b""
        if self.is_compressed:
            return b"".join(
                packing.pack(piece)
                for array, count in zip(value, self._counts, strict=True)
                for piece in np.split(np.ravel(array), count)
            )
        parts = payloads.Parts(np.ravel(array).view(np.uint8).data for array in value)
        # A short message takes less memory as one object than as many views.
        return parts if len(parts) > frames.CHUNK_BYTES else bytes(parts)

    def decode(self, payload: Buffer) -> list[np.ndarray] | None:
        if not payload and self.is_optional:
            return None
        reader = packing.Reader(payload)
        read = reader.unpack if self.is_compressed else reader.array
        specs = self.specs if len(payload) == _size_of(self.specs) else self.specs[: self.prefix]
        arrays = []
        for (shape, dtype), count in zip(specs, self._counts, strict=False):
            pieces = [read(math.prod(shape) // count, dtype) for _ in range(count)]
            arrays.append((pieces[0] if count == 1 else np.concatenate(pieces)).reshape(shape))
        reader.check_end()
        allows = self.allows_non_finite
        if allows is True or all(np.isfinite(x).all() for x in arrays) or (allows and allows()):
            return arrays
        raise Refused(failures.NON_FINITE)


def _size_of(specs: Sequence[Spec]) -> int:
    return sum(spec.nbytes for spec in specs)


@dataclasses.dataclass(frozen=True)
class Deflated:
    """Uncompressed `Arrays`, most of whose bytes are 0."""

    arrays: Arrays

    @property
    def layout(self) -> str:
        return f"deflated {self.arrays.layout}"

    def accepts_length(self, length: int) -> bool:
        return length <= 2 * _size_of(self.arrays.specs) + 100

    def encode(self, value: Sequence[np.ndarray]) -> bytes:
        return zlib.compress(bytes(self.arrays.encode(value)))

    def decode(self, payload: Buffer) -> list[np.ndarray] | None:
        size = _size_of(self.arrays.specs)
        try:  # The limit prevents a decompression bomb.
            return self.arrays.decode(zlib.decompressobj().decompress(payload, size + 1))
        except zlib.error:
            raise Refused("damaged arrays") from None


@dataclasses.dataclass(frozen=True)
class Json:
    """A JSON value of at most `max_bytes`, for which `is_valid` returns True."""

    is_valid: Callable[[Any], bool]
    max_bytes: int = 16 << 20

    @property
    def layout(self) -> str:
        return "json"

    def accepts_length(self, length: int) -> bool:
        return length <= self.max_bytes

    def encode(self, value: Any) -> bytes:
        return frames.encode_json(value)

    def decode(self, payload: Buffer) -> Any:
        value = frames.decode_json(bytes(payload))
        if not self.is_valid(value):
            raise Refused("JSON with an unexpected structure")
        return value
