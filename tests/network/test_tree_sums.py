"""Sums along a tree with dropped messages and with compression."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import Faults, graphs
from ccl_jax.network import Memory, Network, OutlineNetwork
from ccl_jax.network.compression import INT8

CHAIN = graphs.make("chain", 5)


@pytest.mark.parametrize("burst", [None, 1.0, 3.0])
def test_dropped_messages_cost_rounds_and_bytes_but_do_not_change_the_sum(burst):
    network, steps = Network(CHAIN, faults=Faults(drop=0.3, drop_burst=burst)), 20_000

    def one_sum(step):
        comm = network.round(step)
        return comm.tree_sum("x", jnp.arange(5.0)), comm.traffic()

    totals, traffic = jax.device_get(jax.jit(jax.vmap(one_sum))(jnp.arange(steps)))
    assert (totals == 10).all()
    assert ((traffic.messages - traffic.lost)[..., 0] == [1, 2, 2, 2, 1]).all()

    # Each direction has two branches of two hops, whose links are tried round by round.
    rng = np.random.default_rng(0)
    is_down = rng.random((steps, 2, 2, 2)) < 0.3
    attempts = np.ones(is_down.shape)
    while is_down.any():
        attempts += is_down
        is_down &= rng.random(is_down.shape) < (0.3 if burst is None else 1 - 1 / burst)
    rounds = attempts.sum(axis=3).max(axis=2).sum(axis=1)
    # The standard errors are below 0.8%.
    assert traffic.rounds.mean() == pytest.approx(rounds.mean(), rel=0.03)
    expected_bytes = 4 * attempts.mean() * np.array([1, 2, 2, 2, 1])
    np.testing.assert_allclose(traffic.bytes_sent().mean(axis=0), expected_bytes, rtol=0.03)


def test_partial_sums_are_compressed_with_error_feedback(float64):
    network, memory, errors = Network(CHAIN, compressor=INT8), Memory(), np.zeros((5, 50))

    def send(agent, partial_sum):
        wanted = partial_sum + errors[agent]
        scale = abs(wanted).max() / 127
        errors[agent] = wanted - np.round(wanted / scale) * scale
        return wanted - errors[agent]

    for step, x in enumerate(np.random.default_rng(0).normal(size=(3, 5, 50))):
        comm = network.round(step, memory)
        exact, lossy = comm.tree_sum(
            "x", (jnp.array(x[:, :2]), jnp.array(x)), compress=(False, True)
        )
        memory = comm.memory()
        expected = send(2, x[2] + send(1, x[1] + send(0, x[0])) + send(3, x[3] + send(4, x[4])))
        np.testing.assert_allclose(lossy, [expected] * 5, atol=1e-12)
        np.testing.assert_allclose(exact, [x[:, :2].sum(axis=0)] * 5, atol=1e-12)
        assert comm.traffic().bytes_sent()[0] == 2 * 8 + 50 + 4


def test_the_check_for_finite_totals_is_not_compiled_again_for_each_leaf():
    def errors(tree):
        comm = OutlineNetwork(Network(CHAIN, compressor=INT8)).round(0)
        comm.tree_sum("x", tree, compress=True)
        return comm.memory()

    leaves = 20
    program = jax.jit(errors).lower([jnp.ones((5, 300))] * leaves).compile().as_text()
    # One conjunction for each pair of leaves would make 400.
    assert program.count(" and(") < 10 * leaves
