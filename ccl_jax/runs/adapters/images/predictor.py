"""Applies the trained models of a run on images."""

import functools
import shlex
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from tqdm import tqdm

from ccl_jax import models
from ccl_jax._core import launcher
from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.data.missing_values import refuse_missing
from ccl_jax.models import finetuning, preprocessing
from ccl_jax.models.finetuning import FineTuned, Model
from ccl_jax.runs import preparation
from ccl_jax.runs.adapters.images import in_memory
from ccl_jax.runs.adapters.images.model import Prepare, binder, images_per_pass
from ccl_jax.runs.config import IN_MEMORY
from ccl_jax.runs.loaded_run import LoadedRun, Predictor
from ccl_jax.runs.preparation import python_objects
from ccl_jax.runs.storage import unsaved
from ccl_jax.training import FunctionalModel
from ccl_jax.training.library.parameters import Layout

PyTree = Any

Apply = Callable[[dict[str, PyTree], jax.typing.ArrayLike], tuple[jax.Array, jax.Array]]

# Resizing can move a pixel beyond its range by this fraction.
_ROUNDING = 1e-3


def make_apply(model: Model, info: DatasetInfo) -> Apply:
    """Returns a function from one model's variables and `[n, H, W, C]` pixels to features and logits.

    It is compiled once for each number of images.
    """
    (_, frozen), bind = finetuning.divide(model), binder(model)

    def apply(variables: dict[str, PyTree], images: Any) -> tuple[jax.Array, jax.Array]:
        size = min(images_per_pass(), max(1, len(images)))
        return _in_batches(bind, Prepare(info), size, frozen, variables, images)

    return apply


@functools.partial(jax.jit, static_argnums=(0, 1, 2))
def _in_batches(
    bind: Callable[[PyTree], FunctionalModel],
    prepare: Prepare,
    size: int,
    frozen: PyTree,
    variables: dict[str, PyTree],
    images: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    model, state = bind(frozen), dict(variables)
    params = state.pop("params")
    padded = jnp.pad(images, [(0, -len(images) % size), (0, 0), (0, 0), (0, 0)])
    batches = padded.reshape(-1, size, *images.shape[1:])
    outputs = jax.lax.map(
        lambda batch: model.evaluate(params, state, prepare(batch, None)), batches
    )
    return jax.tree.map(lambda x: x.reshape(-1, x.shape[-1])[: len(images)], outputs)


class ImagePredictor(Predictor):
    """A classifier of images, or of arrays that are stored as images. `Predictor` has the attributes."""

    dataset: DatasetInfo

    def __init__(self, model: Model, dataset: DatasetInfo) -> None:
        self.name, self.model, self.dataset = dataset.name, model, dataset
        with jax.enable_x64(False):  # As in training.
            self.shapes = models.shapes(model, dataset.image_shape)
        self.layout = Layout(self.shapes[0], None)
        self.frozen = self.layout.frozen(self.shapes[0])  # A pretrained model holds its own.
        self.apply = make_apply(model, dataset)

    @property
    def preprocessing(self) -> "preprocessing.Preprocessing":
        """Every step from an image file to the input of the model."""
        pixels = self.model.pixels if isinstance(self.model, FineTuned) else None
        return preprocessing.Preprocessing.of(self.dataset, pixels)

    def about(self) -> dict[str, Any]:
        normalisation = {"mean": self.dataset.mean, "std": self.dataset.std}
        return {"classes": list(self.dataset.class_names), "normalisation": normalisation}

    def predict(
        self, run: LoadedRun, inputs: Any, agent: int | None, check_scale: bool
    ) -> jax.Array:
        _, logits = self.features_and_logits(run, inputs, agent)  # First, as it checks the shape.
        images, scale = jnp.asarray(inputs), self.dataset.scale
        are_pixels = not in_memory.has_float_inputs(run.config, self.dataset)
        if check_scale and are_pixels and images.size and not isinstance(images, jax.core.Tracer):
            pixels = np.asarray(images)
            low, high = float(pixels.min()), float(pixels.max())
            are_fractions = 0 < high <= 1 + _ROUNDING < scale and pixels.dtype.kind not in "iu"
            if low < -_ROUNDING * scale or high > (1 + _ROUNDING) * scale or are_fractions:
                raise ValueError(
                    f"The pixels range from {low:g} to {high:g}, but {run.name} expects 0 to "
                    f"{scale:g}. Rescale or clip them to that range."
                )
        return jax.nn.softmax(logits)

    def features_and_logits(self, run: LoadedRun, inputs: Any, agent: int | None) -> Any:
        refuse_missing("The input", inputs)
        images, variables = self._checked(run, jnp.asarray(inputs)), run.variables(agent)
        with preparation.as_in_training(run.config):
            return self.apply(variables, images)

    def logits_of_all_agents(self, run: LoadedRun, inputs: Any, progress: bool) -> Any:
        refuse_missing("The input", inputs)
        images = self._checked(run, np.asarray(inputs))
        every_model = [run.consensus, *map(run.variables, range(run.config.agents))]
        logits = np.zeros((len(every_model), len(images), self.dataset.num_classes), np.float32)
        batch_size = min(images_per_pass(), max(1, len(images)))
        bar = tqdm(total=len(images), unit="image", leave=False, disable=None if progress else True)
        with bar, preparation.as_in_training(run.config):
            backbone, top = self._backbone_and_top
            for start in range(0, len(images), batch_size):
                batch = images[start : start + batch_size]
                # All batches have one shape, so that the model is compiled once.
                padding = [(0, batch_size - len(batch)), (0, 0), (0, 0), (0, 0)]
                features = backbone(jnp.asarray(np.pad(batch, padding)))
                for index, variables in enumerate(every_model):
                    _, outputs = top(variables, features)
                    logits[index, start : start + batch_size] = np.asarray(outputs)[: len(batch)]
                bar.update(len(batch))
        return logits[0], logits[1:]

    @functools.cached_property
    def _backbone_and_top(self) -> tuple[Callable[[jax.Array], jax.Array], Apply]:
        """The frozen layers that all agents share, and the layers above them."""
        model, info = self.model, self.dataset
        if not isinstance(model, FineTuned):
            return lambda images: images, self.apply
        model = model.with_frozen(jax.device_put(model.frozen))
        if not model.frozen_layers:
            return lambda images: images, make_apply(model, info)
        module: Any = model.module.clone(stop=model.frozen_layers)
        pixels: Any = model.pixels

        @jax.jit
        def frozen_layers(variables: PyTree, images: jax.Array) -> jax.Array:
            return module.apply(variables, pixels.prepare(Prepare(info)(images, None)))

        backbone = functools.partial(frozen_layers, model.frozen)
        outputs = jax.eval_shape(backbone, jax.ShapeDtypeStruct((1, *info.image_shape), np.uint8))
        unchanged = info._replace(image_shape=outputs.shape[1:], mean=(0.0,), std=(1.0,), scale=1.0)
        return backbone, make_apply(model.above(), unchanged)

    def _checked(self, run: LoadedRun, images: Any) -> Any:
        """The images as `[n, H, W, C]`. A run on arrays accepts the layouts that `train` does."""
        if isinstance(self.model, in_memory.VectorModel):
            width = self.dataset.image_shape[-1]
            if images.shape[1:] not in ((width,), self.dataset.image_shape):
                raise ValueError(
                    f"The inputs have shape {list(images.shape)}, but {run.name} was trained on "
                    f"vectors. Pass an array of shape [n, {width}]."
                )
        if run.config.dataset == IN_MEMORY and images.shape[1:] != self.dataset.image_shape:
            images = in_memory.to_image_layout(images)
        *size, channels = self.dataset.image_shape
        shapes = [(*size, channels), (self.dataset.side, self.dataset.side, channels)]
        if images.ndim != 4 or images.shape[1:] not in shapes:
            wanted = " or ".join(f"[n, {h}, {w}, {c}]" for h, w, c in dict.fromkeys(shapes))
            raise ValueError(
                f"The images have shape {list(images.shape)}, but {run.name} was trained on "
                f"{wanted}. Resize them and convert their channels to match{self._predict_hint(run)}."
            )
        return images

    def _predict_hint(self, run: LoadedRun) -> str:
        """Suggests the command that converts images, if it can load this run."""
        if (
            run.directory == unsaved.NOWHERE
            or "model" in python_objects.placeholders(run.config)
            or in_memory.has_float_inputs(run.config, self.dataset)
        ):
            return ""
        command = shlex.join([*launcher.words("predict"), f"--run={run.directory}"])
        return f", or use `{command} --images=PATH`, which converts images automatically"
