"""The rearranged products and pooling of a backward pass, against JAX's own."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax import lowering, models
from ccl_jax._core import jaxprs
from ccl_jax.models.kernels import with_fast_gradients


def operations(fn, *args):
    return [x.primitive.name for x in jaxprs.walk(jax.make_jaxpr(fn)(*args))]


@pytest.mark.parametrize(
    "shape, window, strides, padding",
    [
        ((2, 8, 6, 3), (2, 2), (2, 2), "VALID"),
        ((2, 7, 5, 3), (2, 2), (2, 2), "VALID"),
        ((2, 7, 8, 3), (3, 3), (2, 2), "SAME"),
        ((1, 5, 6, 2), (3, 2), (1, 3), ((1, 1), (1, 0))),
        ((3, 11, 2), (2,), (4,), "VALID"),
        ((1, 4, 5, 4, 2), (2, 2, 2), (2, 2, 2), "SAME"),
    ],
)
def test_the_gradient_of_pooling_goes_to_the_first_maximum(shape, window, strides, padding):
    # With three values, most windows have ties. Whole numbers make the sums exact.
    images = np.random.default_rng(0).integers(-3, 0, shape).astype(np.float32)

    def weighted(x):
        pooled = nn.max_pool(x, window, strides, padding)
        return (pooled * jnp.arange(1.0, pooled.size + 1).reshape(pooled.shape)).sum()

    fast = with_fast_gradients(jax.grad(weighted))
    np.testing.assert_array_equal(jax.jit(fast)(images), jax.jit(jax.grad(weighted))(images))
    assert "select_and_scatter_add" not in operations(fast, images)


@pytest.mark.parametrize(
    "inputs, weights",
    [((3, 20), (20, 30)), ((6, 5, 12), (12, 2)), ((6, 5, 4), (4, 2, 3)), ((0, 4), (4, 3))],
)
def test_products_in_a_loop_give_the_gradients_of_a_linear_layer(inputs, weights):
    rng = np.random.default_rng(0)
    x, w = rng.normal(size=(2, *inputs)), rng.normal(size=(2, *weights))
    g = rng.normal(size=(2, *inputs[:-1], *weights[1:]))

    def gradients(own):
        x, w, g = own
        return jax.vjp(lambda x, w: jnp.tensordot(x, w, 1), x, w)[1](g)

    fast = with_fast_gradients(lambda *stacks: jax.lax.map(gradients, stacks))
    by_x, by_w = jax.jit(fast)(*(a.astype(np.float32) for a in (x, w, g)))
    rows, outputs = np.prod(inputs[:-1]), np.prod(weights[1:])
    flat_g, flat_w = g.reshape(2, rows, outputs), w.reshape(2, -1, outputs)
    np.testing.assert_allclose(by_x, (flat_g @ flat_w.mT).reshape(x.shape), atol=1e-5)
    expected = x.reshape(2, rows, inputs[-1]).mT @ flat_g
    np.testing.assert_allclose(by_w, expected.reshape(w.shape), atol=1e-5)


@pytest.mark.parametrize("cell", [nn.OptimizedLSTMCell(8), nn.GRUCell(8)])
def test_a_recurrent_layer_stores_less_for_the_same_gradient(cell):
    rnn, x = nn.RNN(cell), np.random.default_rng(0).normal(size=(4, 50, 3)).astype(np.float32)
    params = jax.jit(rnn.init)(jax.random.key(0), x)

    def loss(params):
        return (rnn.apply(params, x) ** 2).sum()

    def stored(fn):
        backward = jax.eval_shape(lambda params: jax.vjp(fn, params)[1], params)
        return sum(x.size for x in jax.tree.leaves(backward))

    lean = ccl_jax.with_fast_convolutions(loss)
    assert stored(lean) < 0.8 * stored(loss)
    gradients = (jax.jit(jax.grad(fn))(params) for fn in (lean, loss))
    chex.assert_trees_all_close(*gradients, rtol=1e-4, atol=1e-4)


def test_accelerators_and_plain_layers_keep_their_operations():
    gradient = jax.grad(lambda x: nn.max_pool(x, (2, 2), (2, 2)).sum())
    for context in (
        lowering.compiled_for("gpu"),
        lowering.compiled_for("tpu"),
        models.plain_layers(),
    ):
        with context:
            assert with_fast_gradients(gradient) is gradient


def products_over(rows, fn, *args):
    program = jax.make_jaxpr(fn)(*args)
    products = (x for x in jaxprs.walk(program) if x.primitive.name == "dot_general")
    return sum(rows in x.invars[0].aval.shape for x in products)


@pytest.mark.parametrize(
    "rnn",
    [
        nn.RNN(nn.OptimizedLSTMCell(16)),
        nn.RNN(nn.GRUCell(16), reverse=True, unroll=2),
        nn.Bidirectional(nn.RNN(nn.LSTMCell(16)), nn.RNN(nn.SimpleCell(16))),
    ],
)
def test_the_gradient_of_recurrent_weights_is_summed_after_the_loop(rnn):
    x = np.random.default_rng(0).normal(size=(2, 7, 12)).astype(np.float32)
    params = jax.jit(rnn.init)(jax.random.key(0), x)

    def loss(params, x):
        return (rnn.apply(params, x, seq_lengths=jnp.array([7, 4])) ** 2).sum()

    plain = jax.grad(loss, (0, 1))
    fast = with_fast_gradients(jax.grad(ccl_jax.with_fast_convolutions(loss), (0, 1)))
    chex.assert_trees_all_close(jax.jit(fast)(params, x), jax.jit(plain)(params, x), atol=1e-5)
    assert products_over(2 * 7, fast, params, x) >= 2
    assert products_over(2 * 7, plain, params, x) == 0


def test_weights_that_change_in_a_loop_keep_their_gradient():
    rng = np.random.default_rng(0)
    weights, x = (rng.normal(size=n).astype(np.float32) / 4 for n in ((16, 16), (5, 2, 16)))

    def loss(weights):
        def step(weights, x):
            y = jnp.tanh(x @ weights)
            return weights + x.T @ y, y

        return (jax.lax.scan(step, weights, x)[1] ** 2).sum()

    fast = with_fast_gradients(jax.grad(ccl_jax.with_fast_convolutions(loss)))
    np.testing.assert_allclose(jax.jit(fast)(weights), jax.grad(loss)(weights), atol=1e-5)


def test_a_loop_with_complex_numbers_has_a_gradient():
    def loss(angles):
        def step(state, x):
            return jnp.exp(jax.lax.complex(x, angles)) * jnp.tanh(state), None

        return jax.lax.scan(step, jnp.ones(3, jnp.complex64), jnp.zeros((4, 3)))[0].real.sum()

    angles = jnp.array([0.1, 0.2, 0.3])
    fast = with_fast_gradients(jax.grad(ccl_jax.with_fast_convolutions(loss)))
    np.testing.assert_allclose(jax.jit(fast)(angles), jax.grad(loss)(angles), rtol=1e-4)
