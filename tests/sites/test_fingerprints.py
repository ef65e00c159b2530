"""Fingerprints ignore rounding and the kind of device, and notice every other difference."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from ccl_jax import lowering, make_train_step
from ccl_jax.sites._transport import comparison
from ccl_jax.sites.driver import fingerprints

TABLE = np.random.default_rng(0).normal(size=(300, 40)).astype(np.float32)


def differ(one, other):
    return bool(comparison.differences("here", {"x": one}, "there", {"x": other}))


def computation(
    activation=jax.nn.relu, table=TABLE, decay_steps=1000, b2=0.999, axis=0, order=(0, 1)
):
    optimizer = optax.adam(optax.cosine_decay_schedule(0.1, decay_steps), b2=b2)

    @jax.jit
    def loss(w):
        masked = jnp.where(w > 0, activation(w * table), -3e38)
        return lowering.over_agents(jnp.sum)(jax.nn.softmax(masked, axis))[np.array(order)][0]

    with jax.numpy_dtype_promotion("standard"):
        return fingerprints.of_function(
            lambda w: optimizer.update(jax.grad(loss)(w), optimizer.init(w)), TABLE
        )


def test_rounding_and_the_device_do_not_matter():
    with lowering.compiled_for("tpu"):
        elsewhere = computation(table=np.nextafter(TABLE, np.float32(9)))
    assert not differ(computation(), elsewhere)


@pytest.mark.parametrize(
    "change",
    [
        {"activation": jax.nn.gelu},
        {"table": TABLE[::-1]},
        {"table": -TABLE},
        {"decay_steps": 1001},
        {"b2": 0.9999},
        {"axis": 1},
        {"order": (1, 0)},
    ],
    ids=lambda change: next(iter(change)),
)
def test_another_operation_or_constant_is_noticed(change):
    assert differ(computation(), computation(**change))


def test_a_hyperparameter_in_the_optimizer_state_is_noticed():
    def of_rate(rate):
        init, _ = make_train_step(
            lambda w, x: (x, x @ w), np.eye(2), optax.inject_hyperparams(optax.sgd)(rate)
        )
        return fingerprints.of_state(init(TABLE, TABLE.T))

    assert "optimizer state" in comparison.differences("here", of_rate(0.1), "there", of_rate(0.01))


def test_one_changed_value_and_a_small_scale_are_noticed():
    changed = TABLE.copy()
    changed[7, 7] += 1
    for one, other in (
        (TABLE, changed),
        (1e-20 * TABLE, 2e-20 * TABLE),
        (0 * TABLE, 1e-20 * TABLE),
    ):
        assert differ(fingerprints.of_values([one]), fingerprints.of_values([other]))
