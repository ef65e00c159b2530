"""The saved settings of a run directory, so that `--workdir=DIR --resume` needs no other flag."""

import dataclasses
from pathlib import Path
from typing import Any

from ccl_jax._core.settings import DEVICES, as_given
from ccl_jax.runs.config import OWN, Config
from ccl_jax.runs.storage.directory import SITE_SETTINGS, RunDirectory

SWEEP_FILE = "sweep.json"
"""In a directory of several runs: the settings they share, and the folders of the methods."""

# Settings that describe the machine or the terminal, which may differ when a run is resumed.
_NOT_RESTORED = frozenset(
    ["workdir", "resume", "quiet", "progress", "compile_cache", "chunk_steps"]
    + [field.name for field in dataclasses.fields(Config) if field.metadata["group"] == DEVICES]
)


def stored_settings(workdir: Path, defaults: Config | None = None) -> dict[str, Any]:
    """Returns the settings to resume with, as if they were flags; {} if none are saved.

    Args:
      workdir: The directory of one run, or of several seeds or methods.
      defaults: The command's defaults. Of a comparison, only settings that differ from them are
        returned, because a command may choose its methods by which flags were passed.
    """
    directory = RunDirectory(workdir)
    if sweep := read_sweep(workdir):
        settings = _restorable(sweep["settings"])
        if "" in sweep["methods"] or defaults is None:
            return settings
        return {name: value for name, value in settings.items() if value != getattr(defaults, name)}
    if not holds_run(workdir):
        return {}
    return _restorable(directory.settings())


def holds_run(workdir: Path) -> bool:
    """Whether a run has begun in a directory. A real site stores its settings before that."""
    has_begun_at_site = (workdir / "site.json").exists() and (workdir / SITE_SETTINGS).exists()
    return has_begun_at_site or (workdir / "config.json").exists()


def read_sweep(workdir: Path) -> dict[str, Any]:
    """Returns the content of `SWEEP_FILE`, or {} if it is missing or damaged."""
    try:
        sweep = RunDirectory(workdir).read_json(SWEEP_FILE)
    except (OSError, ValueError):
        return {}
    return sweep if {"settings", "methods"} <= sweep.keys() else {}


def _restorable(stored: dict[str, Any]) -> dict[str, Any]:
    names = {field.name for field in dataclasses.fields(Config)} - _NOT_RESTORED
    if stored.get("dataset", "").partition(":")[0] in (*OWN, "hub"):
        # The partition can depend on whether the batch size was chosen automatically, and
        # `preparation.build` tries both cases.
        names.remove("batch_size")
    return {name: as_given(value) for name, value in stored.items() if name in names}


def most_recent_run() -> Path | None:
    """Returns the directory below runs/ that was changed last, or None."""
    runs = [path for path in Path("runs").glob("*") if any(path.glob("*.json"))]
    return max(runs, key=lambda path: path.stat().st_mtime, default=None)
