"""The operations that torchax lacks, computes differently from PyTorch, or computes slowly."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import torch
from torch.nn import functional
from torchax.ops import jaten

from ccl_jax import lowering
from ccl_jax.models.kernels import products

aten = torch.ops.aten


def _linear(input: Any, weight: Any, bias: Any = None) -> torch.Tensor:
    """`functional.linear`. In torchax, the gradient of large weights is transposed in every step."""
    x, matrix, shift = input._env.t2j_iso((input, weight, bias))
    if weight.requires_grad and lowering.uses_cpu_kernels():
        y = products.with_weights_first(x, matrix)
    else:
        y = jnp.inner(x, matrix)
    return input._env.j2t_iso(y if shift is None else y + shift)


def _attention(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attn_mask: torch.Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> torch.Tensor:
    """`functional.scaled_dot_product_attention`. torchax gives NaN if a query has only masked keys."""
    if enable_gqa:
        key, value = (x.repeat_interleave(query.size(-3) // x.size(-3), -3) for x in (key, value))
    scores: Any = query @ key.transpose(-2, -1)
    scores = scores * (query.size(-1) ** -0.5 if scale is None else scale)
    if is_causal:
        attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool).tril()
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        scores = scores.masked_fill(attn_mask.logical_not(), -torch.inf)
    elif attn_mask is not None:
        scores = scores + attn_mask
    weights = scores.apply_jax(lambda x: jax.nn.softmax(x, where=x != -jnp.inf))
    return functional.dropout(weights, dropout_p) @ value


def _embedding(weight: Any, indices: Any, padding_idx: int = -1, *_: Any) -> torch.Tensor:
    """In torchax, the row of the padding has a gradient."""
    rows = weight.apply_jax(jnp.take, indices.jax(), axis=0)
    if padding_idx < 0:
        return rows
    return torch.where((indices == padding_idx).unsqueeze(-1), rows.detach(), rows)


def _embedding_bag(
    weight: Any,
    indices: Any,
    offsets: Any,
    scale_grad_by_freq: bool = False,
    mode: int = 0,
    sparse: bool = False,
    per_sample_weights: Any = None,
    include_last_offset: bool = False,
    padding_idx: int = -1,
) -> tuple[torch.Tensor, ...]:
    """`torch.embedding_bag`, whose modes are the sum, the mean and the maximum."""
    env, bags = weight._env, len(offsets) - include_last_offset
    table, indices, offsets, factors = env.t2j_iso((weight, indices, offsets, per_sample_weights))
    bag = jnp.searchsorted(offsets, jnp.arange(len(indices)), side="right") - 1
    bag = jnp.where(indices == padding_idx, bags, bag)  # Rows beyond the last bag are dropped.
    rows = table[indices] if factors is None else table[indices] * factors[:, None]
    counts = jax.ops.segment_sum(jnp.ones_like(rows[:, :1]), bag, bags)
    if mode == 2:
        pooled = jnp.where(counts > 0, jax.ops.segment_max(rows, bag, bags), 0)
    else:
        pooled = jax.ops.segment_sum(rows, bag, bags) / (jnp.maximum(counts, 1) if mode else 1)
    return env.j2t_iso((pooled, bag, counts, counts))  # Only autograd reads the other three.


def _adaptive_max_pool(
    axes: int, x: torch.Tensor, output_size: Any, return_indices: bool = False
) -> torch.Tensor:
    """Pools one axis after another, from the last, so that ties go to PyTorch's first maximum."""
    sizes = [output_size] * axes if isinstance(output_size, int) else output_size
    for axis in range(-1, -axes - 1, -1):
        side = x.shape[axis]
        size = sizes[axis] or side
        limits = [(k * side // size, math.ceil((k + 1) * side / size)) for k in range(size)]
        windows = [x.narrow(axis, start, end - start) for start, end in limits]
        x = torch.stack([window.max(axis)[0] for window in windows], axis)
    return x


def _convolution(x: Any, weight: Any, bias: Any, *window: Any) -> torch.Tensor:
    """torchax mixes up the groups of a transposed convolution."""
    *others, is_transposed, output_padding, groups = window
    if not is_transposed or groups == 1:
        return x._env.j2t_iso(jaten._aten_convolution(*x._env.t2j_iso((x, weight, bias)), *window))
    biases = [None] * groups if bias is None else bias.chunk(groups)
    parts = zip(x.chunk(groups, 1), weight.chunk(groups), biases, strict=True)
    return torch.cat([_convolution(*part, *others, True, output_padding, 1) for part in parts], 1)


def _normal(mean: Any, std: Any = 1.0, size: Any = None, **options: Any) -> torch.Tensor:
    """`torch.normal`, which passes no gradients."""
    size = torch.broadcast_shapes(size or (), *(getattr(x, "shape", ()) for x in (mean, std)))
    return (mean + std * torch.randn(size, dtype=options.get("dtype"))).detach()


def _fill_normal(x: Any, mean: float = 0.0, std: float = 1.0, **options: Any) -> torch.Tensor:
    return x.copy_(_normal(mean, std, x.shape))


def _fill_exponential(x: Any, lambd: float = 1.0, generator: Any = None) -> torch.Tensor:
    key = x._env.get_and_rotate_prng_key(generator)
    return x.copy_(x._env.j2t_iso(jax.random.exponential(key, x.shape) / lambd))


def _dirichlet(concentration: Any, generator: Any = None) -> torch.Tensor:
    """Also gives the beta distribution, which mixup uses."""
    key = concentration._env.get_and_rotate_prng_key(generator)
    return concentration.apply_jax(functools.partial(jax.random.dirichlet, key))


OPERATIONS: dict[Any, Callable[..., Any]] = {
    functional.linear: _linear,
    functional.scaled_dot_product_attention: _attention,
    functional.adaptive_max_pool1d: functools.partial(_adaptive_max_pool, 1),
    functional.adaptive_max_pool2d: functools.partial(_adaptive_max_pool, 2),
    functional.adaptive_max_pool3d: functools.partial(_adaptive_max_pool, 3),
    aten._embedding_bag.default: _embedding_bag,
    aten._embedding_bag_forward_only.default: _embedding_bag,
    aten._sample_dirichlet.default: _dirichlet,
    aten.convolution.default: _convolution,
    aten.exponential_.default: _fill_exponential,
    aten.normal_.default: _fill_normal,
    aten.normal.float_float: _normal,
    aten.normal.float_Tensor: _normal,
    aten.normal.Tensor_float: _normal,
    aten.normal.Tensor_Tensor: _normal,
    aten.embedding.default: _embedding,
}
