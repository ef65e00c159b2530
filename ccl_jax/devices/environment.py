"""JAX in this process: whether it can train here, and where it keeps compiled programs."""

import contextlib
import functools
import hashlib
import os
import platform
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
from jax.experimental.compilation_cache import compilation_cache

from ccl_jax._core import user_folders

# Settings of JAX for debugging with which steps cannot be compiled, or data not moved to devices: by
# name, such a value -> one with which they can.
_DISALLOW = {"disallow": "allow", "disallow_explicit": "allow"}
_CANNOT_TRAIN: dict[str, dict[Any, Any]] = {
    "jax_disable_jit": {True: False},
    "jax_transfer_guard": _DISALLOW,
    "jax_transfer_guard_host_to_device": _DISALLOW,
}

# JAX's settings that `keep_programs` has changed: name -> (value before, value that it set).
_changed: dict[str, tuple[Any, Any]] = {}

_FLAG = "--compile_cache"

# Ends the names of entries that begin with a sum of what follows.
_SUMMED = "-sha256"

# JAX does not cache programs that compile faster, unless the user has changed this default.
_DEFAULT_MIN_COMPILE_SECONDS = 1.0

# Threads share JAX's settings. The first in `caching_programs` sets them, and the last restores them.
_caching_lock = threading.Lock()
_caching_calls = 0
_caching_settings = contextlib.ExitStack()


def check_jax() -> None:
    """Refuses surroundings in which no run can train, before it starts.

    Raises:
      ValueError: As `check_fork`, or JAX is set to something that training cannot do with.
    """
    check_fork()
    for name, bad in _CANNOT_TRAIN.items():
        if (value := getattr(jax.config, name, None)) in bad:
            raise ValueError(
                f"Training does not support {name}={value}. Unset the environment variable "
                f'{name.upper()}, or call jax.config.update("{name}", {bad[value]!r}).'
            )


def check_fork() -> None:
    """Refuses a process in which JAX would wait forever, for threads that a fork does not copy.

    Raises:
      ValueError: This process was forked from one in which JAX had started.
    """
    if _jax_started_in not in (None, os.getpid()):
        raise ValueError(
            "This process was forked after JAX had started, so JAX would deadlock. Start it with "
            'multiprocessing.get_context("spawn").Process, or pass that context to '
            "ProcessPoolExecutor as mp_context."
        )


def jax_has_started() -> bool:
    """Whether JAX has its devices, after which it refuses another number of them."""
    before = jax.config.values["jax_num_cpu_devices"]
    try:
        jax.config.update("jax_num_cpu_devices", before + 1)
    except RuntimeError:
        return True
    jax.config.update("jax_num_cpu_devices", before)
    return False


def _before_fork() -> None:
    """Remembers, for the new process, in which one JAX has started."""
    global _jax_started_in
    if jax_has_started():
        _jax_started_in = os.getpid()


def _forked_before_import() -> bool:
    """Whether JAX has started and its threads are missing; False where the system does not tell."""
    threads = Path("/proc/self/task")
    return threads.exists() and len(list(threads.iterdir())) == 1 and jax_has_started()


# The process in which JAX had started when the last one was forked; None if it had not.
_jax_started_in = os.getppid() if _forked_before_import() else None
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork)


def processor() -> str:
    """What it can do, one line."""
    info = Path("/proc/cpuinfo")
    lines = info.read_text().splitlines() if info.exists() else []
    return next(
        (line for line in lines if line.startswith(("flags", "Features"))), platform.machine()
    )


def keep_programs(folder: str | None) -> None:
    """Lets JAX keep compiled programs for later runs, from now on and whatever earlier calls have set.

    Args:
      folder: Where; "auto" for JAX's own place if somebody has set one, else the user's cache if that
        can be written; "none" for nowhere, whatever JAX has been told; None for what JAX has been told.
        An address, as gs://BUCKET/FOLDER, is left to JAX. A folder that cannot be used is a note on
        stderr, and programs are compiled without it.
    """
    _undo()
    if folder == "auto":
        jaxs_own = jax.config.values["jax_compilation_cache_dir"]
        folder = _user_cache() if jaxs_own is None else None
        if jaxs_own and not _usable(jaxs_own):
            folder = "none"
    elif folder not in (None, "none") and not _usable(folder):
        folder = "none"
    if folder == "none":
        _set("jax_enable_compilation_cache", False)
    elif folder is not None:
        _set("jax_compilation_cache_dir", folder)
        _set("jax_persistent_cache_min_compile_time_secs", 0)
    _check_entries(folder not in (None, "none"))
    # JAX looks at its settings once, at the first program that it compiles.
    compilation_cache.reset_cache()


@contextlib.contextmanager
def caching_programs() -> Iterator[None]:
    """Caches compiled programs inside the context, which several threads may enter.

    The folder is JAX's own if one is set, and otherwise the user's cache. A disabled cache stays
    disabled. Unlike `keep_programs`, this leaves JAX's settings as they were.
    """
    global _caching_calls
    with _caching_lock:
        if not _caching_calls:
            _caching_settings.enter_context(_with_cache_settings())
        _caching_calls += 1
    try:
        yield
    finally:
        with _caching_lock:
            _caching_calls -= 1
            if not _caching_calls:
                _caching_settings.close()


def cache(folder: str | None) -> Path | None:
    """Where a run can keep what takes long to compute.

    Args:
      folder: As for `keep_programs`; an address is no place for files.

    Returns:
      A folder in which one's own is made; None for nowhere.
    """
    if folder == "auto":
        folder = _user_cache()
    return None if folder in (None, "none") or "://" in folder else Path(folder)


def compile_everywhere() -> None:
    """Has each of several processes compile all of its programs from now on, where JAX needs that.

    On CPUs, JAX 0.12.1 numbers messages by a checksum of the program, which changes when the program is
    taken from the cache: a process that has found it there and one that has compiled it wait for each
    other forever.
    """
    if jax.default_backend() == "cpu" and jax.__version_info__ >= (0, 12, 1):
        _changed.pop("jax_enable_compilation_cache", None)  # `_undo` would turn it on again.
        jax.config.update("jax_enable_compilation_cache", False)
        compilation_cache.reset_cache()


@contextlib.contextmanager
def _with_cache_settings() -> Iterator[None]:
    """Applies and restores the settings of `caching_programs`."""
    before, option = dict(jax.config.values), "JAX_COMPILATION_CACHE_DIR"
    folder = before["jax_compilation_cache_dir"]
    if folder is None and before["jax_enable_compilation_cache"]:
        folder = _user_cache()
    if not folder or not before["jax_enable_compilation_cache"]:
        yield
        return
    settings: dict[str, Any] = {
        "jax_compilation_cache_dir": folder,
        "jax_enable_compilation_cache": _usable(folder, option),
    }
    if before["jax_persistent_cache_min_compile_time_secs"] == _DEFAULT_MIN_COMPILE_SECONDS:
        settings["jax_persistent_cache_min_compile_time_secs"] = 0
    for name, value in settings.items():
        jax.config.update(name, value)
    _check_entries(True, option)
    compilation_cache.reset_cache()
    try:
        yield
    finally:
        for name, value in settings.items():
            if getattr(jax.config, name) == value:  # Otherwise, the user has changed it since.
                jax.config.update(name, before[name])
        _check_entries("jax_compilation_cache_dir" in _changed)
        compilation_cache.reset_cache()


def _set(name: str, value: Any) -> None:
    _changed[name] = getattr(jax.config, name), value
    jax.config.update(name, value)


def _undo() -> None:
    """Gives JAX back the settings that it had, but for those that somebody has changed since."""
    for name, (before, ours) in _changed.items():
        if getattr(jax.config, name) == ours:
            jax.config.update(name, before)
    _changed.clear()


def _usable(folder: str, option: str = _FLAG) -> bool:
    """Whether programs can be read from a folder, which is made if need be; warns if none is kept."""
    if "://" in folder:  # Storage that only JAX knows.
        return True
    try:
        Path(folder).mkdir(mode=0o700, parents=True, exist_ok=True)
        os.listdir(folder)
    except OSError as error:
        _warn(folder, error.strerror, option)
        return False
    if not os.access(folder, os.W_OK | os.X_OK):
        _warn(folder, "no permission to write", option)
    return True


@functools.cache
def _warn(folder: str, reason: str | None, option: str) -> None:
    """Says it once: there may be many programs, and many runs."""
    print(
        f"warning: The compilation cache in {folder} cannot be written ({reason}), so later runs will "
        f"recompile. Set {option} to another folder.",
        file=sys.stderr,
    )


def _user_cache() -> str | None:
    """A folder for this kind of processor, as programs of another may not run here.

    None where there is no home directory, or nothing can be written there.
    """
    if (cache := user_folders.cache()) is None:
        return None
    kind = hashlib.sha256(processor().encode()).hexdigest()[:8]
    folder = Path(cache, "ccl_jax", f"{jax.__version__}-{kind}")
    try:
        # Compiled functions may contain the arrays of a model, and loading one runs its code.
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError:
        return None
    return str(folder) if os.access(folder, os.W_OK | os.X_OK) else None


def _check_entries(ours: bool, option: str = _FLAG) -> None:
    """Lets a damaged entry be thrown away, so that its program is compiled and kept again.

    JAX does not look: a changed bit in an entry can crash it, and a file that is there, even an empty
    one, is never written again. It has no public way to change that. Where its inside is another one
    than here, entries stay as JAX has them.

    Args:
      ours: Whether the folder is one that `keep_programs` has chosen; others stay as JAX has them, too.
      option: The name by which a warning tells the user to choose another folder.
    """
    with contextlib.suppress(ImportError):
        from jax._src import compilation_cache as inside
        from jax._src.lru_cache import LRUCache

        setattr(inside, "LRUCache", _checked(LRUCache, option) if ours else LRUCache)  # noqa: B010


@functools.cache
def _checked(cache: type, option: str) -> type:
    """JAX's cache with sums."""

    class Checked(cache):
        """Keeps entries with their sums, under names of their own."""

        def get(self, key: str) -> bytes | None:
            entry = super().get(key + _SUMMED)
            if entry is None:
                return None
            sum_, program = entry[:32], entry[32:]
            if hashlib.sha256(program).digest() == sum_:
                return program
            self._remove(key)
            return None

        def put(self, key: str, value: bytes) -> None:
            try:
                super().put(key + _SUMMED, hashlib.sha256(value).digest() + value)
            except OSError as error:
                self._remove(key)  # A full disk leaves the beginning of it.
                _warn(str(self.path), error.strerror, option)

        def _remove(self, key: str) -> None:
            with contextlib.suppress(OSError):
                (self.path / f"{key}{_SUMMED}-cache").unlink()

    return Checked
