"""A compact, lossless encoding of the counts of class metrics, most of which are 0 or small integers."""

import base64
import dataclasses
import math
import zlib
from collections.abc import Mapping

import numpy as np

from ccl_jax.sites._transport import packing
from ccl_jax.sites._transport.formats import Buffer
from ccl_jax.sites._transport.frames import Refused
from ccl_jax.training.class_metrics import Counts

_DTYPES = tuple(map(np.dtype, ("<u1", "<u2", "<u4", "<f4", "<f8")))


@dataclasses.dataclass(frozen=True)
class CountsFormat:
    """The format of `Counts` with these shapes, or of None.

    A message is deflated. It holds the number of the narrowest dtype that represents all counts, one
    bit per count that tells whether it is nonzero, and the nonzero counts.
    """

    shapes: Mapping[str, tuple[int, ...]]

    @property
    def layout(self) -> str:
        return " ".join(["counts", *(f"{name}{list(x)}" for name, x in self.shapes.items())])

    @property
    def _size(self) -> int:
        return sum(map(math.prod, self.shapes.values()))

    @property
    def _max_bytes(self) -> int:
        """A count takes at most 8 bytes and a bit; the rest covers the overhead of deflating."""
        return 9 * self._size + 100

    def accepts_length(self, length: int) -> bool:
        return length <= self._max_bytes

    def encode(self, value: Counts | None) -> bytes:
        if value is None:
            return b""
        counts = np.concatenate([value[name].ravel() for name in self.shapes])
        is_nonzero = counts != 0
        nonzero = counts[is_nonzero]
        number = next(k for k, dtype in enumerate(_DTYPES) if _represents(dtype, nonzero))
        narrow = nonzero.astype(_DTYPES[number])
        # Bytes of the same significance resemble each other, and deflate better side by side.
        planes = narrow.view(np.uint8).reshape(-1, narrow.itemsize).T
        return zlib.compress(bytes([number]) + np.packbits(is_nonzero).tobytes() + planes.tobytes())

    def decode(self, payload: Buffer) -> Counts | None:
        if not payload:
            return None
        try:  # The limit prevents a decompression bomb.
            reader = packing.Reader(zlib.decompressobj().decompress(payload, self._max_bytes))
            dtype = _DTYPES[reader.array(1, np.uint8)[0]]
        except (zlib.error, IndexError):
            raise Refused("damaged counts") from None
        mask = reader.array(-(-self._size // 8), np.uint8)
        is_nonzero = np.unpackbits(mask, count=self._size).astype(bool)
        planes = reader.array(int(is_nonzero.sum()) * dtype.itemsize, np.uint8)
        reader.check_end()
        counts = np.zeros(self._size)
        counts[is_nonzero] = np.frombuffer(planes.reshape(dtype.itemsize, -1).T.tobytes(), dtype)
        # NaN is valid: it marks the counts of a site with invalid logits or labels.
        if np.isinf(counts).any() or (counts < 0).any():
            raise Refused("negative or infinite counts")
        ends = np.cumsum([math.prod(shape) for shape in self.shapes.values()])
        parts = zip(self.shapes.items(), np.split(counts, ends[:-1]), strict=True)
        return {name: part.reshape(shape) for (name, shape), part in parts}

    def to_text(self, counts: Counts) -> str:
        """Encodes counts for a JSON message."""
        return base64.b64encode(self.encode(counts)).decode()

    def from_text(self, text: str) -> Counts | None:
        """The inverse of `to_text`. Returns None if the text is invalid."""
        try:
            return self.decode(base64.b64decode(text, validate=True))
        except (ValueError, Refused):
            return None


def _represents(dtype: np.dtype, values: np.ndarray) -> bool:
    with np.errstate(all="ignore"):
        return np.array_equal(values.astype(dtype), values, equal_nan=True)
