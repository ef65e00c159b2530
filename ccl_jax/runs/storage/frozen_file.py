"""The files that describe the frozen weights of a task's model, if it has any.

frozen.npz    one copy of the parameters that `trainable` freezes, which the checkpoints omit
frozen.json   the checksum of that file
"""

from pathlib import Path
from typing import Any

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.data import fetch
from ccl_jax.devices import hosts
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory, replacing

PyTree = Any

NAME, _PARAMS = "frozen.json", "frozen.npz"


def write(directory: RunDirectory, params: PyTree) -> None:
    """Writes the files, or removes those of an earlier start if nothing is frozen."""
    if not hosts.is_first():
        return
    if arrays := _by_name(trees.to_plain(params)):
        with replacing(directory.path / _PARAMS) as file:
            np.savez(file, **arrays)
        directory.write_json(NAME, {"params": fetch.sha256(directory.path / _PARAMS)})
    else:
        (directory.path / NAME).unlink(missing_ok=True)


def checksums(directory: RunDirectory) -> dict[str, Any]:
    """Returns the content of frozen.json, or {} if there is no such file."""
    try:
        return dict(directory.read_json(NAME)) if (directory.path / NAME).exists() else {}
    except (TypeError, ValueError):
        raise ValueError(f"{directory.path / NAME} is damaged. Restore it.") from None


def read_params(directory: RunDirectory, like: PyTree, checkpoints: Path) -> PyTree:
    """Returns the frozen parameters of a run that has a checkpoint, given their shapes."""
    path, wanted = directory.path / _PARAMS, _by_name(jax.eval_shape(trees.to_plain, like))
    if not wanted:
        return like
    if recorded := checksums(directory).get("params"):
        if not path.exists() or fetch.sha256(path) != recorded:
            raise ValueError(f"{path} is missing, or is not the file of this run. Restore it.")
        with np.load(path) as stored:
            arrays = dict(stored)
    else:
        saved = Checkpoints(checkpoints, warn=lambda _: None)
        arrays = formats.frozen_params(saved.arrays(saved.choose("last")), wanted)
    for name, x in wanted.items():
        if name not in arrays or arrays[name].shape != x.shape:
            raise ValueError(
                f"{directory.path} has no frozen parameter {name} of the shape {x.shape}. Restore the "
                f"task's original model and `trainable`, or the run's {NAME} if it is missing."
            )
    leaves = [arrays[name] for name in wanted]
    return trees.from_plain(jax.tree.unflatten(jax.tree.structure(like), leaves), like)


def _by_name(params: PyTree) -> dict[str, Any]:
    """The names are those of a checkpoint."""
    leaves = jax.tree.leaves_with_path(params)
    return {f".params{jax.tree_util.keystr(path)}": x for path, x in leaves}
