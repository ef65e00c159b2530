"""Accepts the models that users pass, and checks for those that would be trained incorrectly."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from flax import linen as nn

from ccl_jax import models, trees
from ccl_jax._core import jaxprs
from ccl_jax.models import modes
from ccl_jax.training import FunctionalModel
from ccl_jax.training.library import arguments, equinox_models, speed, torch_models

PyTree = Any

_CONVERTERS = {
    "flax.nnx": "from_nnx(module)",
    "equinox": "from_equinox(module)",
    "torch.nn": "from_torch(module)",
}

# A message lists this many parameters.
_MOST_NAMED = 3


def as_functional(model: Any) -> FunctionalModel:
    """Converts an `apply_fn`. Only the `apply` of a Linen module has a separate training mode."""
    if isinstance(model, FunctionalModel):
        return model
    for package, converter in _CONVERTERS.items():
        # The transformations of Equinox return modules that wrap a function.
        if _is_module_of(package, model) and not hasattr(model, "__wrapped__"):
            raise ValueError(
                f"model is a {type(model).__name__}. Pass a function apply_fn(params, inputs), or the "
                f"first result of ccl_jax.{converter}."
            )
    if isinstance(model, nn.Module) or not callable(model):
        raise ValueError(
            f"model is a {type(model).__name__}. Pass a function apply_fn(params, inputs), or the "
            "first result of ccl_jax.from_nnx(module) or ccl_jax.from_linen(module, variables)."
        )

    module = _linen_module_of(model)
    # Built-in models have no dropout, and `check_params` refuses their batch statistics.
    has_modes = module is not None and not models.is_built_in(module) and models.has_modes(module)

    def train(params: PyTree, model_state: PyTree, inputs: PyTree, key: jax.Array) -> Any:
        if has_modes:
            return models.apply_train(module, *_collections(params), inputs, key)[0], model_state
        return model(params, inputs), model_state

    def evaluate(params: PyTree, model_state: PyTree, inputs: PyTree) -> PyTree:
        if has_modes:
            return models.apply_eval(module, *_collections(params), inputs)
        return model(params, inputs)

    return FunctionalModel(train, evaluate, module=module)


def for_step(model: FunctionalModel, is_classifier: bool) -> FunctionalModel:
    """Returns the model with fast convolutions, and a classifier also with checked outputs."""
    check = arguments.classifier_outputs if is_classifier else lambda outputs: outputs

    def train(*args: PyTree) -> tuple[PyTree, PyTree]:
        outputs, model_state = model.train(*args)
        return check(outputs), model_state

    def evaluate(*args: PyTree) -> PyTree:
        return check(model.evaluate(*args))

    if models.is_built_in(model.module):  # It has these kernels, and tracing it again is slow.
        return dataclasses.replace(model, train=train, evaluate=evaluate)
    return dataclasses.replace(
        model,
        train=speed.with_fast_convolutions(train),
        evaluate=speed.with_fast_convolutions(evaluate),
    )


def unnormalized_name(model: FunctionalModel) -> str | None:
    """Returns the name of a built-in model without normalisation; None for any other model."""
    module = model.module
    if module is None or not models.is_built_in(module) or getattr(module, "norm", "") != "none":
        return None
    names = (name for name, build in models.MODELS.items() if build is type(module))
    return next(names, type(module).__name__)


def mode_problems(module: Any, is_frozen: modes.IsFrozen) -> Iterator[str]:
    """Yields a warning if a module seems to have been left in evaluation mode."""
    if _is_module_of("equinox", module):
        return equinox_models.mode_problems(module, is_frozen)
    if _is_module_of("torch.nn", module):
        return torch_models.mode_problems(module)
    return models.mode_problems(module, is_frozen)


def check_frozen_statistics(statistics: list[str], is_frozen: modes.IsFrozen) -> None:
    """Raises ValueError if a frozen layer of an unknown type still updates its statistics."""
    for name in statistics:
        *layer, _ = name.removeprefix("batch_stats/").split("/")
        if is_frozen(layer):
            raise ValueError(
                f"The layer {'/'.join(layer)!r} is frozen, but training changes its statistics. Call it "
                "in evaluation mode, for example with use_running_average=True, or make it trainable."
            )


def check_params(params: PyTree) -> None:
    """Raises ValueError if the parameters include Linen's batch statistics."""
    if isinstance(params, Mapping) and "params" in params and "batch_stats" in params:
        raise ValueError(
            "params contains batch_stats, which would be trained by gradient descent like weights. "
            "Pass the results of ccl_jax.from_linen(module, variables) to make_train_step and init."
        )


def check_default_decay(forward: Callable[..., PyTree], params: PyTree, *args: PyTree) -> None:
    """Raises ValueError if weight decay would shrink parameters that the model uses as constants."""
    has_gradient = reach_outputs(forward, params, *args)
    if all(has_gradient):
        return
    program = jax.make_jaxpr(forward)(params, *args).jaxpr
    names = [
        f"params{jax.tree_util.keystr(path)}"
        for k, (path, _) in enumerate(jax.tree.leaves_with_path(params))
        if not has_gradient[k] and any(jaxprs.results_depend_on(program, [program.invars[k]]))
    ]
    if names:
        more = f" and {len(names) - _MOST_NAMED} more" if len(names) > _MOST_NAMED else ""
        raise ValueError(
            f"No gradient reaches {', '.join(names[:_MOST_NAMED])}{more}, but the algorithm's default "
            "weight decay shrinks all parameters. Freeze them with `trainable`, or set --weight_decay."
        )


def reach_outputs(forward: Callable[..., PyTree], params: PyTree, *args: PyTree) -> list[bool]:
    """Whether each leaf of `params` has a gradient of `forward(params, *args)` that can be nonzero."""

    def energy(params: PyTree, *args: PyTree) -> jax.Array:
        outputs = [x for x in jax.tree.leaves(forward(params, *args)) if arguments.is_float(x)]
        dtype = trees.sum_type(outputs)
        return sum(
            (jnp.square(jnp.abs(x).astype(dtype)).sum() for x in outputs), jnp.zeros((), dtype)
        )

    # JAX writes a gradient that is known to be zero as a constant, which depends on no input.
    program = jax.make_jaxpr(jax.grad(energy))(params, *args).jaxpr
    return jaxprs.results_depend_on(program, [*program.invars, *program.constvars])


def _is_module_of(package: str, model: Any) -> bool:
    return any(base.__module__.startswith(package) for base in type(model).__mro__)


def _linen_module_of(apply_fn: Any) -> Any:
    module = getattr(apply_fn, "__self__", None)
    is_linen = isinstance(module, nn.Module) and callable(module)
    return module if is_linen and apply_fn.__name__ == "apply" else None


def _collections(variables: Mapping[str, PyTree]) -> tuple[PyTree, dict[str, PyTree]]:
    others = dict(variables)
    return others.pop("params", {}), others
