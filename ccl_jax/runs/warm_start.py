"""Starts a new run from the model of an earlier one, for the setting `init_from`."""

import json
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.models.finetuning import HEAD
from ccl_jax.runs import loading

PyTree = Any


def load(path: str, variables: PyTree, classes: Sequence[str]) -> PyTree:
    """Returns one agent's variables with the values of an earlier model.

    Classes are matched by name. A new class keeps the classifier weights that it has in `variables`.

    Raises:
      ValueError: If the earlier model cannot be read, or has another architecture.
    """
    arrays, old_classes = read(path)
    columns = [k for k, name in enumerate(classes) if name in old_classes]
    old_columns = [old_classes.index(classes[k]) for k in columns]
    wanted = _by_name(variables)
    if old_classes != list(classes):
        head = [
            name for name in wanted.keys() & arrays.keys() if name.startswith(f"params/{HEAD}/")
        ]
        if not head:
            raise ValueError(
                f"{path} has other classes than this run, and the model has no layer {HEAD!r} in which "
                "to match them. Give its last layer that name, or remove --init_from."
            )
        for name in head:
            old, new = arrays[name], np.array(wanted[name])
            if new.shape == (*old.shape[:-1], len(classes)) and old.shape[-1] == len(old_classes):
                new[..., columns] = old[..., old_columns]
                arrays[name] = new
    for name in wanted | arrays:
        found, needed = (list(x[name].shape) if name in x else "missing" for x in (arrays, wanted))
        if found != needed:
            raise ValueError(
                f"{name} is {found} in {path}, but {needed} in this run's model. Pass the --model, "
                "--train and --image_size of the earlier run."
            )
    return jax.tree.unflatten(jax.tree.structure(variables), [arrays[name] for name in wanted])


def describe(path: str, classes: Sequence[str]) -> str:
    """Returns the note that a run with `init_from` prints."""
    _, old_classes = read(path)
    text = (
        f"Starting from the model in {path}, which still reflects the data that it was trained on."
    )
    if added := [name for name in classes if name not in old_classes]:
        text += f" New classes: {', '.join(added)}."
    if removed := [name for name in old_classes if name not in classes]:
        text += f" Removed classes: {', '.join(removed)}."
    return text


def read(path: str) -> tuple[dict[str, Any], list[str]]:
    """Returns the arrays by name and the classes of a run directory or of an npz export."""
    file = Path(path).expanduser()
    if file.is_dir():
        run = loading.load_run(file)
        return _by_name(jax.device_get(run.consensus)), list(run.dataset.class_names)
    try:
        with np.load(file) as arrays:
            return dict(arrays), list(json.loads(Path(f"{file}.json").read_bytes())["classes"])
    except (OSError, ValueError, KeyError, TypeError, EOFError, zipfile.BadZipFile):
        raise ValueError(
            f"{path} is neither a run directory nor an npz export with its JSON file. For --init_from, "
            "copy both files that `python -m experiments.export --run=DIR --format=npz` writes."
        ) from None


def _by_name(variables: PyTree) -> dict[str, Any]:
    return {trees.name_of(path): leaf for path, leaf in jax.tree.leaves_with_path(variables)}
