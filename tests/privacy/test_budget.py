"""The library's step stays within the guarantee of its mechanism."""

import dataclasses
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.privacy import Mechanism

pytest.importorskip("dp_accounting")

X = np.random.default_rng(0).normal(size=(8, 5)).astype(np.float32)
Y, SHARDS = np.arange(8) % 2, np.arange(8).reshape(2, 4)
MECHANISM = Mechanism(noise_multiplier=1.0, steps=3, dataset_size=4)


def start():
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x, x @ w), np.full((2, 2), 0.5), optax.sgd(0.5, 0.9), privacy=MECHANISM
    )
    return init(np.zeros((5, 2), np.float32), X[:1]), step


@pytest.mark.parametrize("compile", [jax.jit, ccl_jax.shard_step])
def test_steps_beyond_the_budget_warn_and_change_nothing(compile):
    state, step = start()
    step = compile(step)
    for batch in ccl_jax.private_batches(X, Y, SHARDS, MECHANISM):
        state, metrics = step(state, batch)
        assert metrics.taken.all()
    with pytest.warns(UserWarning, match="budget is spent after 3 steps"):
        later, metrics = jax.block_until_ready(step(state, batch))
        jax.effects_barrier()
    assert not metrics.taken.any() and later.step == 3
    jax.tree.map(np.testing.assert_array_equal, later._replace(key=()), state._replace(key=()))


def test_stacked_batches_can_be_scanned():
    state, step = start()
    batches = ccl_jax.private_batches(X, Y, SHARDS, MECHANISM)
    stacked = jax.tree.map(lambda *steps: jnp.stack(steps), *batches)
    assert isinstance(stacked, ccl_jax.privacy.PrivateBatch)
    assert jax.lax.scan(step, state, stacked)[0].step == 3


@pytest.mark.parametrize("change", [{"secret": False}, {"sampling_rate": 0.9}, {"dataset_size": 5}])
def test_batches_of_another_mechanism_are_refused(change):
    state, step = start()
    batches = ccl_jax.private_batches(X, Y, SHARDS, dataclasses.replace(MECHANISM, **change))
    with pytest.raises(ValueError, match=f"sampled with {next(iter(change))}="):
        jax.jit(step)(state, next(batches))


def test_a_gradient_whose_factors_underflow_is_clipped():
    params = {"hidden": np.zeros((768, 2), np.float32), "head": np.diag(np.float32([1e19, 1e19]))}

    def loss_fn(params, x):
        return -jax.nn.log_softmax(x @ params["hidden"] @ params["head"])[:, 0].mean()

    noiseless = Mechanism(noise_multiplier=0.0, steps=1, dataset_size=1)
    gradient_fn = jax.jit(ccl_jax.privacy.private_gradient(loss_fn, noiseless))
    inputs = np.full((1, 768), 1e-19, np.float32)
    grads = gradient_fn(params, inputs, np.ones(1, bool), jax.random.key(0))
    assert np.linalg.norm(np.float64(grads["hidden"])) <= 1


def test_the_epsilon_of_the_first_step_is_computed_quickly():
    mechanism = Mechanism(noise_multiplier=1.0, steps=10, dataset_size=50_000, sampling_rate=0.001)
    begin = time.process_time()
    assert 0 < mechanism.epsilon(1) < 0.1
    assert (
        time.process_time() - begin < 20
    )  # It takes a few seconds; an unbounded grid took minutes.
