"""The messages of int4 and int2."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax import graphs
from ccl_jax.network import Memory, Network, low_bit
from ccl_jax.network._layouts import Layout
from ccl_jax.network.low_bit import Codec

SHAPE = (67, 101)  # Its codes do not fill a whole number of bytes.
# The least mean squared errors of scalar quantizers for a standard normal variable (Max, 1960).
ERRORS = {2: 0.1175, 4: 0.009497}


def normal(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def received(x, bits=2):
    return np.asarray(Codec(bits)(x, lead=0))


@pytest.mark.parametrize(("bits", "entry_bytes"), [(2, 1692), (4, 3384)])
def test_the_bits_are_packed_and_reach_the_error_of_the_best_quantizer(bits, entry_bytes):
    x = normal(*SHAPE)
    gains, codes = low_bit.encode(x, bits)
    # Five gains, four pairs of 4-bit factors, and a byte for each row and column.
    size = 5 * 4 + 4 * (67 + 101) // 2 + (67 + 101) + entry_bytes
    assert gains.nbytes + codes.nbytes == Codec(bits).message_bytes(x, lead=0) == size
    assert np.mean((received(x, bits) - x) ** 2) < ERRORS[bits]


def test_a_strong_component_does_not_bury_the_rest():
    x = 30 * np.outer(normal(67, seed=1), normal(101, seed=2)) + normal(*SHAPE)
    # Plain quantization would have 900 times the error of the weak part alone.
    assert np.mean((received(x) - x) ** 2) < 3 * ERRORS[2]


def test_the_error_follows_the_size_of_each_row_and_zeros_stay_zeros():
    sizes = np.logspace(0, -6, 67, dtype=np.float32)[:, None]
    x = sizes * normal(*SHAPE)
    x[::3] = x[:, 5] = 0
    assert not received(x)[x == 0].any()
    assert np.mean(((received(x) - x) / sizes) ** 2, axis=1).max() < 2 * ERRORS[2]


def test_the_unused_rows_of_a_table_do_not_raise_the_error_of_the_others():
    x = normal(*SHAPE)
    x[12:] = 0
    assert np.mean((received(x) - x)[:12] ** 2) < ERRORS[2]
    assert np.mean((received(x, 4) - x)[:12] ** 2) < ERRORS[4]


@pytest.mark.parametrize("axes", [(0, 1, 2, 3), (3, 2, 0, 1)], ids=["flax", "equinox"])
@pytest.mark.slow_except("flax")
def test_the_differences_between_similar_taps_of_a_convolution_survive(axes):
    x = 30 * normal(1, 1, 16, 16, seed=1) + normal(3, 3, 16, 16)
    stored, (height, width, inputs, outputs) = x.transpose(axes), np.argsort(axes).tolist()
    layout = Layout(stored.shape, (inputs,), (outputs,), taps=(height, width))
    error = Codec(2).compress_pieces(stored, layout, lead=0).transpose(np.argsort(axes)) - x
    assert error.var(axis=(0, 1)).mean() < 10 * ERRORS[2]


@pytest.mark.parametrize("scale", [1e-30, 1, 1e30])
def test_the_error_is_smaller_than_any_input(scale):
    heavy_tails = np.random.default_rng(0).standard_cauchy(SHAPE)
    for x in (np.eye(*SHAPE), np.ones(SHAPE), heavy_tails, normal(*SHAPE) > 3):
        error = received((scale * x).astype(np.float32)).astype(float) / scale - x
        assert np.linalg.norm(error) < np.linalg.norm(x)
    assert not received(np.zeros(SHAPE, np.float32)).any()


@pytest.mark.parametrize("shape", [(), (0, 5), (32, 32), (5000,), (2000, 1)])
def test_vectors_and_small_tensors_have_8_bits(shape):
    x = normal(*shape)
    assert Codec(2).message_bytes(x, lead=0) == x.size + 4
    np.testing.assert_allclose(received(x), x, atol=np.abs(x).max(initial=0) / 253)


def test_a_thin_matrix_has_no_components():
    x = normal(500, 4)
    assert Codec(4).message_bytes(x, lead=0) == 4 + 504 + 1000
    assert np.mean((received(x, 4) - x) ** 2) < ERRORS[4]


@pytest.mark.parametrize("name", ["int8", "int2"])
def test_error_feedback_loses_nothing_and_recovers_from_a_non_finite_sum(name):
    network = Network(graphs.make("chain", 4), compressor=ccl_jax.network.compression.make(name))

    def one_sum(memory, x):
        comm = network.round(0, memory)
        total = comm.tree_sum("x", x, compress=True)
        return comm.memory(), total

    values = normal(31, 4, *SHAPE)
    values[0] *= 1e20
    values[0, 3, 0, 0] = np.inf
    memory = Memory.before(jax.eval_shape(one_sum, Memory(), values[0])[0])
    memory, totals = jax.device_get(jax.lax.scan(one_sum, memory, values))
    assert not np.isfinite(totals[0]).all()
    assert (totals[1:] == totals[1:, :1]).all()
    errors = memory.messages["x"][0]
    delivered = totals[1:, 0].sum(axis=0) + errors.sum(axis=0)
    np.testing.assert_allclose(delivered, values[1:].sum(axis=(0, 1)), atol=1e-4)
    assert np.mean(errors**2) < 4 * ERRORS[2]


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        ("qg-dsgdm-n", {"learning_rate": 0.1}),
        (optax.sgd(0.1), {}),
        ("tree-all-reduce", {"learning_rate": 0.1, "lambda_m": 0.1}),
    ],
)
def test_other_messages_than_sums_are_refused(algorithm, options):
    with pytest.raises(ValueError, match=r'int4 and int2 .* compression="int8"'):
        init, _ = ccl_jax.make_train_step(
            lambda w, x: (x, x @ w),
            graphs.make("ring", 3),
            algorithm,
            compression="int4",
            **options,
        )
        init(jnp.zeros((2, 2)), jnp.zeros((1, 2)))
