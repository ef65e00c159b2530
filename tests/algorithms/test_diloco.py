"""DiLoCo against Algorithm 1 of its paper, written with plain Optax."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from tests.test_examples import default_promotion  # noqa: F401 (a fixture)

SIZES, INNER_STEPS = np.array([4, 1, 2]), 3


@pytest.mark.parametrize(
    ("hyperparameters", "weights"), [({}, SIZES), ({"weighting": "agents"}, [1, 1, 1])]
)
def test_it_equals_the_published_algorithm(float64, default_promotion, hyperparameters, weights):  # noqa: F811
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(3, 4, 2)), rng.normal(size=(3, 4))
    init, step = ccl_jax.make_train_step(
        lambda w, x: x @ w,
        ccl_jax.graphs.make("chain", 3),
        "diloco",
        learning_rate=0.1,
        hyperparameters=hyperparameters,
        local_steps=INNER_STEPS,
        loss_fn=optax.l2_loss,
    )
    common, inner, outer = jnp.ones(2), optax.adamw(0.1), optax.sgd(0.7, 0.9, nesterov=True)
    inner_states, outer_state = [inner.init(common)] * 3, outer.init(common)
    state, step, rounds = init(common, x[0]), jax.jit(step), []
    for _ in range(3):
        local = [common] * 3
        for _ in range(INNER_STEPS):
            state, metrics = step(state, (x, y, np.arange(4) < SIZES[:, None]))
            rounds.append(int(metrics.traffic.rounds[0]))
            for i, n in enumerate(SIZES):
                grad = x[i, :n].T @ (x[i, :n] @ local[i] - y[i, :n]) / n
                update, inner_states[i] = inner.update(grad, inner_states[i], local[i])
                local[i] += update
        update, outer_state = outer.update(common - np.average(local, 0, weights), outer_state)
        common += update
        np.testing.assert_allclose(state.params, [common] * 3, atol=1e-12)
    assert rounds == [0, 0, 2] * 3


def test_a_gossip_rate_is_refused():
    with pytest.raises(ValueError, match="gossip_rate"):
        ccl_jax.algorithms.create("diloco", gossip_rate=0.5)
