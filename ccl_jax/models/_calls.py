"""Initializes and applies any Flax module, in training mode or in evaluation mode."""

import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
from flax import errors
from flax import linen as nn

from ccl_jax._core import plain_layers as layer_mode
from ccl_jax.lowering import uses_cpu_kernels
from ccl_jax.models import kernels, modes, nnx_models
from ccl_jax.models.finetuning import FineTuned, Model

Made = TypeVar("Made")


def is_built_in(model: Model) -> bool:
    """Whether a model's class is one of this package, and not a user's own."""
    in_package = type(model).__module__.startswith(f"{__package__}.")
    return in_package and not isinstance(model, nnx_models.NnxModel)


def _name(model: Any) -> str:
    """What messages call a model; an adapter gives the name of the module that it wraps."""
    return getattr(model, "display_name", type(model).__name__)


def shared_by_runs(fn: Callable[..., Made]) -> Callable[..., Made]:
    """Decorator that remembers `fn(model, ...)` of built-in models, so that runs trace it once.

    A user's model may have changed since the last run, and a pretrained one is too large to keep.
    """
    cached = functools.lru_cache(maxsize=8)(fn)

    @functools.wraps(fn)
    def call(model: Model, *args: Any, **named: Any) -> Made:
        try:
            hash((model, args, *named.values()))
        except TypeError:
            return fn(model, *args, **named)
        shared = isinstance(model, nn.Module) and is_built_in(model)
        shared = shared and not layer_mode.is_enabled()  # Plain layers trace differently.
        return (cached if shared else fn)(model, *args, **named)

    return call


def init(model: Model, key: jax.Array, image_shape: tuple[int, ...]) -> tuple[dict, dict]:
    """Draws one agent's parameters.

    Args:
        model: a flax module as described above.
        key: a key of jax.random.key.
        image_shape: (H, W, C).

    Returns:
        params: float32 tree.
        model_state: the other collections, {"batch_stats": ...} with batch norm, else {}.

    Raises:
        ValueError: image_shape is not three positive sizes.
    """
    if len(image_shape) != 3 or min(image_shape) < 1:
        raise ValueError(
            f"image_shape is {image_shape}. Pass (height, width, channels), each >= 1."
        )
    if isinstance(model, FineTuned):
        return model.start, {}
    # Compiled, so that the forward pass, whose result nobody reads, is never run.
    draw = jax.jit(
        lambda key: model.init(key, jnp.zeros((1, *image_shape)), **_train(model, False))
    )
    variables = dict(draw(key))
    return variables.pop("params"), variables


def apply_train(
    model: Model,
    params: Any,
    model_state: Mapping,
    images: jax.Array,
    key: jax.Array | None = None,
) -> tuple[tuple[jax.Array, jax.Array], dict]:
    """Features and logits in training mode: batch norm uses and records this batch's statistics.

    Args:
        model: a flax module as described above.
        params: one agent's parameters.
        model_state: one agent's other collections.
        images: [batch, H, W, C].
        key: for dropout.

    Returns:
        (features [batch, F], logits [batch, classes]), and the new model_state.
    """
    options = {"mutable": list(model_state), **_train(model, True)}
    if key is not None:
        options["rngs"] = {"dropout": key}
    outputs, new_state = _apply(model, {"params": params, **model_state}, images, options)
    return outputs, dict(new_state)


def apply_eval(
    model: Model, params: Any, model_state: Mapping, images: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Features and logits in evaluation mode: nothing is recorded; arguments as in `apply_train`.

    Returns:
        features [batch, F], logits [batch, classes].
    """
    variables = {"params": params, **model_state}
    return _apply(for_evaluation(model), variables, images, _train(model, False))


def for_evaluation(model: Any) -> Any:
    """Switches a Linen module whose mode is an attribute; returns any other model unchanged."""
    switched = {name: not value for name, value in _mode_attributes(model, True).items()}
    return model.clone(**switched) if switched else model


def _apply(model: Model, variables: dict, images: jax.Array, options: dict[str, Any]) -> Any:
    forward = lambda variables, images: model.apply(variables, images, **options)
    # Models of users may have layers of flax or JAX, whose convolutions are slow there.
    if uses_cpu_kernels() and not is_built_in(model):
        forward = kernels.with_own_convolutions(forward)
    try:
        return forward(variables, images)
    except errors.InvalidRngError as error:
        raise ValueError(
            f"{_name(model)} draws random numbers outside of training. Add an argument `train` to "
            "its __call__, and write nn.Dropout(rate, deterministic=not train)."
        ) from error


def _train(model: Model, train: bool) -> dict[str, Any]:
    """The argument that selects the mode, such as `train`, for modules that take one."""
    call = type(model).__call__ if callable(model) else type(model).apply  # Adapters have no call.
    return modes.mode_arguments(call, train)


def _mode_attributes(model: Model, train: bool) -> dict[str, bool]:
    """The attributes that put a Linen module without a mode argument into one of the modes."""
    if not isinstance(model, nn.Module) or not callable(model) or _train(model, True):
        return {}
    in_mode = {name: value == train for name, value in modes.IN_TRAINING.items()}
    return {name: value for name, value in in_mode.items() if vars(model).get(name) is value}


def has_modes(module: nn.Module) -> bool:
    """Whether `apply_train` and `apply_eval` call a Linen module in different modes."""
    return bool(_train(module, True) or _mode_attributes(module, True))


def mode_problems(model: Any, is_frozen: modes.IsFrozen = modes.nothing_frozen) -> Iterator[str]:
    """Yields a warning if a Flax module is in evaluation mode, which its user may have intended."""
    if isinstance(model, nnx_models.NnxModel):
        model = model.abstract_module()
    if nnx_models.is_module_class(type(model)):
        yield from nnx_models.mode_problems(model, is_frozen)
    for name, value in _mode_attributes(model, False).items():
        yield (
            f"{_name(model)} has the attribute {name}={value}, so it stays in evaluation mode during "
            f"training. If you did not intend this, pass {name}={not value}. Evaluation then sets it "
            f"to {value}."
        )
