"""Keeps the result of a run that is extended, in earlier/STEPS of its directory.

A restarted program repeats the call that finished the shorter run, and a neighbour may have missed its
end. The folder is a finished run directory of its own, whose files are hard links if possible.
"""

import os
import shutil
from pathlib import Path
from typing import Any

from ccl_jax.runs.storage import permissions
from ccl_jax.runs.storage.directory import RunDirectory, writing_to
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints

Summary = dict[str, Any]


def planned_steps(summary: Summary) -> int:
    """Returns the number of steps with which a finished run was called."""
    return summary.get("planned_steps") or summary["steps"]


def keep(directory: RunDirectory, summary: Summary, steps: int) -> None:
    """Keeps the finished run of a directory, if it is about to be extended to more `steps`."""
    folder = _folder(directory, planned_steps(summary))
    partial, checkpoint = folder.with_name(".partial"), Path("checkpoints", str(summary["steps"]))
    newest = max(SiteCheckpoints(directory.checkpoints).steps(), default=0)
    # An extension that has already begun may have replaced the files already.
    if folder.exists() or steps <= planned_steps(summary) or newest != summary["steps"]:
        return
    shutil.rmtree(partial, ignore_errors=True)
    with writing_to(directory.path):
        folder.parent.mkdir(mode=permissions.FOLDER_MODE, exist_ok=True)
        shutil.copytree(directory.path / checkpoint, partial / checkpoint, copy_function=_link)
        for file in directory.path.glob("*.json"):
            _link(file, partial / file.name)
        partial.rename(folder)


def directory_of(directory: RunDirectory, steps: int) -> RunDirectory:
    """Returns the directory with the run of this length, which is `directory` unless it was extended."""
    folder = _folder(directory, steps)
    return RunDirectory(folder) if folder.exists() else directory


def _folder(directory: RunDirectory, steps: int) -> Path:
    return directory.path / "earlier" / str(steps)


def _link(source: str | Path, target: str | Path) -> None:
    """These files are only ever replaced, never changed in place."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
