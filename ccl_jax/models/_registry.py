"""Models by name, and the check that a model can read images of a given size."""

import contextlib
import functools
import inspect
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from flax import linen as nn

from ccl_jax import trees
from ccl_jax._core import jaxprs, messages
from ccl_jax._core import plain_layers as layer_mode
from ccl_jax._core.names import check_free, look_up, look_up_own
from ccl_jax.lowering import compiled_for
from ccl_jax.models import nnx_models
from ccl_jax.models._calls import _name, apply_eval, init, shared_by_runs
from ccl_jax.models.finetuning import Model
from ccl_jax.models.norm import NORMS

MODELS: dict[str, Callable[..., nn.Module]] = {}
"""The builders by name. `_built_in` adds those of this package."""


def register(name: str) -> Callable[..., Any]:
    """Decorator that registers a model, so that `Config` and the commands accept its name.

    The model is a Linen or NNX class, or a function that builds a module. It is called with the keyword
    arguments `num_classes` and `dtype`, and with `norm` if that setting is given. An NNX model also
    gets `rngs`, and may omit `dtype`. The module maps images to `(features, logits)`.

    Args:
        name: The name of the model.

    Returns:
        A decorator that returns its argument unchanged.

    Raises:
        ValueError: If another Python module has registered a model of this name.

    Example:
        >>> @ccl_jax.models.register("nnx-mlp")
        ... class MLP(nnx.Module):
        ...     def __init__(self, num_classes, rngs):
        ...         self.hidden = nnx.Linear(64, 32, rngs=rngs)
        ...         self.head = nnx.Linear(32, num_classes, rngs=rngs)
        ...     def __call__(self, images):
        ...         features = nnx.relu(self.hidden(images.reshape(len(images), -1)))
        ...         return features, self.head(features)
        >>> model = ccl_jax.models.make("nnx-mlp", num_classes=10)
        >>> params, _ = ccl_jax.models.init(model, jax.random.key(0), (8, 8, 1))
        >>> params["head"]["kernel"].shape
        (32, 10)
    """

    def enter(build: Callable[..., nn.Module]) -> Callable[..., nn.Module]:
        check_free("model", name, build.__module__, MODELS)
        MODELS[name] = build
        return build

    return enter


@messages.python_names()
def make(
    name: str, num_classes: int, *, norm: str | None = None, dtype: jnp.dtype = jnp.float32
) -> nn.Module:
    """Builds a built-in or registered model.

    Args:
        name: "digits-cnn", "lenet5", "mobilenetv2", "resnet8", "resnet20", "resnet18", "resnet34",
            "resnet50", "vgg11", or the name of a registered model.
        num_classes: The number of logits, at least 1.
        norm: The normalization, one of `models.NORMS`. None selects the published one: "none" for
            LeNet-5, otherwise "evonorm".
        dtype: The compute type, such as bfloat16. Parameters, features and logits are float32.

    Returns:
        A module that maps images `[batch, H, W, C]` to `(features [batch, F], logits [batch, classes])`.

    Raises:
        ValueError: If the name or the normalization is unknown, `num_classes` is below 1, or the model
            lacks one of these fields.

    Example:
        >>> model, images = ccl_jax.models.make("lenet5", num_classes=10), jnp.zeros((2, 28, 28, 1))
        >>> variables = jax.jit(model.init)(jax.random.key(0), images)
        >>> features, logits = jax.jit(model.apply)(variables, images)
        >>> features.shape, logits.shape
        ((2, 84), (2, 10))
    """
    build = look_up_own("model", name, MODELS)
    if norm is not None:
        look_up("norm", norm, dict.fromkeys(NORMS))
    if num_classes < 1:
        raise ValueError(f"num_classes is {num_classes}, but must be at least 1.")
    options: dict[str, Any] = {"num_classes": num_classes, "dtype": dtype}
    options |= {} if norm is None else {"norm": norm}
    _refuse_torch(name, build, build)
    takes = nnx_models.parameters_of(build)
    free = any(parameter.kind is parameter.VAR_KEYWORD for parameter in takes.values())
    needs_rngs = "rngs" in takes and takes["rngs"].default is inspect.Parameter.empty
    is_nnx = nnx_models.is_module_class(build) or needs_rngs
    if is_nnx and "dtype" not in takes and jnp.dtype(dtype) == jnp.float32:
        del options["dtype"]
    for field in (*options, *["rngs"] * is_nnx):
        if not free and field not in takes:
            fix = "Remove --norm" if field == "norm" else "Add it to the module"
            raise ValueError(f"model {name} has no field {field}. {fix}.")
    if is_nnx:
        model: Any = nnx_models.NnxModel(
            lambda rngs: build(**options, rngs=rngs), name, num_classes
        )
        return model
    model = build(**options)
    _refuse_torch(name, build, type(model))
    return model


def is_torch_class(candidate: Any) -> bool:
    """Whether this is a subclass of `torch.nn.Module`; does not import PyTorch."""
    bases = candidate.__mro__ if isinstance(candidate, type) else ()
    return any(base.__module__.startswith("torch.nn.") for base in bases)


def _refuse_torch(name: str, build: Callable[..., Any], kind: Any) -> None:
    if is_torch_class(kind):
        raise ValueError(
            f"The model {name} is a PyTorch module, but models.register accepts only Flax modules. "
            f"Name its file instead, as in --model=FILE.py:{getattr(build, '__name__', 'NAME')}."
        )


def shapes(model: Model, image_shape: tuple[int, int, int]) -> tuple[dict, dict]:
    """Works out what `init` would return, and so whether the model can read such images at all.

    Args:
        model: a flax module as described above.
        image_shape: (H, W, C).

    Returns:
        params and model_state with shapes and types (`jax.ShapeDtypeStruct`) in place of arrays.

    Raises:
        ValueError: the images are too small for the model, or it cannot read them for another reason.
    """
    layer_mode.is_enabled()  # An invalid setting must not be reported as a fault of the model.
    try:
        return _shapes(model, image_shape)
    except (ValueError, TypeError, ArithmeticError) as error:
        size = " x ".join(map(str, image_shape))
        fitting = ", ".join(itertools.islice(_fitting(image_shape), 3)) or "of your own"
        raise ValueError(
            f"{_name(model)} cannot read images of {size} ({error}). Use a model for this size "
            f"({fitting}), or larger images."
        ) from error


def _shapes(model: Model, image_shape: tuple[int, int, int]) -> tuple[dict, dict]:
    with compiled_for("cpu"):  # Shapes are the same on all platforms, and JAX need not start.
        params, model_state = jax.eval_shape(lambda: init(model, jax.random.key(0), image_shape))
    if not all(x.size for x in jax.tree.leaves(params)):
        raise ValueError("they are too small: pooling leaves an empty feature map")
    return params, model_state


def _fitting(image_shape: tuple[int, int, int]) -> Iterator[str]:
    """The models that can read such images; to find out takes up to a second for each."""
    for name in MODELS:
        with contextlib.suppress(Exception):  # Whatever a model of a user's own says.
            _shapes(make(name, 2), image_shape)
            yield name


@shared_by_runs
def forward_bytes(model: Model, image_shape: tuple[int, int, int], batch_size: int) -> int:
    """How many bytes all operations of one forward pass give, as a measure of the memory of a step.

    Args:
        model: a flax module as described above.
        image_shape: (H, W, C).
        batch_size: images.

    Raises:
        ValueError: the model cannot read such images, see `shapes`, or returns something else than
            (features, logits).
    """
    images = jax.ShapeDtypeStruct((batch_size, *image_shape), jnp.float32)
    variables = shapes(model, image_shape)
    with compiled_for("cpu"):
        trace = jax.make_jaxpr(functools.partial(apply_eval, model), return_shape=True)
        program, outputs = trace(*variables, images)
    _check_outputs(model, outputs, batch_size)

    def size(equation: Any) -> int:
        return 0 if equation.primitive is layer_mode.marker else jaxprs.result_bytes(equation)

    return jaxprs.activation_bytes(program, size)


def _check_outputs(model: Model, outputs: Any, batch_size: int) -> None:
    """Makes sure that a model has returned (features, logits), as far as shapes tell."""
    name, classes = _name(model), getattr(model, "num_classes", None)
    if not isinstance(outputs, (tuple, list)) or len(outputs) != 2:
        is_ = (
            f"{len(outputs)} values" if isinstance(outputs, (tuple, list)) else trees.form(outputs)
        )
        raise ValueError(f"{name} returns {is_}; a model must return (features, logits)")
    for what, x, last in zip(("features", "logits"), outputs, ("F", classes), strict=True):
        size = jnp.shape(x)
        fits = len(size) == 2 and size[0] == batch_size and last in ("F", None, size[-1])
        if not fits or not jnp.issubdtype(jnp.result_type(x), jnp.floating):
            raise ValueError(
                f"{name} returns {what} {trees.form(x)}; a model must return (features, logits), "
                f"which are floating-point arrays: features [{batch_size}, F] and logits "
                f"[{batch_size}, {classes or 'classes'}]"
            )
