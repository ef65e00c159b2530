"""Builds the PyTorch, Linen or NNX model of the setting `model=FILE.py:NAME`."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

from flax import linen as nn

from ccl_jax import models
from ccl_jax.models import model_files, nnx_models
from ccl_jax.runs.adapters.images import torch_model
from ccl_jax.runs.config import Config


def check_settings(config: Config) -> None:
    """Raises ValueError unless NAME can be called with these settings. It is not called."""
    _bind(config, num_classes=2)


def make(config: Config, num_classes: int) -> Any:
    """Returns the model with Linen's interface."""
    build, needs_rngs = _bind(config, num_classes)
    _, name = model_files.split(config.model)
    if needs_rngs:
        model = nnx_models.NnxModel(lambda rngs: build(rngs=rngs), name)
        if nnx_models.is_module_class(type(model.abstract_module())):
            return model
        raise ValueError(f"{config.model} has the argument rngs, so it must build an NNX module.")
    with torch_model.seeded(config.seed):
        module = build()
    if models.is_torch_class(type(module)):
        return torch_model.TorchModel(build, name, config.seed)
    if isinstance(module, nn.Module):
        return module
    if nnx_models.is_module_class(type(module)):
        raise ValueError(
            f"{config.model} builds an NNX module whose weights do not depend on --seed. Give {name} "
            "an argument rngs, and pass it to the layers."
        )
    raise ValueError(
        f"{config.model} returns a {type(module).__name__}. Return a torch.nn.Module, a "
        "flax.linen.Module or a flax.nnx.Module."
    )


def _bind(config: Config, num_classes: int) -> tuple[Callable[..., Any], bool]:
    """Returns NAME with its number of classes, and whether it also takes `rngs`."""
    for setting in ("norm", "dtype", "train"):
        if (value := getattr(config, setting)) != getattr(Config, setting):
            raise ValueError(
                f"--{setting}={value} does not apply to a model from a file. Remove --{setting}, and "
                f"make that choice in {model_files.split(config.model)[0]}."
            )
    build = model_files.builder(config.model)
    kind = type(build)
    is_module = models.is_torch_class(kind) or nnx_models.is_module_class(kind)
    is_instance = is_module or isinstance(build, nn.Module) or not callable(build)
    if is_instance and not isinstance(build, type):
        raise ValueError(
            f"{config.model} is an instance of {kind.__name__}. Name a class, or a function that "
            "builds a new model."
        )
    takes = nnx_models.parameters_of(build)
    takes_any = any(x.kind is x.VAR_KEYWORD for x in takes.values())
    required = [
        name
        for name, x in takes.items()
        if x.default is inspect.Parameter.empty and x.kind not in (x.VAR_POSITIONAL, x.VAR_KEYWORD)
    ]
    if missing := [name for name in required if name not in ("num_classes", "rngs")]:
        raise ValueError(
            f"{config.model} requires the argument {missing[0]}, but receives only num_classes. Add "
            "a function to the file that builds the model, and name that function."
        )
    if takes_any or "num_classes" in takes:
        build = functools.partial(build, num_classes=num_classes)
    return build, "rngs" in takes
