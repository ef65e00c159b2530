"""Batch, group, instance and layer normalization, in forms that XLA computes fast."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import torch
from torch.nn import functional

from ccl_jax import lowering


def _batch_norm(
    x: Any,
    running_mean: Any,
    running_var: Any,
    weight: Any = None,
    bias: Any = None,
    training: bool = False,
    momentum: Any = 0.1,
    eps: float = 1e-5,
) -> torch.Tensor:
    """`functional.batch_norm`. torchax does not update the running statistics."""
    env = x._env
    arrays = env.t2j_iso((x, weight, bias, running_mean, running_var))
    y, statistics = env.j2t_iso(_of_arrays(*arrays, training, env.t2j_iso(momentum), eps))
    for running, new in zip((running_mean, running_var), statistics, strict=False):
        running.copy_(new)
    return y


@functools.partial(jax.jit, static_argnums=(5, 7), inline=True)
def _of_arrays(
    x: jax.Array,
    scale: Any,
    shift: Any,
    running_mean: Any,
    running_var: Any,
    training: bool,
    momentum: Any,
    eps: float,
) -> tuple[jax.Array, tuple[jax.Array, ...]]:
    """Returns the result of batch norm, and its running statistics if they change."""
    wide, scale, shift = _channels_last(x, scale, shift)
    statistics: tuple[jax.Array, ...] = ()
    if not training:
        y = (wide - running_mean) * (scale * jax.lax.rsqrt(running_var + eps)) + shift
    else:
        y, (mean, variance) = _normalize(wide, scale, shift, None, eps)
        if running_mean is not None:
            count = math.prod(wide.shape[:-1])
            pairs = (running_mean, mean), (running_var, variance * (count / max(count - 1, 1)))
            statistics = tuple(old + momentum * (new.ravel() - old) for old, new in pairs)
    return jnp.moveaxis(y.astype(x.dtype), -1, 1), statistics


def _channels_last(x: jax.Array, scale: Any, shift: Any) -> tuple[jax.Array, ...]:
    """Returns the inputs, the scale and the shift with at least 32 bits."""
    dtype, shape = jnp.promote_types(x.dtype, jnp.float32), (*[1] * (x.ndim - 1), x.shape[1])
    return (
        _with_stored_gradient(jnp.moveaxis(x, 1, -1)).astype(dtype),
        jnp.ones(shape, dtype) if scale is None else scale.astype(dtype).reshape(shape),
        jnp.zeros(shape, dtype) if shift is None else shift.astype(dtype).reshape(shape),
    )


def _mean(x: jax.Array, groups: int | None) -> jax.Array:
    """Averages over each sample's groups of channels, or without groups over the batch."""
    if groups is None:
        return x.mean(range(x.ndim - 1), keepdims=True)
    of_channels = x.mean(range(1, x.ndim - 1), keepdims=True)
    of_groups = of_channels.reshape(len(x), groups, -1).mean(axis=-1)
    return jnp.repeat(of_groups, x.shape[-1] // groups, axis=-1).reshape(of_channels.shape)


@functools.partial(jax.custom_jvp, nondiff_argnums=(3, 4))
def _normalize(x: jax.Array, scale: Any, shift: Any, groups: int | None, eps: float) -> Any:
    """Returns the result, and the mean and variance, which have no derivative."""
    mean = _mean(x, groups)
    variance = _mean(jnp.square(x - mean), groups)
    return (x - mean) * (scale * jax.lax.rsqrt(variance + eps)) + shift, (mean, variance)


@_normalize.defjvp
def _normalize_jvp(groups: int | None, eps: float, values: Any, tangents: Any) -> Any:
    """In this form, the backward pass needs only two sums over the pixels."""
    (x, scale, shift), (dx, dscale, dshift) = values, tangents
    y, (mean, variance) = _normalize(x, scale, shift, groups, eps)
    inverse = jax.lax.rsqrt(variance + eps)
    standardized, factor = (x - mean) * inverse, scale * inverse
    dy = factor * dx + (dshift - factor * _mean(dx, groups))
    dy += standardized * (dscale - factor * _mean(dx * standardized, groups))
    return (y, (mean, variance)), (dy, (jnp.zeros_like(mean), jnp.zeros_like(variance)))


def _group_norm(
    x: Any, num_groups: int, weight: Any = None, bias: Any = None, eps: float = 1e-5
) -> torch.Tensor:
    """`functional.group_norm`. torchax's reshape would keep images from staying channels last."""
    y, _ = _normalize(*_channels_last(*x._env.t2j_iso((x, weight, bias))), num_groups, eps)
    return x._env.j2t_iso(jnp.moveaxis(y.astype(x.jax().dtype), -1, 1))


def _instance_norm(
    x: Any,
    running_mean: Any = None,
    running_var: Any = None,
    weight: Any = None,
    bias: Any = None,
    use_input_stats: bool = True,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> torch.Tensor:
    """`functional.instance_norm`, which is group norm with one channel in each group."""
    if not use_input_stats:
        return _batch_norm(x, running_mean, running_var, weight, bias, eps=eps)
    if running_mean is not None:
        pixels = x.detach().flatten(2)
        running_mean.lerp_(pixels.mean(2).mean(0), momentum)
        running_var.lerp_(pixels.var(2).mean(0), momentum)
    return _group_norm(x, x.shape[1], weight, bias, eps)


def average_cumulatively(layer: Any, inputs: Any) -> None:
    """A forward pre-hook for batch norm without momentum, which would read its counter in Python."""
    layer.momentum = 1 / (layer.num_batches_tracked + 1.0)


def _layer_norm(
    x: Any, normalized_shape: Any, weight: Any = None, bias: Any = None, eps: float = 1e-5
) -> torch.Tensor:
    """`functional.layer_norm`. XLA would recompute its gradient in every earlier residual block."""
    x = x.apply_jax(_with_stored_gradient)
    return torch.ops.aten.native_layer_norm(x, normalized_shape, weight, bias, eps)[0]


@jax.custom_gradient
def _with_stored_gradient(x: jax.Array) -> Any:
    """The identity, whose gradient XLA computes only once."""
    return x, lambda gradient: lowering.unfused(jnp.copy, gradient)


OPERATIONS: dict[Any, Callable[..., Any]] = {
    functional.batch_norm: _batch_norm,
    functional.group_norm: _group_norm,
    functional.instance_norm: _instance_norm,
    functional.layer_norm: _layer_norm,
}
