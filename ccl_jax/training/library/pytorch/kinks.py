"""Operations whose derivative is undefined at some points, with PyTorch's choices there.

Training often reaches these points exactly, through padding, ReLU or weights that start at zero. One
example batch may not, so the comparison with PyTorch cannot be relied on to find a difference.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import torch

from ccl_jax import lowering

aten = torch.ops.aten


def _of_arrays(function: Callable[..., jax.Array]) -> Callable[..., torch.Tensor]:
    """Turns a function of arrays into one of tensors."""

    def of_tensors(x: Any, *arguments: Any, **options: Any) -> torch.Tensor:
        arguments, options = x._env.t2j_iso((arguments, options))
        return x.apply_jax(function, *arguments, **options)

    return of_tensors


def _relu(x: jax.Array) -> jax.Array:
    """`jax.nn.relu` has its own derivative, which would keep images from staying channels last."""
    return jnp.where(x <= 0, 0, x)


def _leaky_relu(x: jax.Array, negative_slope: Any = 0.01) -> jax.Array:
    return jnp.where(x > 0, x, negative_slope * x)


def _hardtanh(x: jax.Array, min_val: float = -1.0, max_val: float = 1.0) -> jax.Array:
    """Includes ReLU6. The gradient at the limits is zero."""
    return jnp.where(x <= min_val, min_val, jnp.where(x >= max_val, max_val, x))


def _hardsigmoid(x: jax.Array) -> jax.Array:
    return _hardtanh(x, -3, 3) / 6 + 0.5


def _clamp(x: jax.Array, min: Any = None, max: Any = None) -> jax.Array:
    """The gradient at the limits is one."""
    x = x if min is None else jnp.where(x < min, min, x)
    return x if max is None else jnp.where(x > max, max, x)


def _abs(x: jax.Array) -> jax.Array:
    return jnp.where(x == 0, 0, jnp.abs(x))


def _std(x: Any, dim: Any = None, *, correction: Any = None, keepdim: bool = False) -> torch.Tensor:
    """The gradient for equal values is zero instead of NaN."""
    variance = aten.var.correction(x, dim, correction=correction, keepdim=keepdim)
    return variance.apply_jax(lambda v: jnp.where(v == 0, 0, jnp.sqrt(jnp.where(v == 0, 1, v))))


def _extreme(
    find: Callable[..., jax.Array], x: Any, dim: int, keepdim: bool = False
) -> tuple[torch.Tensor, torch.Tensor]:
    """`max` or `min` along an axis. In torchax, equal values share the gradient."""
    places = find(x.jax(), axis=dim, keepdims=True)
    is_chosen = jax.lax.broadcasted_iota(places.dtype, x.shape, dim % x.ndim) == places
    values = jnp.where(is_chosen, x.jax(), 0).sum(dim, x.jax().dtype, keepdims=keepdim)
    return x._env.j2t_iso((values, places if keepdim else places.squeeze(dim)))


def _vector_norm(
    x: Any, ord: Any = 2, dim: Any = None, keepdim: bool = False, *, dtype: Any = None
) -> torch.Tensor:
    """In torchax, the gradient of a zero vector's norm is NaN. In PyTorch, it is zero."""

    def of_array(x: jax.Array) -> jax.Array:
        axes = tuple(dim or range(x.ndim))
        is_zero = jnp.all(x == 0, axes, keepdims=True)
        norms = jnp.linalg.vector_norm(jnp.where(is_zero, 1, x), axis=axes, keepdims=True, ord=ord)
        norms = jnp.where(is_zero, 0, norms)
        return norms if keepdim else norms.squeeze(axes)

    return x.to(dtype or x.dtype).apply_jax(of_array)


def _distances(x1: Any, x2: Any, p: float = 2.0, compute_mode: Any = None) -> torch.Tensor:
    """`torch.cdist`, with the gradient of `_vector_norm`."""
    # If XLA recomputed the inputs, the distance of a point to itself would not always be zero.
    x1, x2 = (x.apply_jax(functools.partial(lowering.unfused, jnp.copy)) for x in (x1, x2))
    return _vector_norm(x1.unsqueeze(-2) - x2.unsqueeze(-3), p, [-1])


OPERATIONS: dict[Any, Callable[..., Any]] = {
    torch.cdist: _distances,
    aten._prelu_kernel.default: _of_arrays(_leaky_relu),
    aten.abs.default: _of_arrays(_abs),
    aten.clamp.default: _of_arrays(_clamp),
    aten.clamp.Tensor: _of_arrays(_clamp),
    aten.clamp_max.default: _of_arrays(lambda x, limit: _clamp(x, None, limit)),
    aten.clamp_min.default: _of_arrays(_clamp),
    aten.hardsigmoid.default: _of_arrays(_hardsigmoid),
    aten.hardswish.default: _of_arrays(lambda x: x * _hardsigmoid(x)),
    aten.hardtanh.default: _of_arrays(_hardtanh),
    aten.leaky_relu.default: _of_arrays(_leaky_relu),
    aten.linalg_vector_norm.default: _vector_norm,
    aten.max.dim: functools.partial(_extreme, jnp.argmax),
    aten.min.dim: functools.partial(_extreme, jnp.argmin),
    aten.relu.default: _of_arrays(_relu),
    aten.std.correction: _std,
}
