"""The bytes of messages, which are as large as a model and must not be copied needlessly."""

import bisect
import itertools
import weakref
from collections.abc import Iterable

import numpy as np

# On a CPU, XLA uses a NumPy array without copying it if its address is a multiple of this.
_ALIGNMENT_BYTES = 64

_RECYCLED_BYTES = 1 << 20
_SPARE_BUFFERS = 2

# The parts of a sum differ by a few bytes, and get buffers of the same size.
_SIZE_STEP_BYTES = 1 << 16


class Parts:
    """Concatenated buffers that stay where they are. They must not be changed afterwards."""

    def __init__(self, buffers: Iterable[memoryview]) -> None:
        self._buffers = list(buffers)
        self._starts = [0, *itertools.accumulate(map(len, self._buffers))]

    def __len__(self) -> int:
        return self._starts[-1]

    def __bytes__(self) -> bytes:
        return b"".join(self._buffers)

    def between(self, start: int, stop: int) -> list[memoryview]:
        """Returns the pieces of the buffers that hold a range of bytes."""
        first = bisect.bisect_right(self._starts, start) - 1
        end = min(bisect.bisect_left(self._starts, stop), len(self._buffers))
        return [
            self._buffers[k][max(0, start - self._starts[k]) : stop - self._starts[k]]
            for k in range(first, end)
        ]


Payload = bytes | Parts


def between(payload: Payload, start: int, stop: int) -> list[memoryview]:
    """Returns views of a range of bytes, which may extend past the end."""
    if isinstance(payload, Parts):
        return payload.between(start, stop)
    return [memoryview(payload)[start:stop]]


def allocate(length: int) -> memoryview:
    """Returns aligned, uninitialized memory for a message that arrives."""
    memory = np.empty(length + _ALIGNMENT_BYTES, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT_BYTES
    return memory[start : start + length].data


def aligned(length: int) -> int:
    """Rounds a length up, so that an array that follows it is aligned."""
    return length + -length % _ALIGNMENT_BYTES


class Recycler:
    """Allocates like `allocate`, but reuses the memory of messages that are no longer needed.

    The page faults of new memory would cost about as much as decrypting the message.
    """

    def __init__(self) -> None:
        self._buffers: list[tuple[np.ndarray, weakref.ref]] = []

    def allocate(self, length: int) -> memoryview:
        """Returns aligned, uninitialized memory."""
        if length < _RECYCLED_BYTES:
            return allocate(length)
        size = length + -length % _SIZE_STEP_BYTES
        unused = [k for k, (_, user) in enumerate(self._buffers) if user() is None]
        if fitting := [k for k in unused if len(self._buffers[k][0]) == size]:
            memory, _ = self._buffers.pop(fitting[-1])
        else:
            # The sizes have changed, so most unused buffers would never be used again.
            for k in reversed(unused[:-_SPARE_BUFFERS]):
                del self._buffers[k]
            memory = np.frombuffer(allocate(size), np.uint8)
        # Everything that is derived from the result keeps this view alive.
        view = memory[:length]
        self._buffers.append((memory, weakref.ref(view)))
        return view.data
