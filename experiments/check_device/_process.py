"""Runs a function in a new process, so that a crash or a hanging kernel ends only one check."""

import dataclasses
import faulthandler
import multiprocessing
import os
import threading
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

import jax

from ccl_jax.devices import parallel
from experiments import extensions
from experiments._support import commands

T = TypeVar("T")

_LOG_LINES = 60


class Failed(Exception):
    """A process raised an error, crashed or timed out. `log` is the end of its output."""

    def __init__(self, message: str, log: str) -> None:
        super().__init__(message)
        self.log = log


@dataclasses.dataclass(frozen=True)
class Runner:
    """Starts one process at a time, because a TPU serves only one.

    Attributes:
      folder: A temporary folder for the output and a shared compilation cache.
      timeout_seconds: The time after which a process is killed.
      extensions: The files that each process loads first.
    """

    folder: Path
    timeout_seconds: float
    extensions: Sequence[str] = ()

    def __call__(self, task: Callable[[], T], on_cpu: bool = False) -> T:
        """Returns `task()`, computed on the default devices or on the CPU, or raises `Failed`."""
        log = self.folder / "output.txt"
        log.write_text("")
        context = multiprocessing.get_context("spawn")
        receiver, sender = context.Pipe(duplex=False)
        process = context.Process(
            target=self._work, args=(task, on_cpu, log, sender), name="cpu" if on_cpu else "device"
        )
        process.start()
        sender.close()
        try:
            if receiver.poll(self.timeout_seconds):
                problem, result = receiver.recv()
            else:
                problem = (
                    f"No result after {self.timeout_seconds:g} seconds. If the machine is slow or "
                    "busy, raise --timeout_seconds."
                )
        except EOFError:
            process.join(self.timeout_seconds)
            problem = f"The process crashed with exit code {process.exitcode}."
        else:
            if problem is None:
                process.join(self.timeout_seconds)  # A normal exit releases the devices cleanly.
                return result
        finally:
            process.kill()
            process.join()
            receiver.close()
        lines = log.read_text(errors="replace").splitlines()
        raise Failed(problem, "\n".join(lines[-_LOG_LINES:]))

    def _work(self, task: Callable[[], Any], on_cpu: bool, log: Path, sender: Connection) -> None:
        with log.open("a") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        threading.Thread(target=_exit_with_parent, daemon=True).start()
        # The log then shows where the process has crashed or hangs.
        faulthandler.enable()
        faulthandler.dump_traceback_later(0.75 * self.timeout_seconds)
        try:
            if on_cpu:
                jax.config.update("jax_platforms", "cpu")
            parallel.request_cpu_devices(2)
            if jax.config.values["jax_compilation_cache_dir"] is None:
                jax.config.update("jax_compilation_cache_dir", str(self.folder / "cache"))
                jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
            for extension in self.extensions:
                extensions.load(extension)
            sender.send((None, task()))
        except Exception as error:
            traceback.print_exc()
            message = commands.lacking(error) or f"{type(error).__name__}: {error}"
            sender.send((message.partition("\n")[0], None))


def _exit_with_parent() -> None:
    """If the command is killed, a hanging check must not keep the device."""
    if parent := multiprocessing.parent_process():
        parent.join()
        os._exit(1)
