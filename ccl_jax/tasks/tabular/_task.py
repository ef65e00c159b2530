"""Registers the task, whose model, loss and metrics depend on the table."""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax._core import launcher
from ccl_jax.data import declared_classes
from ccl_jax.tasks._definition import REGISTRY, Length, PreparedData, ProvisionalEpochs, Task
from ccl_jax.tasks._names import TABULAR
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import schema as schemas
from ccl_jax.tasks.tabular.model import (
    LEARNING_RATE,
    USUAL_STEPS,
    FittedModel,
    Model,
    PrivateModel,
    loss_of,
    squared_error,
)
from ccl_jax.tasks.tabular.preprocessing import Preprocessing
from ccl_jax.tasks.tabular.survival import Survival, c_index
from ccl_jax.training.metrics import BUILT_IN, LOSS, Metric

NAME = TABULAR
LINEAR = "linear"
PRIVATE_EPOCHS = 100

Outputs = tuple[Any, Any]


def read(
    data_dir: Path | None,
    sum_over_sites: Callable[[Any], Any],
    place: Site,
    label_column: str | None,
    site_column: str | None,
    group_column: str | None,
    class_names: str | None,
    regression: bool | None,
    schema: str | None,
    time_column: str | None,
    dp_epsilon: float | None,
    model: str,
) -> PreparedData:
    """Reads one table, or a folder with a file or subfolder for each site."""
    from ccl_jax.tasks.tabular import _examples, draft  # Arrow starts threads when it is imported.

    if data_dir is None or not (label_column or schema):
        raise ValueError(
            f"The task {NAME} needs a table and the column to predict. Pass --data_dir=FILE_OR_FOLDER "
            "and --label_column=NAME, or a --schema."
        )
    if regression and class_names:
        raise ValueError(
            "--regression predicts a number, not a class. Remove it, or --class_names."
        )
    if regression and time_column:
        raise ValueError("--regression cannot be combined with --time_column. Remove one of them.")
    if schema and class_names:
        raise ValueError("The schema lists the classes. Remove --class_names.")
    declared = None if schema is None else schemas.read(Path(schema), label_column, time_column)
    if declared and regression not in (None, not declared.label.categories):
        raise ValueError(f"--regression contradicts the label in {schema}. Remove the flag.")
    if place.preprocessing is None:
        _check_origin(declared, schema, place.name is not None, dp_epsilon is not None)
    elif declared and not Preprocessing.from_json(place.preprocessing).follows(declared):
        raise ValueError(
            f"The schema {schema} has changed since the run began. Restore it, or start a new run."
        )
    classes = () if class_names is None else declared_classes.parse(class_names)
    columns = label_column or "", site_column, group_column
    flags = draft.Choices(*columns, classes, regression, time_column)
    is_private, is_linear = dp_epsilon is not None, model == LINEAR
    return _examples.read(data_dir, place, sum_over_sites, flags, declared, is_private, is_linear)


def _check_origin(
    schema: schemas.Schema | None, path: str | None, is_site: bool, is_private: bool
) -> None:
    if is_private and schema and schema.drafted:
        raise ValueError(
            f"The schema {path} was drafted from rows, which --dp_epsilon would then not protect. "
            "Write one with bounds and categories from general knowledge."
        )
    if is_site and schema is None:
        raise ValueError(
            "Real sites need a common schema of their tables. Draft it with "
            f"{' '.join(launcher.words('schema'))}, review it, and pass --schema and --trust_peers "
            "at every site. For --dp_epsilon, write it from general knowledge instead."
        )
    if is_site and schema and not schema.reviewed:
        raise ValueError(
            f"Nobody has reviewed the schema {path}. Check every line, and then set schema.reviewed "
            "= true."
        )


def _rmse(outputs: Outputs, targets: np.ndarray) -> float:
    return math.sqrt(np.square(outputs[1] - targets, dtype=np.float64).mean())


def _r2(outputs: Outputs, targets: np.ndarray) -> float:
    variance = targets.var(dtype=np.float64)
    return 1 - _rmse(outputs, targets) ** 2 / variance if variance else math.nan


_OF_CLASSES = tuple(BUILT_IN[name] for name in ("auc", "accuracy", "balanced_accuracy", "loss"))
_OF_NUMBERS = (
    Metric("rmse", _rmse, higher_is_better=False),
    Metric("r2", _r2, higher_is_better=True),
    LOSS,
)
_OF_TIMES = (Metric("c_index", c_index, higher_is_better=True, chance=0.5), LOSS)


class _Tabular(Task):
    """`Task` documents the methods."""

    def for_labels(
        self, regression: bool | None, label_column: str | None, time_column: str | None
    ) -> Task:
        if time_column:
            loss_fn = Survival(starts=(0.0,), rates=(1.0,), follow_up=1.0).loss
            return dataclasses.replace(self, loss_fn=loss_fn, metrics=_OF_TIMES)
        if regression:
            squared = functools.partial(squared_error, 1.0)
            return dataclasses.replace(self, loss_fn=squared, metrics=_OF_NUMBERS)
        return self

    def for_data(self, preprocessing: Mapping[str, Any] | None) -> Task:
        assert preprocessing is not None
        fitted = Preprocessing.from_json(preprocessing)
        model: Model
        if fitted.is_public:  # Full batches get the most out of a privacy budget.
            model, length = PrivateModel(fitted), Length(PRIVATE_EPOCHS, steps=1)
        elif fitted.is_linear:  # The run only tests and stores the model.
            model, length = FittedModel(fitted), Length(1, steps=1)
        else:
            model, length = Model(fitted), _length(fitted)
        time = fitted.schema.time
        task = self.for_labels(fitted.is_regression, None, time.name if time else None)
        return dataclasses.replace(task, model=model, length=length, loss_fn=loss_of(fitted))


def _length(fitted: Preprocessing) -> Length:
    steps = math.ceil(fitted.rows / np.clip(fitted.rows / 10, 64, 1024))
    # The rate decays in the second half of a run, which therefore needs more steps than a trial.
    return Length(max(2, math.ceil(4 / 3 * (fitted.steps or USUAL_STEPS) / steps)), steps)


REGISTRY[NAME] = _Tabular(
    name=NAME,
    read=read,
    model=None,
    params=None,
    model_state=None,
    loss_fn=None,
    metrics=_OF_CLASSES,
    num_classes=None,
    trainable=None,
    eval_batch_size=512,
    download=None,
    settings={"epochs": ProvisionalEpochs(50), "batch_size": 0},
    method={
        "algorithm": "tree-all-reduce",
        "hparam": ("optimizer=adam",),
        "lr": LEARNING_RATE,
        "schedule": "late-decay",
    },
)
