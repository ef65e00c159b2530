"""Checkpoints: everything that a run needs to go on as if it had never stopped.

A checkpoint is a directory named by its step, with the training state (written by orbax),
progress.json (where the run is) and checksums.json (SHA-256 of both, file by file). It is written in
the background under a hidden name and renamed when it is whole, so that a run which is killed while
saving has the one before. One whose checksums do not match is damaged, and passed over.
"""

import contextlib
import copyreg
import json
import logging
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from signal import Signals
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.data import fetch
from ccl_jax.devices import hosts
from ccl_jax.runs.storage import formats, permissions
from ccl_jax.training import TrainState
from ccl_jax.training.metrics import ACCURACY, Metric
from ccl_jax.training.progress import Progress, Row

if TYPE_CHECKING:
    import orbax.checkpoint as ocp

# The state of only some agents, as a real site saves it.
_OF_SITE = "state.npz"

CONSENSUS_FILE = "consensus.npz"
"""In the last checkpoint of a real site: the mean of all sites' models, in the order of its leaves."""

_TRAIN_AGAIN = "Train the run again with another --workdir and without --resume."


class Stopped(Exception):
    """A signal asked the run to stop, and it has been saved; between two runs, without a step."""

    def __init__(self, signal: int, step: int | None = None) -> None:
        where = ""
        if step is not None:
            where = (
                f" after step {step}; a checkpoint is saved" if step else " before the first step"
            )
        super().__init__(f"Interrupted by {Signals(signal).name}{where}.")
        self.signal = signal

    def __reduce__(self) -> tuple[Any, ...]:
        # By default unpickling would call the class with the message in place of a signal.
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]


class Snapshot(NamedTuple):
    """A checkpoint in host memory."""

    arrays: dict[str, np.ndarray]
    progress: Progress


class Checkpoints(contextlib.AbstractContextManager["Checkpoints"]):
    """The checkpoints of one run; a context that waits for the last save when it is left.

    Args:
      path: Their directory; made by the first save.
      keep: How many of the newest are kept. The best one is kept too.
      warn: Is told, in one line, when a damaged checkpoint is passed over.
      agents: Of a site, its own agents, which are all that its checkpoints have; default: all agents.
      metric: The metric of the consensus model by which a checkpoint is the best.
    """

    def __init__(
        self,
        path: Path,
        keep: int = 2,
        warn: Callable[[str], None] = lambda text: print(f"warning: {text}", file=sys.stderr),
        agents: np.ndarray | None = None,
        metric: Metric = ACCURACY,
    ) -> None:
        # Takes a moment, which programs without checkpoints are spared. A run does not put it off until
        # it first saves: what is installed may have changed by then.
        import orbax.checkpoint  # noqa: F401

        self.path = path.absolute()
        self._keep, self._warn, self._agents = keep, warn, agents
        self._metric = metric
        self._worker = ThreadPoolExecutor(max_workers=1)
        self._pending: Future | None = None
        self._damaged: set[int] = set()  # Those that were passed over: good ones are kept instead.

    def __exit__(self, kind: type | None, *_: object) -> None:
        self._worker.shutdown()
        if kind is None:
            self.wait()

    def wait(self) -> None:
        """Waits until the last save is on disk; an OSError if it failed."""
        pending, self._pending = self._pending, None
        if pending is not None:
            pending.result()

    def steps(self) -> list[int]:
        """The steps of all checkpoints, in increasing order; waits for one that is being written."""
        self.wait()
        return self._complete()

    def _complete(self) -> list[int]:
        found = self.path.iterdir() if self.path.is_dir() else ()
        return sorted(int(p.name) for p in found if p.name.isdecimal())

    def best(self) -> int | None:
        """The step of the saved epoch with the best consensus model; None without any."""
        whole = [step for step in self._complete() if step not in self._damaged]
        scores = {step: self._score(self.row(step) or {}) for step in whole}
        known = [step for step in whole if scores[step] > -np.inf]
        return max(known, key=lambda step: (scores[step], step), default=None)

    def is_best(self, progress: Progress) -> bool:
        """Whether an epoch has just ended with a better consensus model than all earlier epochs."""
        if progress.position or not progress.rows:
            return False
        *earlier, last = map(self._score, progress.rows)
        return last > max(earlier, default=-np.inf)

    def _score(self, row: Row) -> float:
        """Higher is better; an epoch without a finite value has the lowest score."""
        value = row.get(f"consensus_{self._metric.name}")
        return self._metric.sign * value if value is not None and np.isfinite(value) else -np.inf

    def row(self, step: int) -> Row | None:
        """The metrics of the epoch that ended at a checkpoint; None within an epoch."""
        try:
            progress = self.progress(step)
        except (OSError, ValueError, KeyError, TypeError):  # It is damaged.
            return None
        return progress.rows[-1] if progress.position == 0 and progress.rows else None

    def save(self, state: TrainState, progress: Progress) -> None:
        """Saves in the background; returns when the state's buffers are no longer needed.

        A state in which a parameter is not finite is no place to go on from and is not saved. Several
        processes must all call it. An OSError, as of a full disk, is that of the save before.
        """
        with hosts.together():
            self.wait()
        if snapshot := self.snapshot(state, progress):
            self.write(snapshot)

    def snapshot(self, state: TrainState, progress: Progress) -> Snapshot | None:
        """Copies a state to the host. All processes must call it, and only the first gets a result."""
        arrays = {name: np.array(x) for name, x in _by_name(hosts.whole(state)).items()}
        finite = all(np.isfinite(x).all() for n, x in arrays.items() if n.startswith(".params"))
        return Snapshot(arrays, progress) if finite and hosts.is_first() else None

    def write(self, snapshot: Snapshot) -> None:
        """Starts to write a snapshot in the background; `wait` must have been called before."""
        self._pending = self._worker.submit(self._write, *snapshot)

    def drop(self, step: int) -> None:
        """Removes a checkpoint from which no way leads on. With several processes all must call it."""
        self.wait()
        with hosts.together():
            if hosts.is_first():
                shutil.rmtree(self.path / str(step))

    def restore(self, like: TrainState) -> tuple[TrainState, Progress] | None:
        """The newest checkpoint that is not damaged; None where there are no checkpoints at all.

        Its structure, shapes, dtypes and devices are those of `like`, or it is a ValueError.
        """
        if not self.steps():
            return None
        step, agents = self.choose("last"), self._agents
        if agents is None:
            return self.read(step, like), self.progress(step)
        own = self.read(step, trees.map_stacked(lambda x: x[agents], like))
        state = trees.map_stacked(lambda rows, x: x.at[agents].set(rows), own, like)
        return state, self.progress(step)

    def choose(self, which: str | int) -> int:
        """The step of a checkpoint that is whole; a ValueError if there is none.

        That is "last", passing over damaged ones, "best" or a step.
        """
        if not (steps := self.steps()):
            raise ValueError(
                f"{self.path.parent} has no checkpoint yet. Wait until the run has saved one."
            )
        if which == "last":
            for step in reversed(steps):
                if (damage := self._damage(step)) is None:
                    return step
                place = self.path / str(step)
                self._warn(f"checkpoint {place} is damaged ({damage}); trying the previous one")
                self._damaged.add(step)
            raise ValueError(f"all checkpoints in {self.path} are damaged. {_TRAIN_AGAIN}")
        chosen = self.best() if which == "best" else int(which) if str(which).isdecimal() else None
        there = f"the saved steps are {', '.join(map(str, steps))} (best: {self.best()})"
        if chosen not in steps:
            raise ValueError(
                f"checkpoint {which!r} is not in {self.path}. Pass last, best or a step; {there}."
            )
        if (damage := self._damage(chosen)) is not None:
            intact = ", ".join(str(step) for step in steps if self._damage(step) is None)
            remedy = f"Choose an intact step: {intact}." if intact else _TRAIN_AGAIN
            raise ValueError(
                f"checkpoint {self.path / str(chosen)} is damaged ({damage}). {remedy}"
            )
        return chosen

    def progress(self, step: int) -> Progress:
        """Where the run was at a checkpoint."""
        there = json.loads((self.path / str(step) / "progress.json").read_text())
        return Progress.from_json(formats.progress(there))

    def arrays(self, step: int) -> dict[str, np.ndarray]:
        """The arrays of a checkpoint by their names in the state, as `.params['head']['kernel']`."""
        folder = self.path / str(step)
        if (file := folder / _OF_SITE).exists():
            with np.load(file) as found:
                return dict(found)
        with _orbax() as reader, _plain_path(folder) as place:
            return reader.restore(place / "state")

    def consensus(self, step: int) -> list[np.ndarray] | None:
        """The leaves of the consensus model that a real site has stored in a checkpoint, or None."""
        file = self.path / str(step) / CONSENSUS_FILE
        if not file.exists():
            return None
        with np.load(file) as found:
            return [found[f"arr_{k}"] for k in range(len(found))]

    def read(
        self, step: int, like: TrainState, arrays: dict[str, np.ndarray] | None = None
    ) -> TrainState:
        """Returns the state at a checkpoint, without the parts that are None in `like`.

        A caller that has already read the checkpoint's `arrays` can pass them.
        """
        wanted = _by_name(like)
        parts = tuple(f".{name}" for name, part in like._asdict().items() if part is not None)
        leaves = jax.tree.leaves_with_path(like.params, is_leaf=lambda x: x is None)
        frozen = [f".params{jax.tree_util.keystr(path)}" for path, x in leaves if x is None]
        migrated = formats.arrays(arrays or self.arrays(step), wanted)
        migrated = formats.without_frozen(migrated, wanted, frozen)
        found = {name: x for name, x in migrated.items() if name.startswith(parts)}
        # Given what is wanted, orbax would cut and pad arrays to their shapes without a word.
        kind = lambda array: "missing" if array is None else f"{array.dtype}{array.shape}"
        for name in sorted(wanted | found):
            there, should = kind(found.get(name)), kind(wanted.get(name))
            if there != should:
                raise ValueError(
                    f"checkpoint {self.path / str(step)} does not fit its settings: {name} is {there} "
                    f"and should be {should}; use the ccl_jax version and the extensions of that run"
                )

        def place(path: Any, leaf: Any) -> jax.Array:
            array = found[jax.tree_util.keystr(path)]
            if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):
                return jax.random.wrap_key_data(array, impl=jax.random.key_impl(leaf))
            # Committing an array to its device changes the step's key in the compilation cache.
            is_committed = getattr(leaf, "committed", True)
            return jax.device_put(array, leaf.sharding if is_committed else None)

        return jax.tree_util.tree_map_with_path(place, like)

    def _write(self, arrays: dict[str, np.ndarray], progress: Progress) -> None:
        partial, final = self.path / ".partial", self.path / str(progress.step)
        try:
            shutil.rmtree(partial, ignore_errors=True)
            self.path.mkdir(mode=permissions.FOLDER_MODE, parents=True, exist_ok=True)
            partial.mkdir()
            self._write_state(partial, arrays)
            (partial / "progress.json").write_text(json.dumps(progress.to_json()))
            (partial / "checksums.json").write_text(json.dumps(_checksums(partial)))
            # Older checkpoints are removed next: a power failure must not take this one, too.
            _sync(*partial.rglob("*"), partial)
            if final.exists():  # a damaged one that was passed over
                shutil.rmtree(final)
            partial.rename(final)
            _sync(self.path)
        except OSError as error:
            shutil.rmtree(partial, ignore_errors=True)
            raise OSError(
                f"the checkpoint of step {progress.step} could not be written to {self.path} "
                f"({_last_words(error)}); the checkpoints of steps {self._complete()} are intact"
            ) from error
        self._damaged.discard(progress.step)
        steps = self._complete()
        kept = [step for step in steps if step not in self._damaged][-self._keep :]
        for step in set(steps) - {*kept, self.best()}:
            shutil.rmtree(self.path / str(step), ignore_errors=True)

    def _write_state(self, folder: Path, arrays: dict[str, np.ndarray]) -> None:
        if self._agents is None:
            save_tree(folder / "state", arrays)
        else:
            np.savez(folder / _OF_SITE, **arrays)

    def _damage(self, step: int) -> str | None:
        """What is wrong with a checkpoint; None if nothing is."""
        folder = self.path / str(step)
        try:
            wanted = dict(json.loads((folder / "checksums.json").read_text()))
            found = _checksums(folder)
        except (OSError, ValueError, TypeError) as error:
            return _last_words(error)
        if not wanted:
            return "checksums.json lists no files"
        # What others have added does no harm, as the .DS_Store of macOS.
        wrong = sorted(name for name in wanted if wanted[name] != found.get(name))
        return f"{wrong[0]} has changed or is missing" if wrong else None


def check_utf8(path: Path) -> None:
    """Refuses a place where no checkpoint can be written, as orbax takes paths in UTF-8 only."""
    place = str(path.absolute())
    if place.encode(errors="ignore").decode() != place:
        raise ValueError(
            f"{place!r} is not UTF-8, which checkpoints require. Pass a --workdir whose absolute "
            "path is valid UTF-8."
        )


class Autosave:
    """Decides when to save; `due` and `on_progress` of `loop.fit`.

    That is after every so many `epochs` and `minutes`, 0 for never, after the last epoch, and when
    `stop` returns the number of a signal, which is 0 for none. The best epoch between two saves is
    held in memory and written with the second, because early in a run every epoch is the best.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        last_epoch: int,
        epochs: int = 0,
        minutes: float = 0.0,
        stop: Callable[[], int] = lambda: 0,
    ) -> None:
        self._checkpoints, self._last_epoch, self._epochs = checkpoints, last_epoch, epochs
        self._seconds, self._stop = 60 * minutes, stop
        self._saved = time.monotonic()
        self._agreed: tuple[int, ...] = (0, 0)
        self._best: Snapshot | None = None

    def due(self) -> Callable[[], bool]:
        """Whether a signal has come or time is up; see `loop.fit`."""
        ask = hosts.ask_largest(self._wishes)

        def answer() -> bool:
            self._agreed = ask()
            return any(self._agreed)

        return answer

    def _wishes(self) -> tuple[int, int]:
        """The signal that asks to stop, or 0, and whether it is late."""
        return self._stop(), 0 < self._seconds <= time.monotonic() - self._saved

    def __call__(self, state: TrainState, progress: Progress) -> None:
        """Saves if it is time to; raises `Stopped` where a signal asked for it."""
        ended = progress.epoch - 1 if progress.position == 0 else 0
        # Clocks differ, and a signal may reach one process only: if one has to, all save. Within an
        # epoch they have just agreed to call this.
        signal, late = hosts.largest(*self._wishes()) if ended else self._agreed
        due = ended > 0 and self._epochs > 0 and ended % self._epochs == 0
        if is_best := self._checkpoints.is_best(progress):
            self._best = None
        if signal or due or late or ended == self._last_epoch:
            self._write_best()
            self._checkpoints.save(state, progress)
            self._saved = time.monotonic()
        elif is_best:
            self._best = self._checkpoints.snapshot(state, progress)
        if signal:
            self._checkpoints.wait()
            raise Stopped(signal, progress.step)

    def _write_best(self) -> None:
        with hosts.together():
            self._checkpoints.wait()
        if self._best is not None:
            self._checkpoints.write(self._best)
            self._best = None


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Keeps orbax from printing the tracebacks of an error that it raises as well."""
    logger = logging.getLogger("absl")
    level, hook = logger.level, sys.unraisablehook
    logger.setLevel(logging.CRITICAL)
    # Other arrays report to its event loop after the error has closed that, even when this is left.
    sys.unraisablehook = lambda late: "loop is closed" in str(late.exc_value) or hook(late)
    try:
        yield
        sys.unraisablehook = hook
    finally:
        logger.setLevel(level)


def _orbax() -> "ocp.Checkpointer":
    """Writes and reads arrays; of several processes each for itself, without waiting for others."""
    import orbax.checkpoint as ocp

    me = jax.process_index()
    options = ocp.options.MultiprocessingOptions(me, {me}, f"process-{me}")
    handler = ocp.StandardCheckpointHandler(multiprocessing_options=options)
    return ocp.Checkpointer(handler, multiprocessing_options=options)


@contextlib.contextmanager
def _plain_path(folder: Path) -> Iterator[Path]:
    """Yields a link to a folder. Orbax loses arrays below a path with a backslash or brackets."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        link = Path(temporary, "checkpoint")
        link.symlink_to(folder.absolute())
        yield link


def save_tree(path: Path, tree: Any) -> None:
    """Writes a tree of arrays as a directory of orbax, where none is; an OSError if that fails."""
    import orbax.checkpoint as ocp

    try:
        # After a failure, orbax may still be writing. The error of a cleanup would hide the cause.
        with tempfile.TemporaryDirectory(
            dir=path.parent, prefix=".partial", ignore_cleanup_errors=True
        ) as partial:
            with _quiet(), _orbax() as writer, _plain_path(Path(partial)) as place:
                writer.save(place / "tree", args=ocp.args.StandardSave(tree))
            Path(partial, "tree").rename(path)
    # What a full disk raises depends on which of orbax's layers notices it.
    except (OSError, ValueError, RuntimeError) as error:
        raise OSError(_last_words(error)) from error


def _by_name(state: TrainState) -> dict[str, Any]:
    """The leaves of a state by name; of the key its data."""
    if state.key is not None:
        state = state._replace(key=jax.random.key_data(state.key))
    leaves = jax.tree_util.tree_leaves_with_path(state)
    return {jax.tree_util.keystr(path): leaf for path, leaf in leaves}


def _sync(*paths: Path) -> None:
    """Waits until files and folders are on the disk, of which orbax leaves some out."""
    for path in paths:
        handle = os.open(path, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


def _checksums(folder: Path) -> dict[str, str]:
    """SHA-256 of every file below a folder but the checksums themselves, by relative path."""
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    sums = {path.relative_to(folder).as_posix(): fetch.sha256(path) for path in files}
    return {name: checksum for name, checksum in sums.items() if name != "checksums.json"}


def _last_words(error: BaseException) -> str:
    """The end of an error's message, where orbax puts the reason, in one line."""
    text = " ".join(str(error).split()) or type(error).__name__
    return text if len(text) < 200 else "... " + text[-200:]
