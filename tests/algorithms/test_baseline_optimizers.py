"""`isolated` and `fedavg` with other optimizers than SGD, and FedProx."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax

OPTIMA = np.float32([[1.0, -2.0], [3.0, 0.5], [-4.0, 2.0]])
LR, ROUND, ROUNDS = 0.1, 3, 2


def train(algorithm, local_steps=1, **hyperparameters):
    """Agent i minimizes |x - OPTIMA[i]|^2 / 2. Returns the stacked parameters."""
    init, step = ccl_jax.make_train_step(
        lambda params, inputs: params[None] + 0 * inputs,
        ccl_jax.graphs.make("star", 3),
        algorithm,
        learning_rate=LR,
        hyperparameters=hyperparameters,
        loss_fn=lambda x, optimum: optax.l2_loss(x, optimum).sum(axis=-1),
        local_steps=local_steps,
    )
    state, targets = init(jnp.zeros(2), jnp.zeros((1, 2))), OPTIMA[:, None]
    for _ in range(ROUND * ROUNDS):
        state, _ = jax.jit(step)(state, (targets, targets))
    return state.params


def reference(optimizer, averages, mu=0.0):
    """These optimizers act on each entry separately, so one state serves all agents."""
    x = server = jnp.zeros((3, 2))
    state = optimizer.init(x)
    for _ in range(ROUNDS):
        for _ in range(ROUND):
            with jax.numpy_dtype_promotion("standard"):
                updates, state = optimizer.update(x - OPTIMA + mu * (x - server), state, x)
            x = x + updates
        if averages:
            x = server = jnp.broadcast_to(x.mean(axis=0), x.shape)
    return x


def test_isolated_agents_take_the_steps_of_their_optimizer():
    found = train("isolated", optimizer="adamw", b1=0.5, weight_decay=0.3)
    expected = reference(optax.adamw(LR, b1=0.5, weight_decay=0.3), averages=False)
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.parametrize(
    "options, optimizer",
    [({"weight_decay": 0.0}, optax.sgd(LR)), ({"optimizer": "adam"}, optax.adam(LR))],
)
@pytest.mark.parametrize("mu", [0.0, 2.0])
def test_fedprox_pulls_the_clients_towards_the_server(options, optimizer, mu):
    found = train("fedavg", ROUND, proximal=mu, **options)
    np.testing.assert_allclose(found, reference(optimizer, averages=True, mu=mu), atol=1e-6)


@pytest.mark.parametrize(
    "options, message",
    [
        ({"b1": 0.5}, "has no hyperparameter b1"),
        ({"optimizer": "adam", "momentum": 0.0}, "momentum"),
        ({"proximal": -1}, "proximal is -1"),
    ],
)
def test_a_setting_without_effect_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.algorithms.create("fedavg", **options)
