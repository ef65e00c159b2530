"""Where the figures of runs are drawn: at once, or by a second process while the training goes on.

Tracing and matplotlib are Python: each leaves all cores but one idle, and a thread would gain nothing.
"""

import contextlib
import multiprocessing
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

from ccl_jax import plots
from ccl_jax.devices import environment, hosts
from ccl_jax.runs.storage.signals import STOP

# `plot(path=file)` writes a figure. It can be pickled, and needs no JAX.
Plot = Callable[..., None]

# The second process, while there is one, and the pipe to it.
_background: tuple[BaseProcess, Connection] | None = None


def draw(file: Path, plot: Plot) -> None:
    """Draws a figure, now or in the background; a failure is a warning."""
    if _background is not None:
        with contextlib.suppress(BrokenPipeError):  # The process was killed.
            _background[1].send((file, plot))
            return
    with plots.attempt(file):
        plot(path=file)


@contextlib.contextmanager
def in_background() -> Iterator[None]:
    """In which `draw` returns at once, where this process can fork; ends with `finish`."""
    global _background
    if _background is None and _can_fork():
        context = multiprocessing.get_context("fork")
        theirs, ours = context.Pipe(duplex=False)
        process = context.Process(target=_serve, args=(theirs, ours))
        # Signals stay blocked there: it ends with the pipe, when runs that are done have their figures.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP)
        with theirs, contextlib.suppress(OSError):  # No more processes are allowed.
            process.start()
            _background = process, ours
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    try:
        yield
    finally:
        finish()


def finish() -> None:
    """Waits until all figures are on disk; later ones are drawn at once."""
    global _background
    if _background is None:
        return
    (process, pipe), _background = _background, None
    pipe.close()
    process.join()
    if process.exitcode:
        hosts.note("warning: the process that draws figures was killed; some may be missing")


def _can_fork() -> bool:
    """A fork needs no imports of its own. It is unsafe on macOS, and beside threads."""
    alone = threading.active_count() == 1 and multiprocessing.parent_process() is None
    alone = alone and hosts.count() == 1 and not environment.jax_has_started()
    return sys.platform == "linux" and alone


def _serve(pipe: Connection, other_end: Connection) -> None:
    other_end.close()
    with contextlib.suppress(EOFError, OSError):
        while True:
            draw(*pipe.recv())
