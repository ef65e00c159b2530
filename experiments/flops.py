"""Floating-point operations of a network's forward pass, and of a training step.

`forward` counts convolutions and matrix products in the traced program: what could run at the rate of a
matrix product, for speeds. `forward_by_xla` has XLA's count of everything, for modelled time. Both are
the same on every machine: a CPU's faster ways of a convolution, with more operations, do not count.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core

from ccl_jax import lowering, models
from ccl_jax._core import jaxprs
from ccl_jax.models.finetuning import FineTuned
from ccl_jax.models.kernels.convolution import as_defined
from ccl_jax.runs import preparation
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.training import Objective


@functools.cache
def forward(model: str, num_classes: int, image_shape: tuple[int, int, int]) -> int:
    """Of one image; two for a multiply-add, nothing else is counted."""
    # With any norm but "none", LeNet-5 spells its convolutions out.
    norm = "group" if model == "lenet5" else None
    apply, shapes = _forward(model, num_classes, image_shape, norm)
    with as_defined():
        return count(jax.make_jaxpr(apply)(*shapes).jaxpr)


@functools.cache
def forward_by_xla(
    model: str | FineTuned,
    num_classes: int,
    image_shape: tuple[int, int, int],
    norm: str | None = None,
) -> float:
    """Of one image, everything included; arguments as `forward`, with the model's normalisation.

    A pretrained network is given itself, as training sees it.

    JAX counts for CPUs only. Where `JAX_PLATFORMS` leaves these out, it is what `forward` counts.
    """
    apply, shapes = _forward(model, num_classes, image_shape, norm)
    try:
        cpu = jax.local_devices(backend="cpu")[0]
    except RuntimeError:
        return float(forward(model, num_classes, image_shape))
    with as_defined(), lowering.compiled_for("cpu"), jax.default_device(cpu):
        return float(jax.jit(apply).lower(*shapes).cost_analysis()["flops"])


def of_step(config: Config, num_classes: int, forward_flops: float) -> float:
    """Returns the operations of a step of the agent with the most neighbours.

    A gradient counts as three forward passes and a cross-feature as one. With SAM there are two
    gradients for each.

    Args:
      config: The settings, with a batch size other than 0.
      num_classes: The number of classes.
      forward_flops: The operations of the forward pass of one sample.
    """
    neighbors = int(preparation.make_topology(config).sparse.incoming.degrees.max())
    has_cross_gradients = Objects().make_algorithm(config).combine is not None
    objective = Objective(
        num_classes,
        config.lambda_m,
        config.lambda_d,
        feature_losses=config.feature_losses(),
        local_steps=config.local_steps,
        sam_rho=config.sam_rho,
        cross_neighbors=config.cross_neighbors,
    )
    passes = objective.passes(neighbors, has_cross_gradients, 1 / config.local_steps)
    return passes * config.batch_size * forward_flops


def count(jaxpr: jaxprs.Program) -> int:
    """Twice the multiply-adds of all convolutions and matrix products in a traced function."""
    return sum(map(_count, jaxpr.eqns))


def _count(eqn: core.JaxprEqn) -> int:
    if eqn.primitive.name == "dot_general":
        (contracted, _), _ = eqn.params["dimension_numbers"]
        depth = math.prod(eqn.invars[0].aval.shape[axis] for axis in contracted)
    elif eqn.primitive.name == "conv_general_dilated":
        # A kernel's input channels are those of one group.
        kernel, spec = eqn.invars[1].aval.shape, eqn.params["dimension_numbers"].rhs_spec
        depth = math.prod(kernel) // kernel[spec[0]]
    else:
        repeats = eqn.params["length"] if eqn.primitive.name == "scan" else 1
        return repeats * sum(map(count, jaxprs.nested(eqn)))
    return 2 * depth * math.prod(eqn.outvars[0].aval.shape)


def _forward(
    model: str | FineTuned, num_classes: int, image_shape: tuple[int, int, int], norm: str | None
) -> tuple[Callable[..., Any], tuple[Any, ...]]:
    """The forward pass of one image, and the shapes of its arguments."""
    made = models.make(model, num_classes, norm=norm) if isinstance(model, str) else model
    image = jax.ShapeDtypeStruct((1, *image_shape), jnp.float32)
    forward = lambda params, state, image: models.apply_eval(made, params, state, image)
    return forward, (*models.shapes(made, image_shape), image)
