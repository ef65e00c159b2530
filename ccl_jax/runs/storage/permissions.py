"""Keeps the other users of a machine from reading the files of a run.

Checkpoints, exact metrics and sums reveal training data. A folder that holds only a run is closed as a
whole. In a folder that also holds other things, such as `.` or /tmp, only the run's entries are closed.
"""

import contextlib
import fnmatch
import stat
from collections.abc import Collection
from pathlib import Path

FILE_MODE = 0o600
FOLDER_MODE = 0o700

# Everything that runs write at the top of their directory.
_ENTRIES = (
    *(".lock", ".claim-*", ".joined.json", ".*.partial", ".partial.*"),
    *("config.json", "dataset.json", "partition.json", "privacy.json", "task.json"),
    *("manifest.json", "frozen.json", "frozen.npz"),
    *("metrics.jsonl", "summary.json", "trackers.json", "matrix_axes.txt", "personal.npz"),
    *("test_examples.npz", "checkpoints", "figures", "tensorboard"),
    *("sweep.json", "flags.json", "comparison.json", "seed-*", "inputs.json", "record.json"),
    *("site.json", "site.log", "site_task.json", "program.json", "failure.json", "sum-*.json"),
    *("scores.json", "validation.jsonl", "early_stopping.jsonl", "model.npz", "best.npz"),
    *("result", "earlier", "alone", "statistics.json", "feature_sum.json", "schema.toml"),
    *("report.html", "report.json", "effects.csv", "test_rows.csv", "validation-*.html"),
)

# Exports are meant to be shared, so they keep their own mode.
_EXPORTS = "export"


def belongs_to_run(name: str) -> bool:
    """Whether runs write an entry with this name."""
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in _ENTRIES)


def protect(folder: Path, further_entries: Collection[str] = ()) -> None:
    """Creates a run directory if necessary, and lets only its owner read the run.

    Args:
      folder: The run directory.
      further_entries: Names that also belong to this run, such as the folders of compared methods.
    """
    folder.mkdir(mode=FOLDER_MODE, parents=True, exist_ok=True)
    if not folder.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        return
    names = {entry.name for entry in folder.iterdir()} - {_EXPORTS}
    of_run = {name for name in names if name in further_entries or belongs_to_run(name)}
    for name in of_run:
        restrict_to_owner(folder / name)
    is_shared = folder.stat().st_mode & stat.S_ISVTX or folder.samefile(".")
    if names == of_run and not is_shared:
        restrict_to_owner(folder)


def restrict_to_owner(path: Path) -> None:
    """Removes all permissions of the group and of other users."""
    # The path may belong to another user, or its file system may have no permissions.
    with contextlib.suppress(OSError):
        path.chmod(path.stat().st_mode & ~(stat.S_IRWXG | stat.S_IRWXO))
