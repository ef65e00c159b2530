"""The final models of a report: trained on all images, and loaded by site name.

They have no test images left, so they are stored as parameters, not as runs with metrics. The run of
fold 0 describes their architecture, classes and preprocessing.
"""

import dataclasses
import shlex
from pathlib import Path
from typing import Any

import jax
import numpy as np
from flax import traverse_util

from ccl_jax._core import launcher
from ccl_jax._core.settings import as_given
from ccl_jax.privacy import Guarantee
from ccl_jax.runs.api import load_run
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training.library.functions import consensus

FOLD_0_RUN = "together"
"""The run directory, below that of the report, of the sites' joint training in fold 0."""

FOLDER, INDEX = "final", "models.json"
TOGETHER, PERSONAL = "together", "personal"


def alone(site: int) -> str:
    """Returns the name of the model that the site with this number trains alone."""
    return f"alone-site-{site}"


def is_report(directory: Path) -> bool:
    """Returns whether a directory was written by the site report."""
    return (directory / "models").is_dir() and (directory / FOLD_0_RUN / "config.json").exists()


def write_index(report: Path, sites: tuple[str, ...], models: dict[str, dict[str, Any]]) -> None:
    """Lists the finished models. Each has its "step", "privacy", and "settings" unlike fold 0."""
    RunDirectory(report / FOLDER).write_json(INDEX, {"sites": sites, "models": models})


def site_names(report: Path) -> list[str]:
    """Returns the sites of a report, in the order of the agents."""
    return _read_index(report)["sites"]


def guarantee(report: Path, name: str = TOGETHER) -> Guarantee | None:
    """Returns the privacy statement of a final model, if it has one."""
    stored = _read_index(report)["models"][name].get("privacy")
    return formats.guarantee(stored) if stored else None


def load(report: Path, name: str, model: str | None = None) -> LoadedRun:
    """Loads the final model `TOGETHER`, `PERSONAL` or `alone(site)`; `model` is as for `load_run`."""
    if name not in _read_index(report)["models"]:
        raise ValueError(f"The report has no {name} models yet. To add them: {_resume(report)}")
    entry, run = _read_index(report)["models"][name], load_run(report / FOLD_0_RUN, model=model)
    file = report / FOLDER / f"{name}.npz"
    try:
        with np.load(file) as arrays:
            # The paths of an NNX model contain list indices.
            paths = traverse_util.flatten_dict(run.agents)
            leaves = {path: arrays["/".join(map(str, path))] for path in paths}
    except Exception as error:  # NumPy and zipfile raise errors of many types.
        raise ValueError(
            f"{file} is missing or damaged. Delete it, and train it again: {_resume(report)}"
        ) from error
    settings = {setting: as_given(value) for setting, value in entry["settings"].items()}
    with jax.enable_x64(False):  # As in training.
        agents = jax.device_put(traverse_util.unflatten_dict(leaves))
        return dataclasses.replace(
            run,
            directory=report / FOLDER / name,
            config=run.config.replace(**settings),
            step=entry["step"],
            row=None,
            privacy=guarantee(report, name),
            agents=agents,
            consensus=consensus(agents),
            is_personal=name == PERSONAL,
        )


def _read_index(report: Path) -> dict[str, Any]:
    try:
        return RunDirectory(report / FOLDER).read_json(INDEX)
    except (OSError, ValueError):
        raise ValueError(
            f"The report in {report} has no final models yet. To train them: {_resume(report)}"
        ) from None


def _resume(report: Path) -> str:
    return shlex.join([*launcher.words("site_report"), f"--workdir={report}", "--resume"])
