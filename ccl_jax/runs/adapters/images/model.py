"""The model of a run on images, and the form in which it reads them."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import lowering, models
from ccl_jax.data import augment
from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.devices import memory
from ccl_jax.models import finetuning, model_files, pretrained
from ccl_jax.runs.adapters.images import _from_file, in_memory, torch_model
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import backbones
from ccl_jax.training import FunctionalModel, as_functional

PyTree = Any


def make_model(config: Config, num_classes: int) -> finetuning.Model:
    """The network that each agent of a run trains."""
    if model_files.is_file(config.model):
        return _from_file.make(config, num_classes)
    if pretrained.source_of(config.model):
        return backbones.make_model(config, num_classes)
    if config.train != finetuning.ALL:
        raise ValueError(
            f"--train={config.train} requires a pretrained model, but {config.model} is not "
            "pretrained. Remove --train, or pass --model=hub:NAME."
        )
    return models.make(config.model, num_classes, norm=config.norm, dtype=jnp.dtype(config.dtype))


def torch_model_of(model: Any) -> "torch_model.TorchModel | None":
    """Returns the PyTorch model that a run's model is or wraps, if any."""
    inner = model.model if isinstance(model, in_memory.VectorModel) else model
    if models.is_built_in(inner):  # The answer needs no code of the adapter.
        return None
    return inner if isinstance(inner, torch_model.TorchModel) else None


def prepare_memory(
    model: finetuning.Model, image_shape: tuple[int, int, int], batch_size: int
) -> None:
    """Lets the C library keep what a large model's steps allocate (`devices.memory`)."""
    if models.forward_bytes(model, image_shape, batch_size) >= memory.LARGE:
        memory.share_main_heap()
        memory.keep_freed()


def check_logits(model: Any, image_shape: tuple[int, int, int], num_classes: int) -> None:
    """Raises ValueError unless a model returns one logit for each class of the data."""
    inputs = jax.ShapeDtypeStruct((1, *image_shape), jnp.float32)
    variables = models.shapes(model, image_shape)
    _, logits = jax.eval_shape(lambda *args: models.apply_eval(model, *args), *variables, inputs)
    if logits.shape[-1] != num_classes:
        raise ValueError(
            f"{models._name(model)} returns {logits.shape[-1]} logits, but the data have "
            f"{num_classes} classes. Give its last layer {num_classes} outputs, and return them "
            "after any features."
        )


def images_per_pass() -> int:
    """Images a forward pass: as many as a processor's caches hold, or keep an accelerator busy."""
    return 25 if lowering.platform() == "cpu" else 500


def binder(model: finetuning.Model) -> Callable[[PyTree], FunctionalModel]:
    """Returns `Learner.bind`. Runs of a built-in model get the same function, and share executables.

    A user's model may call a function that a notebook has redefined since, so each run traces it anew.
    """
    without_frozen, _ = finetuning.divide(model)
    return (_shared_binder if is_shared(model) else _binder)(without_frozen)


def is_shared(model: finetuning.Model) -> bool:
    """Whether runs can share the executables of a model."""
    return models.is_built_in(model) and models.is_built_in(getattr(model, "module", model))


def _binder(model: finetuning.Model) -> Callable[[PyTree], FunctionalModel]:
    def bind(frozen: PyTree) -> FunctionalModel:
        return dataclasses.replace(as_functional(finetuning.join(model, frozen)), module=model)

    return bind


_shared_binder = functools.lru_cache(maxsize=16)(_binder)


@dataclasses.dataclass(frozen=True)
class Prepare:
    """The `Learner.prepare` of images.

    Attributes:
      info: Their shape and normalisation.
      augmentation: The augmentation of training. Evaluations do not depend on it.
      has_views: Whether several views of an image lie along its height, of which the first is the
        original.
    """

    info: DatasetInfo
    augmentation: augment.Augmentation | None = dataclasses.field(default=None, compare=False)
    has_views: bool = False

    def __call__(self, images: jax.Array, key: jax.Array | None) -> jax.Array:
        info = self.info
        if key is not None and self.augmentation is not None:
            # Raw pixels are augmented, so that what a crop pads is black.
            images = self.augmentation(key, images.astype(jnp.float32))
        elif self.has_views:
            images = images[:, : info.image_shape[0]]
        else:
            images = augment.centre_crop(images, info.image_shape[:2])
        return augment.normalize(images, info.mean, info.std, info.scale)
