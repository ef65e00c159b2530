"""Makes glibc keep the buffers that the steps on a CPU allocate again and again.

By default, glibc returns a large buffer to the system when it is freed. Each of its pages then costs a
fault in the next step, which can double the step's time. With another C library, nothing changes.
"""

import contextlib
import ctypes
import os
from collections.abc import Iterator

import numpy as np

# From <malloc.h>.
_TRIM_THRESHOLD, _TOP_PAD, _MMAP_THRESHOLD, _MMAP_MAX, _ARENA_MAX = -1, -2, -3, -4, -8

# The values that glibc reaches by itself. It no longer adapts them once any has been set.
_USUAL = {
    _TRIM_THRESHOLD: 64 << 20,
    _TOP_PAD: 128 << 10,
    _MMAP_THRESHOLD: 32 << 20,
    _MMAP_MAX: 65536,
}

# This is more than a frame between sites, whose memory is worth reusing.
_RETURNED_BYTES = 2 << 20

# The size of a thread's own heap. Only the main heap can keep a larger buffer.
_THREAD_HEAP_BYTES = 64 << 20

# With more cores, threads that share a heap would often wait for each other.
_FEW_CORES = 4

# From this size on, the parameters or activations of a step are worth keeping.
LARGE = 1 << 24


def keep_freed() -> None:
    """Keeps freed memory in the process from now on."""
    _set(_MMAP_MAX, 0)
    _set(_TRIM_THRESHOLD, 2**31 - 1)
    _set(_TOP_PAD, _THREAD_HEAP_BYTES)  # Otherwise, threads release their empty heaps.


def keep_some_freed() -> None:
    """Frees one unused buffer. From then on, glibc keeps twice its size instead of returning it."""
    np.empty(_USUAL[_MMAP_THRESHOLD] - (1 << 20), np.uint8)


@contextlib.contextmanager
def returning_large_buffers(model_bytes: int) -> Iterator[None]:
    """Does the opposite for a real site with a large model, where memory matters more than page faults.

    XLA allocates a step's results in any of its threads, so each heap would come to hold a model.
    """
    if model_bytes < LARGE:
        yield
        return
    for parameter, value in (_USUAL | {_MMAP_THRESHOLD: _RETURNED_BYTES}).items():
        _set(parameter, value)
    try:
        yield
    finally:
        _set(_MMAP_THRESHOLD, _USUAL[_MMAP_THRESHOLD])


def share_main_heap() -> None:
    """Makes new threads allocate from the main heap. It must precede the start of JAX's threads."""
    _set(_ARENA_MAX, 1)


def share_main_heap_on_few_cores() -> None:
    """Calls `share_main_heap` where it costs little even if the steps turn out to be small."""
    if usable_cores() <= _FEW_CORES:
        share_main_heap()


def usable_cores() -> int:
    """Returns the number of cores on which this process may run."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _set(parameter: int, value: int) -> None:
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(parameter, value)
