"""Layers that compute something usual in an unusual way, against the usual way."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import trees
from ccl_jax.models.layers import ConvPool, max_pool_2x2
from tests.support.tiny import drawn_variables


def convolve_and_pool(params, x, padding):
    y = jax.lax.conv_general_dilated(
        x,
        params["kernel"],
        (1, 1),
        [(padding, padding)] * 2,
        dimension_numbers=("NHWC", "HWIO", "NHWC"),
    )
    return max_pool_2x2(y + params["bias"][None, None, None])


# Even and odd results of the convolution; the pooling leaves out an odd last row or column. Few features
# come from squares of 4 x 4 outputs, nine from those of 2 x 2.
@pytest.mark.slow_except("image0-4-5-2")
@pytest.mark.parametrize(
    ("image", "features", "size", "padding"),
    [((8, 8, 1), 4, 5, 2), ((10, 7, 3), 4, 3, 0), ((7, 9, 2), 9, 5, 1), ((16, 11, 2), 8, 5, 0)],
)
def test_conv_pool_equals_convolution_and_pooling(image, features, size, padding):
    """Values and derivatives, under vmap over two agents."""
    layer = ConvPool(features, size, padding, dtype=jnp.float32)
    rng = np.random.default_rng(0)
    x = jnp.asarray(rng.standard_normal((2, 3, *image), np.float32))
    params = trees.stack(drawn_variables(layer, x[0])["params"], 2)
    params = jax.tree.map(lambda x: x.at[1].multiply(-0.5), params)
    assert params["kernel"].shape == (2, size, size, image[-1], features)

    def both(fn):
        value = jax.vmap(fn)(params, x)
        return value, jax.grad(lambda p, x: jnp.square(jax.vmap(fn)(p, x)).sum(), (0, 1))(params, x)

    ours = jax.jit(both, static_argnums=0)(lambda p, x: layer.apply({"params": p}, x))
    usual = jax.jit(both, static_argnums=0)(lambda p, x: convolve_and_pool(p, x, padding))
    close = lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=2e-5)
    jax.tree.map(close, ours, usual)


def test_pooling_gives_the_gradient_to_the_first_of_equals():
    """As PyTorch does; a constant background is full of them."""
    x = jnp.asarray([[1, 1], [1, 0]], jnp.float32)[None, :, :, None]
    gradient = jax.grad(lambda x: max_pool_2x2(x).sum())(x)
    np.testing.assert_array_equal(gradient[0, :, :, 0], [[1, 0], [0, 0]])
