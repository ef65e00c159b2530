"""Fine-tuning in a run: its pretrained network, and what training sees of it."""

import dataclasses
import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.data import augment
from ccl_jax.data.dataset import Dataset, DatasetInfo, StreamedDataset
from ccl_jax.devices import hosts
from ccl_jax.models import finetuning, hub, pretrained
from ccl_jax.models.finetuning import FineTuned, Model, Pixels
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import activations, near_duplicates

AnyDataset = Dataset | StreamedDataset

# What frozen layers make of all images has to fit in memory.
MOST_BYTES = 4 << 30

# How many views of an image training sees, where these are few.
_VIEWS = {"none": 1, augment.FLIP_TURN: 8}

# Fields of a module that a run sets, or that Flax adds. They do not describe the checkpoint.
_SET_BY_RUN = ("num_classes", "dtype", "lora", "class_only", "first", "stop", "name", "parent")


class Seen(NamedTuple):
    """The model that the training step runs, and its inputs.

    In fine-tuning, these may be the upper layers and the cached outputs of the frozen lower layers.
    """

    model: Any
    dataset: AnyDataset


class Activations(Dataset):
    """A dataset with what layers have made of its images, `[n, h, w, channels]` float32.

    Of each training image there may be several views, one after another along the height.
    """

    def __post_init__(self) -> None:
        """These are no pixels, and the labels have been checked."""

    @property
    def image_shape(self) -> tuple[int, int, int]:
        """(h, w, channels) of one view."""
        return self.test_images.shape[1:]

    def augment(self, key: jax.Array, images: jax.Array) -> jax.Array:
        """Draws a view of each image."""
        views = images.reshape(len(images), -1, *self.image_shape)
        return images if views.shape[1] == 1 else augment.pick(key, views)


def make_model(config: Config, num_classes: int) -> FineTuned:
    """The pretrained network of a run with a new classifier; the settings say what is trained of it."""
    if config.norm is not None:
        raise ValueError(
            f"--norm={config.norm} cannot be used with the pretrained model {config.model}. Remove "
            "--norm."
        )
    if pretrained.source_of(config.model) != "hub":
        _load_once.cache_clear()  # There is no way to know whether a user's source has changed.
    found = _load(config, num_classes, finetuning.rank(config.train))
    return finetuning.fine_tune(found.module, found.variables, config.train, found.pixels)


def identity(config: Config, num_classes: int = 2) -> dict[str, str]:
    """Everything that determines what the pretrained model computes, but not where its files are.

    Returns:
      By name: a checksum of the weights, the preprocessing and the architecture's settings. Empty if the
      model is not pretrained. The result does not depend on `num_classes`; pass the run's number to
      reuse the model that it has loaded.
    """
    if not pretrained.source_of(config.model):
        return {}
    checkpoint = _load(config, num_classes)
    values: dict[str, Any] = {
        field.name: value
        for field in dataclasses.fields(checkpoint.module)
        if field.name not in _SET_BY_RUN
        and _is_plain(value := getattr(checkpoint.module, field.name))
    }
    values |= {
        "weights": checkpoint.checksum[:12],
        "image_size": checkpoint.image_size,
        "image_mean": [float(value) for value in checkpoint.mean],
        "image_std": [float(value) for value in checkpoint.std],
    }
    return {name: str(value) for name, value in values.items()}


def _is_plain(value: Any) -> bool:
    """Whether a value is printed the same way in every process."""
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    return isinstance(value, (int, float, str))


def library(config: Config, num_classes: int) -> str:
    """The library whose file layout the pretrained model has: "transformers" or "timm"."""
    return _load(config, num_classes).library


def keep_pixels(dataset: AnyDataset) -> AnyDataset:
    """Leaves it to a pretrained network to normalise images, as its checkpoint says."""
    channels = dataset.image_shape[2]
    return dataclasses.replace(dataset, mean=(0.0,) * channels, std=(1.0,) * channels)


def see(config: Config, model: Model, dataset: AnyDataset) -> Seen:
    """Skips the frozen layers below all that is trained, where an image always looks the same.

    What they make of the images is computed here, or was kept by an earlier run.
    """
    views = _VIEWS.get(config.augment, 0)
    changing = not views or config.feature_shift
    if not isinstance(model, FineTuned) or changing or isinstance(dataset, StreamedDataset):
        return Seen(model, dataset)
    network, layers = _load(config, dataset.num_classes), model.frozen_layers
    number = views * len(dataset.train_images) + len(dataset.test_images)
    if not layers or 4 * number * math.prod(activations.trace(network, layers)[1]) > MOST_BYTES:
        return Seen(model, dataset)
    features = activations_of(config, model.pixels, dataset, layers)
    if config.train == finetuning.HEAD and (warning := near_duplicates.describe(features)):
        hosts.note(f"warning: {warning}")
    return Seen(model.above(), features)


def computed(config: Config, dataset: DatasetInfo) -> tuple[tuple[int, ...], FineTuned | None]:
    """The shape of what a step sees, and the part of a pretrained network that sees it."""
    if not pretrained.source_of(config.model):
        return dataset.image_shape, None
    model = make_model(config, dataset.num_classes)
    if model.frozen_layers == 0 or config.augment not in _VIEWS:
        return dataset.image_shape, model
    _, shape = activations.trace(_load(config, dataset.num_classes), model.frozen_layers)
    return shape, model.above()


def activations_of(
    config: Config, pixels: Pixels | None, dataset: Dataset, layers: int
) -> Activations:
    """What so many layers make of the test images, and of the views of the training images."""
    train, network = dataset.train_images, _load(config, dataset.num_classes)
    if pixels is not None:  # A resumed run keeps the normalisation that it started with.
        network = network._replace(mean=pixels.mean, std=pixels.std)
    if _VIEWS.get(config.augment, 1) > 1:
        train = np.asarray(augment.orientations(jnp.asarray(train))).reshape(-1, *train.shape[1:])
    images = np.concatenate([train, dataset.test_images])
    found = activations.compute(network, layers, images, dataset.scale, config)
    made: dict[str, Any] = {**vars(dataset), "mean": (0.0,), "std": (1.0,), "scale": 1.0}
    shape = (len(dataset.train_images), -1, *found.shape[2:])
    made |= {"train_images": found[: len(train)].reshape(shape), "test_images": found[len(train) :]}
    return Activations(**made)


def _load(config: Config, num_classes: int, rank: int = 0) -> pretrained.Checkpoint:
    source, _, name = config.model.partition(":")
    version = hub.version(name) if source == "hub" else None
    model = f"hub:{hub.pin(name)}" if source == "hub" else config.model
    # Where blocks are trained, features of more than the class token would cost far more than they gain.
    class_only = config.train != finetuning.HEAD
    settings = (num_classes, rank, jnp.dtype(config.dtype), class_only)
    return _load_once((pretrained.REGISTRY[source], version), model, config.image_size, *settings)


@functools.lru_cache(maxsize=4)
def _load_once(version: Any, *settings: Any) -> pretrained.Checkpoint:
    """Runs share a loaded model until its files change or a notebook cell redefines its source."""
    del version  # Part of the cache key.
    return pretrained.load(*settings)
