"""Reads the model from which a new run starts, for the setting `init_from`.

Each adapter decides whether that model suits its data.
"""

import json
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.runs.loaded_run import LoadedRun

PyTree = Any


class EarlierModel(NamedTuple):
    """The consensus model of an earlier run.

    Attributes:
      path: The setting.
      arrays: Its variables by name.
      about: The entries with which the JSON file of an export describes it.
    """

    path: str
    arrays: dict[str, Any]
    about: Mapping[str, Any]

    def entry(self, name: str) -> Any:
        """Returns an entry of `about` that must exist."""
        if name not in self.about:
            raise _not_a_model(self.path)
        return self.about[name]

    def in_place_of(self, variables: PyTree, fix: str) -> PyTree:
        """Returns the arrays in the structure of `variables`. `fix` ends the error for other shapes."""
        wanted = by_name(variables)
        for name in wanted | self.arrays:
            found, needed = (
                list(x[name].shape) if name in x else "missing" for x in (self.arrays, wanted)
            )
            if found != needed:
                raise ValueError(
                    f"{name} is {found} in {self.path}, but {needed} in this run's model. {fix}"
                )
        earlier = jax.tree.unflatten(jax.tree.structure(variables), map(self.arrays.get, wanted))
        return trees.from_plain(earlier, variables)


def read(path: str, load: Callable[[Path], LoadedRun]) -> EarlierModel:
    """Returns the model of an export, or of a run directory, which `load` reads."""
    file = Path(path).expanduser()
    if not file.is_dir():
        try:
            about = dict(json.loads(Path(f"{file}.json").read_bytes()))
            with np.load(file) as stored:
                return EarlierModel(path, dict(stored), about)
        except (OSError, ValueError, TypeError, EOFError, zipfile.BadZipFile):
            raise _not_a_model(path) from None
    if not (run := load(file)).has_consensus:
        raise ValueError(
            f"{path} has only this site's own model, because its run has not finished. Export it "
            "with `python -m experiments.export --format=npz`, and pass that file at all sites."
        )
    about = {"model": run.config.model, **run.predictor.about()}
    return EarlierModel(path, jax.device_get(by_name(run.consensus)), about)


def describe(path: str) -> str:
    """Returns the beginning of the note that a run with `init_from` prints."""
    return (
        f"Starting from the model in {path}, which still reflects the data that it was trained on."
    )


def by_name(variables: PyTree) -> dict[str, Any]:
    """Returns the leaves by the names that they have in an export."""
    leaves = jax.tree.leaves_with_path(trees.to_plain(variables))
    return {trees.name_of(path): leaf for path, leaf in leaves}


def _not_a_model(path: str) -> ValueError:
    return ValueError(
        f"{path} is neither a run directory nor an npz export with its JSON file. For --init_from, "
        "copy both files that `python -m experiments.export --run=DIR --format=npz` writes."
    )
