"""Starts a task from the model of an earlier run. Its outputs have no names that could be matched."""

import json
from pathlib import Path
from typing import Any

from ccl_jax import tasks
from ccl_jax.runs import warm_start
from ccl_jax.runs.problem import Request
from ccl_jax.runs.warm_start import EarlierModel
from ccl_jax.tasks import tabular
from ccl_jax.tasks.text import Setup

PyTree = Any


def load(request: Request, variables: PyTree, dataset: tasks.TaskDataset) -> PyTree:
    """Returns one agent's variables with the values of the earlier model.

    Raises:
      ValueError: If that model has other inputs, classes or shapes.
    """
    earlier, model = _read(request), dataset.task.model
    path, about = earlier.path, earlier.about
    tasks.columns.check(dataset.columns, about.get("columns", {}), path)
    if isinstance(model, tabular.model.Model) and (
        about.get("task") != tabular.NAME
        or tabular.Preprocessing.from_json(earlier.entry("preprocessing")).layout
        != model.preprocessing.layout
    ):
        raise ValueError(
            f"The model in {path} has other inputs or classes, because a table's rows determine its "
            "categories and bins. Remove --init_from, and train on the old and the new rows together."
        )
    fix = "Pass a run of a task with the same model."
    if isinstance(model, Setup):
        fix = (
            "Pass the --model and --train with which it was trained. An adapter must have peft's "
            "default target modules."
        )
        if (classes := about.get("classes")) and list(classes) != list(model.classes):
            raise ValueError(
                f"The model in {path} has other classes than this run. Pass --label_column with "
                f"--class_names={','.join(classes)}, or remove --init_from."
            )
    return earlier.in_place_of(variables, fix)


def describe(request: Request, task: tasks.Task) -> str:
    """Returns the note that the run prints."""
    config = request.config
    text = warm_start.describe(str(config.init_from))
    if task.name == tabular.NAME:
        return text
    if not isinstance(task.model, Setup) or config.resume:
        return f"{text} The task must scale its inputs as the earlier one did."
    base = _read(request).about.get("model", "")
    if _repository(base) != _repository(config.model):
        text += f" It was trained on {base}. Unless --model has the same weights, pass that model."
    return text


def _repository(model: str) -> str:
    """Returns the name of a pretrained model without its owner, folder and revision."""
    return Path(model.removeprefix("hub:").partition("@")[0]).name


def _read(request: Request) -> EarlierModel:
    """Also reads an adapter of peft. Without an export's JSON file, its classes have the run's order."""
    path = str(request.config.init_from)
    folder = Path(path).expanduser()
    if not (folder / "adapter_config.json").exists():
        return request.earlier()
    from ccl_jax.tasks.text import adapters  # It imports PyTorch.

    arrays, base = adapters.read(folder)
    beside = Path(f"{folder}.json")
    classes = json.loads(beside.read_bytes()).get("classes", []) if beside.exists() else []
    return EarlierModel(
        path, warm_start.by_name({"params": arrays}), {"classes": classes, "model": base}
    )
