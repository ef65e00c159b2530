"""Starts a classifier from the model of an earlier run. Their classes are matched by name."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax.models.finetuning import HEAD
from ccl_jax.runs import warm_start
from ccl_jax.runs.adapters.images.sources import AnyDataset
from ccl_jax.runs.warm_start import EarlierModel

PyTree = Any


def load(earlier: EarlierModel, variables: PyTree, classes: Sequence[str]) -> PyTree:
    """Returns one agent's variables. A new class keeps the weights that it has in `variables`.

    Raises:
      ValueError: If the earlier model has another architecture.
    """
    path, arrays, old_classes = earlier.path, dict(earlier.arrays), _classes(earlier)
    columns = [k for k, name in enumerate(classes) if name in old_classes]
    old_columns = [old_classes.index(classes[k]) for k in columns]
    wanted = warm_start.by_name(variables)
    if old_classes != list(classes):
        # The classes lie along the last axis in Flax, and along the first in PyTorch.
        axes = {f"params/{HEAD}/": -1, f"params/{HEAD}.": 0}
        shared = wanted.keys() & arrays.keys()
        head = {name: axes[start] for name in shared for start in axes if name.startswith(start)}
        if not head:
            raise ValueError(
                f"{path} has other classes than this run, and the model has no layer {HEAD!r} in which "
                "to match them. Give its last layer that name, or remove --init_from."
            )
        for name, axis in head.items():
            old, new = (np.array(x[name]).swapaxes(axis, -1) for x in (arrays, wanted))
            if new.shape == (*old.shape[:-1], len(classes)) and old.shape[-1] == len(old_classes):
                new[..., columns] = old[..., old_columns]
                arrays[name] = new.swapaxes(axis, -1)
    fix = "Pass the --model, --train and --image_size of the earlier run."
    return earlier._replace(arrays=arrays).in_place_of(variables, fix)


def describe(earlier: EarlierModel, model: str, dataset: AnyDataset) -> str:
    """Returns the note of a run with this setting `model`."""
    text, classes, old_classes = (
        warm_start.describe(earlier.path),
        dataset.class_names,
        _classes(earlier),
    )
    if added := [name for name in classes if name not in old_classes]:
        text += f" New classes: {', '.join(added)}."
    if removed := [name for name in old_classes if name not in classes]:
        text += f" Removed classes: {', '.join(removed)}."
    # The export of a real site names only the folder of a local checkpoint.
    if (old_model := earlier.entry("model")) not in (model, f"hub:{Path(model).name}"):
        text += (
            f" It was trained with --model={old_model}. Unless this run has the same architecture "
            "and frozen weights, pass that flag."
        )
    stored = earlier.entry("normalisation")
    pairs = zip([*stored["mean"], *stored["std"]], [*dataset.mean, *dataset.std], strict=False)
    if any(abs(old - new) > 0.01 for old, new in pairs):
        text += " This run normalises the images differently, which lowers its initial accuracy."
    return text


def _classes(earlier: EarlierModel) -> list[str]:
    if "task" in earlier.about:
        raise ValueError(f"{earlier.path} is a run of a task. Pass a run on images.")
    return earlier.entry("classes")
