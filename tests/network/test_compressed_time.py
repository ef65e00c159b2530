"""Where bandwidth is the limit, a compressed sum of a small model takes a fraction of the time."""

import functools

import jax
import jax.numpy as jnp
import pytest

import ccl_jax

AGENTS = 16


def perceptron():
    def apply(weights, x):
        hidden = jnp.tanh(x @ weights["hidden"])
        return hidden, hidden @ weights["out"]

    return apply, {"hidden": jnp.zeros((256, 128)), "out": jnp.zeros((128, 10))}, (256,)


def resnet8():
    model = ccl_jax.models.make("resnet8", 10)
    variables = jax.eval_shape(model.init, jax.random.key(0), jnp.zeros((1, 8, 8, 3)))
    return model.apply, variables, (8, 8, 3)


@functools.cache
def seconds_per_step(make_model, compression):
    apply, params, shape = make_model()
    init, step = ccl_jax.make_train_step(
        apply,
        ccl_jax.graphs.make("ring", AGENTS),
        "tree-all-reduce",
        learning_rate=0.1,
        compression=compression,
        speeds=ccl_jax.Speeds(bandwidth_mbps=2),
    )
    batch = (jnp.ones((AGENTS, 1, *shape)), jnp.zeros((AGENTS, 1), int))

    @jax.jit
    def traffic():  # XLA removes the training, on which the traffic does not depend.
        return step(init(jax.tree.map(jnp.zeros_like, params), batch[0][0]), batch)[1].traffic

    return ccl_jax.Clock().after(traffic()).seconds


@pytest.mark.parametrize("make_model", [perceptron, resnet8])
@pytest.mark.parametrize(("compression", "share"), [("int8", 0.4), ("int4", 0.25)])
def test_compression_saves_time_on_a_ring(make_model, compression, share):
    plain = seconds_per_step(make_model, "none")
    assert share / 2 < seconds_per_step(make_model, compression) / plain < share
