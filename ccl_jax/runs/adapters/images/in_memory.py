"""Turns the arrays that are passed to `train` into a dataset.

The trainer stores all inputs as images `[n, H, W, C]`. Vectors `[n, D]` are stored as `[n, 1, 1, D]`,
and `VectorModel` restores their shape for the model.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax import models, trees
from ccl_jax._core import messages
from ccl_jax.data import copies, datasets, image_readers, missing_values, splits
from ccl_jax.data.dataset import (
    Dataset,
    DatasetInfo,
    Origins,
    StreamedDataset,
)
from ccl_jax.data.sets import own
from ccl_jax.data.sets.formats import arrays
from ccl_jax.data.sets.formats.contents import Arrays
from ccl_jax.models import pretrained
from ccl_jax.runs.config import IN_MEMORY, OWN, Config

_FORMS = "Pass (x, y), (x_train, y_train, x_test, y_test) or a ccl_jax.data.dataset.Dataset."

# Inputs are stored as float32, which represents all integers below this one.
_MAX_TOKEN = 2**24


class FloatDataset(Dataset):
    """A dataset of float32 inputs, which the model receives unchanged."""

    def __post_init__(self) -> None:
        """Skips the checks of pixels; `as_dataset` has checked the arrays."""


@dataclasses.dataclass(frozen=True)
class VectorModel:
    """Passes inputs `[batch, 1, 1, D]` to a model as `[batch, D]`, and tokens as integers."""

    model: Any
    reads_tokens: bool = False

    @property
    def display_name(self) -> str:
        """What messages call the model."""
        return models._name(self.model)

    def init(self, key: jax.Array, inputs: jax.Array, train: bool = False) -> Any:
        """Like the model's `init`."""
        return self.model.init(key, self.vectors(inputs), **models._train(self.model, train))

    def apply(self, variables: Any, inputs: jax.Array, train: bool = False, **options: Any) -> Any:
        """Like the model's `apply`."""
        options |= models._train(self.model, train)
        model = self.model if train else models.for_evaluation(self.model)
        return model.apply(variables, self.vectors(inputs), **options)

    def vectors(self, inputs: jax.Array) -> jax.Array:
        """Returns the inputs as the model receives them."""
        return inputs[:, 0, 0].astype(np.int32) if self.reads_tokens else inputs[:, 0, 0]


def as_dataset(data: Any, separates: bool = True) -> Dataset | StreamedDataset:
    """Converts the argument `data` of `train`, which documents the accepted forms.

    `separates` is the result of `sources.separates_copies`.
    """
    if isinstance(data, Dataset | StreamedDataset):
        return data
    inputs, labels = _split_arguments(data)
    subjects = ["y_train", "y_test"][: len(labels)]
    labels, names = arrays.to_labels(subjects, labels, None)
    class_names = arrays.all_names(labels, names)
    has_test, rows = len(inputs) == 2, [np.arange(len(x)) for x in inputs]
    if not has_test:
        is_test = splits.by_class(labels[0])
        if separates and not _are_pixels(inputs[0]):  # As for the rows of a table.
            reader = image_readers.InMemory(
                "x", inputs[0].astype(np.float32, copy=False), labels[0]
            )
            is_test = splits.unite(is_test, copies.find([reader])[0], groups=None)
        inputs, labels, rows = ([x[0][~is_test], x[0][is_test]] for x in (inputs, labels, rows))

    if all(map(_are_pixels, inputs)):
        train, test = (to_image_layout(x).astype(np.uint8, copy=False) for x in inputs)
        found = Arrays(train, labels[0], test, labels[1], class_names, divided=has_test)
        return own.to_dataset(IN_MEMORY, "data", found)
    train, test = (to_image_layout(x).astype(np.float32, copy=False) for x in inputs)
    channels, notes = train.shape[-1], [] if has_test else [splits.describe_by_class("data")]
    if has_test and inputs[0] is inputs[1]:
        test, notes = train, [splits.ON_TRAINING]
    return FloatDataset(
        IN_MEMORY,
        train_images=train,
        train_labels=labels[0],
        test_images=test,
        test_labels=labels[1],
        num_classes=len(class_names),
        mean=(0.0,) * channels,
        std=(1.0,) * channels,
        scale=1.0,
        class_names=class_names,
        notes=tuple(notes),
        train_origins=Origins(rows[0]),
        # Negative numbers tell the rows of x_test from those that are held out of x_train.
        test_origins=Origins(~rows[1] if has_test else rows[1]),
        drawn_test=not has_test,
    )


def locate(origins: Origins, position: int) -> str:
    """Returns where a user finds an example of a `FloatDataset`."""
    row = origins.files[position]
    return f"row {~row} of x_test" if row < 0 else f"row {row} of x_train"


def _split_arguments(data: Any) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """The inputs and the labels of the training split, and of the test split if there is one."""
    if not isinstance(data, tuple | list) or len(data) not in (2, 4):
        raise ValueError(f"data is a {type(data).__name__} of an unknown form. {_FORMS}")
    parts: Sequence[Any] = data
    if len(data) == 2 and all(isinstance(part, tuple) and len(part) == 2 for part in data):
        parts = (*data[0], *data[1])  # The form of Keras.
    missing_values.refuse_masked("data", parts)
    _check_columns(parts[0], parts[-2])
    inputs = [np.asarray(x) for x in parts[::2]]
    if splits.are_same(parts[0], parts[-2]):
        inputs[-1] = inputs[0]
    labels = [np.asarray(y) for y in parts[1::2]]
    for name, y in zip(("y_train", "y_test"), labels, strict=False):
        _check_labels_exist(name, y)
    # pandas stores strings as objects.
    labels = [y.astype(str) if y.dtype == object else y for y in labels]
    for split, x, y in zip(("train", "test"), inputs, labels, strict=False):
        if x.shape[:1] != y.shape[:1] or x.ndim not in (2, 3, 4) or not x.size:
            raise ValueError(
                f"x_{split} has shape {list(x.shape)} and y_{split} has shape {list(y.shape)}, but "
                f"they must be [n, D], [n, H, W] or [n, H, W, C], and [n]. {_FORMS}"
            )
        if x.dtype.kind not in "buif":
            raise ValueError(f"x_{split} has dtype {x.dtype}. Convert it to float32.")
        if x.dtype.kind == "f":
            missing_values.refuse_missing(f"x_{split}", x)
            with jax.enable_x64(False):  # As in training.
                missing_values.refuse_overflow(f"x_{split}", x)
    if inputs[0].shape[1:] != inputs[-1].shape[1:]:
        raise ValueError(
            f"x_train has shape {list(inputs[0].shape)} and x_test has shape "
            f"{list(inputs[-1].shape)}. All samples must have the same shape."
        )
    if _are_pixels(inputs[0]) != _are_pixels(inputs[-1]):
        raise ValueError(
            f"x_train has dtype {inputs[0].dtype} and x_test has dtype {inputs[-1].dtype}. Pass both "
            "as integer pixels from 0 to 255, or both as floats."
        )
    return inputs, labels


def _check_columns(train: Any, test: Any) -> None:
    """Tables become arrays by position, so their columns must agree."""
    of_train, of_test = (trees.pandas_labels(x)[1:] for x in (train, test))
    if not (of_train and of_test) or of_train == of_test:
        return
    message = (
        f"x_train and x_test have different columns: {of_train[0]!s:.200} and {of_test[0]!s:.200}. "
        "Columns are matched by position, so select the same ones in the same order."
    )
    if set(of_train[0]) == set(of_test[0]):
        raise ValueError(message)
    messages.warn(message)  # The columns may only have other names.


def _check_labels_exist(name: str, y: np.ndarray) -> None:
    """Otherwise, a gap among texts would become a class with the name "nan" or "None"."""
    if y.ndim != 1 or y.dtype.kind not in "fOU":
        return
    for row, label in enumerate(y.tolist()):
        if label is None or str(label) in missing_values.MISSING_TEXTS:
            raise ValueError(
                f"{name} has a missing label in row {row}. Remove the examples without a label, and "
                "pass the others as integers or strings."
            )


def _are_pixels(x: np.ndarray) -> bool:
    return x.ndim > 2 and x.dtype.kind in "iu" and x.min() >= 0 and x.max() <= 255


def to_image_layout(x: Any) -> Any:
    """Reshapes `[n, D]`, `[n, H, W]` or `[n, C, H, W]` to `[n, H, W, C]`."""
    return x[:, None, None, :] if x.ndim == 2 else arrays.rows_first(x)


def has_float_inputs(config: Config, dataset: Dataset | StreamedDataset | DatasetInfo) -> bool:
    """Whether a run was given floats, which are not normalised, instead of pixels."""
    unchanged = dataset.scale == 1 and set(dataset.mean) == {0} and set(dataset.std) == {1}
    return config.dataset == IN_MEMORY and unchanged


def fit_model(model: Any, config: Config, dataset: Dataset | StreamedDataset | DatasetInfo) -> Any:
    """Returns the model in the form that reads the inputs of a dataset."""
    if not has_float_inputs(config, dataset) or dataset.image_shape[:2] != (1, 1):
        return model
    if models.is_built_in(model):
        raise ValueError(
            f"{config.model} reads images, but the inputs are vectors [n, {dataset.image_shape[2]}]. "
            "Reshape them to [n, H, W, C], or pass your own module as `model`."
        )
    floats, tokens = VectorModel(model), VectorModel(model, reads_tokens=True)
    if _accepts(floats, dataset.image_shape) or not _accepts(tokens, dataset.image_shape):
        return floats
    arrays = (dataset.train_images, dataset.test_images) if isinstance(dataset, Dataset) else ()
    if any((x != x.round()).any() or np.abs(x).max() >= _MAX_TOKEN for x in arrays):
        raise ValueError(
            f"{tokens.display_name} accepts only integer inputs. Pass whole numbers below "
            f"{_MAX_TOKEN:,}, or use make_train_step, which keeps the dtype of the inputs."
        )
    return tokens


def _accepts(model: VectorModel, shape: tuple[int, ...]) -> bool:
    def forward(inputs: jax.Array) -> Any:
        return model.apply(model.init(jax.random.key(0), inputs), inputs)

    try:
        jax.eval_shape(forward, jax.ShapeDtypeStruct((1, *shape), np.float32))
    except Exception:  # If neither dtype works, building the run reports the model's error.
        return False
    return True


def check_settings(config: Config, dataset: Dataset | StreamedDataset) -> None:
    """Raises ValueError for settings that need pixels, if the dataset has none."""
    if not isinstance(dataset, FloatDataset):
        return
    needs_pixels = {
        "A pretrained model": pretrained.source_of(config.model),
        "feature_shift": config.feature_shift,
        "domain": config.domain,
        "Augmentation": config.augment != "none" and dataset.image_shape[:2] == (1, 1),
    }
    for subject, is_used in needs_pixels.items():
        if is_used:
            raise ValueError(
                f"{subject} requires images with pixels from 0 to 255. Pass the inputs as uint8 "
                "[n, H, W, C]."
            )


def names_other_data(config: Config, name: str) -> bool:
    """Whether `config.dataset` is a built-in dataset, although the run's data have another name."""
    source = datasets.REGISTRY.get(config.dataset)
    if source is None or config.dataset in (*OWN, "hub"):
        return False
    return name != config.dataset and source.load.__module__.startswith("ccl_jax.")


def as_in_memory(config: Config) -> Config:
    """Returns the settings of a run whose data were passed as arrays."""
    return config.replace(dataset=IN_MEMORY, data_dir=None)
