"""Spares the garbage collector's work while a site traces its step."""

import contextlib
import gc
from collections.abc import Iterator

# The number of new objects between two collections. Python's default is 700 or 2,000.
_THRESHOLD = 100_000


@contextlib.contextmanager
def collecting_rarely() -> Iterator[None]:
    """Collects less often inside the context. Traces have many objects, few of which become garbage.

    Only the thread that raises the threshold restores it, so several threads may enter.
    """
    before = gc.get_threshold()
    if not 0 < before[0] < _THRESHOLD:
        yield
        return
    gc.set_threshold(_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*before)
