"""Makes glibc return large buffers to the system as soon as they are freed.

By default it keeps freed buffers of up to 32 MB in the heap of the thread that allocated them. XLA
allocates a step's results in any of its threads, so each heap would come to hold a model's worth.
"""

import contextlib
import ctypes
from collections.abc import Iterator

# From <malloc.h>.
_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3

# This is more than a frame, whose memory is worth reusing.
_LARGE_BYTES = 2 << 20

# The values that glibc reaches by itself. It no longer adapts them once they have been set.
_USUAL_LARGE_BYTES, _USUAL_KEPT_BYTES = 32 << 20, 64 << 20

# For a smaller model, the page faults of new buffers matter more than the memory.
_LARGE_MODEL_BYTES = 16 << 20


@contextlib.contextmanager
def returning_large_buffers(model_bytes: int) -> Iterator[None]:
    """Applies the setting while a large model is trained. With another C library, it does nothing."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None or model_bytes < _LARGE_MODEL_BYTES:
        yield
        return
    mallopt(_TRIM_THRESHOLD, _USUAL_KEPT_BYTES)
    mallopt(_MMAP_THRESHOLD, _LARGE_BYTES)
    try:
        yield
    finally:
        mallopt(_MMAP_THRESHOLD, _USUAL_LARGE_BYTES)
