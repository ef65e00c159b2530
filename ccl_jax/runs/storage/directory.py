"""A run directory: config.json, dataset.json, partition.json, metrics.jsonl (one object a row),
summary.json, figures/, checkpoints/.

Files are written whole under another name and then renamed, so that what is there is complete; the
metrics file grows by whole lines. Numbers that are not finite are written as null, which every JSON
reader accepts. Of several processes (`ccl_jax.devices.hosts`) the first one writes. Only the owner can
read the files (`permissions`).
"""

import contextlib
import itertools
import json
import math
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

import filelock
import jax
from boltons.fileutils import atomic_save

from ccl_jax._core import limits
from ccl_jax.devices import hosts
from ccl_jax.runs.storage import formats, permissions

SITE_SETTINGS = "site_task.json"
"""The file in which a real site has its settings, instead of config.json."""


class RunDirectory:
    """One run's files."""

    def __init__(self, path: str | os.PathLike) -> None:
        self.path = Path(path)

    @property
    def figures(self) -> Path:
        """Where figures go; made when first asked for."""
        folder = self.path / "figures"
        folder.mkdir(mode=permissions.FOLDER_MODE, exist_ok=True)
        return folder

    @property
    def checkpoints(self) -> Path:
        """Where checkpoints go."""
        return self.path / "checkpoints"

    @property
    def settings_file(self) -> Path:
        """The file with the settings, which exists once a run has been created."""
        of_site = self.path / SITE_SETTINGS
        return of_site if of_site.exists() else self.path / "config.json"

    def below(self) -> list[str]:
        """The runs of several seeds or methods by their places below, as seed-0 or ccl/seed-0."""
        places = ("*/config.json", "*/seed-*/config.json")
        files = itertools.chain.from_iterable(map(self.path.glob, places))
        return sorted(str(file.parent.relative_to(self.path)) for file in files)

    def settings(
        self, remedy: str = "pass the run directory that training printed"
    ) -> dict[str, Any]:
        """Returns the stored settings, and `made_with`; a ValueError if there is no run."""
        name = self.settings_file.name
        try:
            stored = self.read_json(name)
            return formats.settings(stored["settings"] if name == SITE_SETTINGS else stored)
        except OSError:
            if below := self.below():
                remedy = f"it contains the runs {', '.join(below)}; pass the path of one run"
            problem = f"is not a run directory (no config.json): {remedy}"
        except (ValueError, KeyError) as error:
            problem = f"has a {name} that is damaged or from a later release: {error}"
        raise ValueError(f"{self.path} {problem}")

    def made_with(self) -> dict[str, Any]:
        """What the `settings_file` says that the run was started with."""
        return self.settings().get("made_with", {})

    def inputs(self) -> dict[str, dict[str, Any]]:
        """The record of the inputs that the run was started with; see `runs.inputs`."""
        present = (name for name in formats.FILES_WITH_INPUTS if (self.path / name).exists())
        try:
            return formats.inputs(self.made_with(), {x: self.read_json(x) for x in present})
        except (AttributeError, KeyError, TypeError, json.JSONDecodeError) as error:
            raise ValueError(f"The checksums in {self.path} are damaged. Restore them.") from error

    def summary(self) -> dict[str, Any] | None:
        """What summary.json says, None if the run has not ended; a ValueError if it is damaged."""
        return self.read_json("summary.json") if (self.path / "summary.json").exists() else None

    def own_agents(self) -> list[int] | None:
        """The agents whose models the directory holds, if the run is one of sites; otherwise None."""
        if not (self.path / "partition.json").exists():
            return None
        return self.read_json("partition.json").get("agents")

    def claim(self) -> None:
        """Makes the directory, with -2, -3 ... at its name's end where others have been quicker."""
        name = self.path
        for number in itertools.count(2):
            try:
                return self.path.mkdir(mode=permissions.FOLDER_MODE, parents=True)
            except FileExistsError:
                self.path = name.with_name(f"{name.name}-{number}")

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Keeps other processes out of the directory, which is made if need be.

        The lock goes with the process, however that ends. Of several processes the first holds it. If
        the file system has no locks, nobody is kept out, and a note says so.
        """
        if not hosts.is_first():
            yield
            return
        # A soft lock would outlast a killed process, and block its run on another host.
        lock = filelock.FileLock(self.path / ".lock", blocking=False, fallback_to_soft=False)
        try:
            permissions.protect(self.path)
            lock.acquire()
        except filelock.Timeout:
            raise ValueError(
                f"Another run is using {self.path}. Wait until it finishes, or start a "
                "new run with another --workdir and without --resume."
            ) from None
        except OSError as error:
            if error.filename is not None:  # An error of the lock itself names no file.
                raise ValueError(
                    f"{self.path} is not writable ({error.strerror}). Choose another --workdir; to "
                    "resume a run, copy its directory there first."
                ) from error
            hosts.note(
                f"note: {self.path} cannot be locked ({error.strerror}). Do not start another "
                "run there."
            )
        try:
            yield
        finally:
            lock.release()

    def check_free(self) -> None:
        """Raises ValueError unless a run can start here."""
        limits.check_name("run", self.path.name)
        # A comparison keeps its runs one level below.
        for config in (*self.path.glob("config.json"), *self.path.glob("*/config.json")):
            raise ValueError(
                f"{self.path} already holds a run ({config} exists). Choose another --workdir, or "
                "continue that run with --resume (in Python, resume=True)."
            )
        parent = next(p for p in (self.path, *self.path.absolute().parents) if p.exists())
        if not parent.is_dir() or not os.access(parent, os.W_OK):
            raise ValueError(f"{parent} is not a writable directory. Choose another --workdir.")

    def check_shared(self) -> None:
        """Raises ValueError where this process does not see the run that the first one made."""
        if not (self.path / "config.json").exists():
            raise ValueError(
                f"Process {jax.process_index()} does not see {self.path}. Pass a --workdir that "
                "all hosts share."
            )

    def check_same(
        self, config: Mapping[str, Any], may_differ: Collection[str], defaults: Mapping[str, Any]
    ) -> None:
        """Raises ValueError unless the run that is here can go on with these settings.

        Those that `may_differ` do not change the result; a run that is older than a setting had its
        default.
        """
        before = plain(defaults) | self.settings("remove --resume to start a new run")
        others = [
            f"{name} was {before.get(name)!r}, now {now!r}"
            for name, now in plain(config).items()
            if name not in may_differ and before.get(name) != now
        ]
        if others:
            raise ValueError(
                f"{self.path} holds another run: {'; '.join(others)}. Pass the original settings, "
                "or start a new run with another --workdir and without --resume."
            )

    def create(self, config: Mapping[str, Any]) -> None:
        """Makes the directory and writes config.json, in the first process; see `check_free`."""
        if hosts.is_first():
            self.check_free()
            permissions.protect(self.path)
            self.write_json("config.json", config)
            self.replace_metrics(())

    def log(self, row: Mapping[str, Any]) -> None:
        """Appends one row to metrics.jsonl and flushes it to the system."""
        if hosts.is_first():
            path = self.path / "metrics.jsonl"
            path.touch(permissions.FILE_MODE)
            with path.open("a") as file:
                file.write(json.dumps(plain(row)) + "\n")

    def replace_metrics(self, rows: Iterable[Mapping[str, Any]]) -> None:
        """Makes metrics.jsonl hold these rows and no others."""
        self.write_text("metrics.jsonl", "".join(json.dumps(plain(row)) + "\n" for row in rows))

    def read_metrics(self) -> list[dict[str, Any]]:
        """All rows of metrics.jsonl so far; a last line without its end, as in a copy, is left out."""
        text = (self.path / "metrics.jsonl").read_bytes()
        rows, lines = [], text.splitlines()
        for number, line in enumerate(lines, 1):
            try:
                rows.append(_object(line))
            except ValueError as error:
                if rows and number == len(lines) and not text.endswith(b"\n"):
                    break
                raise ValueError(f"{error}, in line {number} of metrics.jsonl") from None
        if not all(isinstance(row.get("epoch"), int) for row in rows):
            raise ValueError("metrics.jsonl has a row without the key 'epoch'")
        return rows

    def read_json(self, name: str) -> dict[str, Any]:
        """What a JSON file says."""
        return _object((self.path / name).read_bytes())

    def write_json(self, name: str, value: Mapping[str, Any]) -> None:
        """Writes a JSON file, whole or not at all."""
        self.write_text(name, json.dumps(plain(value), indent=2) + "\n")

    def write_text(self, name: str, text: str) -> None:
        """Writes a text file, whole or not at all."""
        if hosts.is_first():
            with replacing(self.path / name) as file:
                file.write(text.encode())


def replacing(path: Path) -> contextlib.AbstractContextManager[BinaryIO]:
    """Opens a file that replaces `path` once it is complete and on the disk."""
    # Studies write reports in the same way, which are meant to be shared.
    mode = permissions.FILE_MODE if permissions.belongs_to_run(path.name) else None
    partial = f".{path.name}.partial"
    return atomic_save(path, file_perms=mode, part_file=partial, overwrite_part=True)


@contextlib.contextmanager
def writing_to(path: Path) -> Iterator[None]:
    """Names the run directory, and what to do, where the system says only that a disk is full."""
    try:
        yield
    except OSError as error:
        # An error of a write, unlike one of opening a file, has no path; those of checkpoints say all.
        if error.errno is None or error.filename is not None or isinstance(error, BrokenPipeError):
            raise
        raise OSError(
            f"{path} could not be written to ({error.strerror}). Free some space, then continue "
            "from the last checkpoint with --resume."
        ) from error


def _object(text: bytes) -> dict[str, Any]:
    """A JSON object; a ValueError, without the name of its file, where it is none."""
    value = limits.parse(json.loads, text)
    if not isinstance(value, dict):
        raise ValueError(f"{value} is not a JSON object")
    return value


def plain(value: Any) -> Any:
    """Turns NumPy and JAX values into what JSON knows; not-finite floats become None."""
    if isinstance(value, Mapping):
        return {str(k): plain(v) for k, v in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(v) for v in value]
    if hasattr(value, "tolist"):
        return plain(value.tolist())
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value
