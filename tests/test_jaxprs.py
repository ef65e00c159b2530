"""Estimates of activations see through `jax.jit`, `jax.checkpoint` and control flow."""

import dataclasses

import jax
import jax.numpy as jnp
import pytest

from ccl_jax import models
from ccl_jax._core import jaxprs
from ccl_jax.privacy import _factors
from ccl_jax.training import as_functional, microbatches

X, W = jnp.ones((3, 4)), jnp.ones((4, 4))
ARRAY_BYTES = 3 * 4 * 4


def layer(x):
    return jnp.tanh(x @ W)


def with_custom_derivative(fn):
    custom = jax.custom_jvp(fn)
    custom.defjvp(lambda primals, tangents: jax.jvp(fn, primals, tangents))
    return custom


@pytest.mark.parametrize(
    ("fn", "arrays"),
    [
        (layer, 2),
        (jax.jit(jax.checkpoint(jax.jit(layer))), 2),
        (lambda x: jax.lax.scan(lambda x, _: (jax.jit(layer)(x), None), x, length=5)[0], 10),
        (lambda x: jax.lax.cond(True, layer, jnp.sin, x), 3),
        (with_custom_derivative(layer), 1),
        (jax.jit(lambda x: jnp.sin(jnp.cos(x))), 1),
    ],
    ids=["plain", "nested", "scan", "cond", "custom derivative", "elementwise"],
)
def test_the_arrays_that_count_as_activations(fn, arrays):
    assert jaxprs.activation_bytes(jax.make_jaxpr(fn)(X)) == arrays * ARRAY_BYTES


def test_a_jitted_model_keeps_its_microbatches():
    module = models.make("resnet8", 10)
    params, _ = models.shapes(module, (32, 32, 3))
    images = jax.ShapeDtypeStruct((256, 32, 32, 3), jnp.float32)
    model = as_functional(module)
    jitted = dataclasses.replace(model, evaluate=jax.jit(model.evaluate))
    assert microbatches._count_for_size(model, params, images) == 32
    assert microbatches._count_for_size(jitted, params, images) == 32


def test_the_estimate_for_private_gradients_includes_jitted_layers():
    def estimate(wrap):
        def network(w, x):
            for _ in range(4):
                x = jnp.tanh(x @ w)
            return x.sum()

        def gradient_fn(w, x):
            return jax.grad(wrap(network))(w, x), None

        return _factors.factor(gradient_fn, W, X).intermediate_bytes

    # Only the jitted program computes the unused value of the loss, a scalar.
    assert estimate(jax.jit) == pytest.approx(estimate(lambda fn: fn), abs=4)
