"""Convolutions in any layout give JAX's results through the CPU kernels."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax

RNG = np.random.default_rng(0)


def normal(*shape):
    return RNG.normal(size=shape).astype(np.float32)


def assert_same(function, *arrays):
    def with_gradients(function):
        def loss(*arrays):
            result = function(*arrays)
            return jnp.sin(result).sum(), result

        return jax.jit(jax.grad(loss, range(len(arrays)), has_aux=True))(*arrays)

    ours, theirs = map(with_gradients, (ccl_jax.with_fast_convolutions(function), function))
    for actual, expected in zip(*map(jax.tree.leaves, (ours, theirs)), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-4 * np.abs(expected).max())


@pytest.mark.parametrize(
    ("images", "kernel", "options"),
    [
        ((2, 4, 5, 6), (6, 2, 3, 2), {"feature_group_count": 2}),
        ((1, 3, 3, 4), (16, 3, 3, 3), {}),
        ((2, 3, 9), (4, 3, 3), {}),
        ((2, 3, 6, 5), (4, 3, 2, 3), {"lhs_dilation": (2, 1), "rhs_dilation": (1, 2)}),
        ((1, 2, 3, 4, 3), (2, 2, 2, 2, 1), {}),
        ((2, 9, 3), (3, 3, 4), {"dimension_numbers": ("NHC", "HIO", "NHC"), "rhs_dilation": (2,)}),
        ((2, 2, 6, 5), (3, 2, 3, 6), {}),
    ],
    ids=["groups", "large_kernel", "signal", "dilated", "volume", "dilated_signal", "wide"],
)
def test_layouts_and_windows(images, kernel, options):
    axes = len(images) - 2

    def convolve(x, k):
        return jax.lax.conv_general_dilated(x, k, (2, 1, 1)[:axes], [(1, 0)] * axes, **options)

    assert_same(convolve, normal(*images), 0.3 * normal(*kernel))


@pytest.mark.parametrize(
    ("size", "spacing", "padding"),
    [
        ((3, 2), (2, 2), [(1, 2), (1, 1)]),
        ((4, 1), (3, 2), [(0, 3), (-1, 0)]),
        ((2, 3), (1, 3), [(0, 0), (5, 1)]),
        ((5,), (2,), [(4, 4)]),
    ],
)
def test_transposed_convolutions(size, spacing, padding):
    def convolve(x, kernel):
        return jax.lax.conv_general_dilated(x, kernel, [1] * len(size), padding, spacing)

    assert_same(convolve, normal(2, 3, *(4, 5)[: len(size)]), 0.3 * normal(2, 3, *size))


def test_a_convolution_without_padding_that_shrinks_the_images():
    def convolve(x, kernel):
        return jax.lax.conv(x, kernel, (1, 1), "VALID")

    assert_same(convolve, normal(2, 17, 6, 6), 0.1 * normal(2, 17, 3, 2))


def test_a_kernel_as_wide_as_the_images_has_one_column():
    def convolve(x, kernel):
        return jax.lax.conv(x, kernel, (1, 1), "VALID")

    arrays = normal(2, 1, 9, 64), normal(3, 1, 3, 64)
    assert_same(convolve, *arrays)
    gradient = jax.grad(lambda *x: ccl_jax.with_fast_convolutions(convolve)(*x).sum())
    assert "[2,9,1,64]" in str(jax.make_jaxpr(gradient)(*arrays))


@pytest.mark.parametrize(
    "shape", [(2, 2, 2, 3, 6), (2, 4, 18), (2, 72), (8, 1, 3, 6, 1), (2, 4, 6, 3), (1, 2, 4, 9, 2)]
)
def test_reshapes_between_postponed_transpositions(shape):
    def function(x, kernel):
        y = jax.lax.conv(x, kernel, (1, 1), "SAME").reshape(shape)
        return jnp.tanh(y) * y.sum(1, keepdims=True) + y.max(-1, keepdims=True)

    assert_same(function, normal(2, 3, 3, 6), 0.1 * normal(4, 3, 1, 1))


def test_images_are_transposed_only_at_the_start():
    def network(x, kernel):
        for _ in range(3):
            x = x + jnp.maximum(jax.lax.conv(x, kernel, (1, 1), "SAME"), 0)
        return x.mean((2, 3))

    lowered = jax.jit(ccl_jax.with_fast_convolutions(network)).lower(
        normal(2, 3, 7, 5), normal(3, 3, 1, 1)
    )
    transposed = [line for line in lowered.as_text().splitlines() if "transpose" in line]
    assert all("%arg" in line for line in transposed) and transposed
