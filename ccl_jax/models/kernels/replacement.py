"""Replaces the operations of any model that XLA computes slowly on CPUs."""

import functools
from collections.abc import Callable
from typing import Any

from jax.extend import core

from ccl_jax import lowering
from ccl_jax._core.rewriting import rewrite, substitute
from ccl_jax.models.kernels import (
    channels_last,
    pooling,
    products,
    recurrence,
    routing,
    summed_products,
)


def with_own_convolutions(fn: Callable[..., Any]) -> Callable[..., Any]:
    """The same function with `convolve` in place of every `jax.lax.conv_general_dilated` that it can be.

    On CPUs JAX's own is many times slower, in its derivatives above all.
    """
    return lambda *args: rewrite(fn, functools.partial(routing.route, channels_last.Layouts()))(
        *args
    )


def with_lean_loops(fn: Callable[..., Any]) -> Callable[..., Any]:
    """The same function, whose loops store fewer values when it is differentiated."""
    return substitute(fn, recurrence.replacement)


def with_fast_gradients(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Rearranges the products and pooling of a backward pass on a CPU. `fn` must be differentiated."""
    return substitute(fn, _in_backward_pass) if lowering.uses_cpu_kernels() else fn


def _in_backward_pass(operation: core.JaxprEqn) -> Callable[..., Any] | None:
    if operation.primitive.name == "dot_general":
        return products.replacement(operation)
    if operation.primitive.name == "select_and_scatter_add":
        return pooling.replacement(operation)
    if operation.primitive.name == "scan" and (loop := summed_products.replacement(operation)):
        return with_fast_gradients(loop)
    return None
