"""Models, optimizers and labels as people write them either train correctly or say what to do."""

import sys

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax
from ccl_jax import graphs

AGENTS = 3
RING = graphs.make("ring", AGENTS)
RNG = np.random.default_rng(0)
X, Y = RNG.normal(2, 1, (AGENTS, 8, 5)).astype(np.float32), RNG.integers(0, 3, (AGENTS, 8))
PARAMS = {
    "hidden": RNG.normal(size=(5, 4)).astype(np.float32),
    "head": RNG.normal(size=(4, 3)).astype(np.float32),
}


@pytest.fixture(autouse=True)
def default_promotion():
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        yield


def apply_fn(params, inputs):
    features = jnp.tanh(inputs @ params["hidden"])
    return features, features @ params["head"]


def train(
    model, params, model_state=None, algorithm="qg-dsgdm-n", batch=(X, Y), steps=3, **options
):
    is_named = isinstance(algorithm, str) and "hyperparameters" not in options
    options = ({"learning_rate": 0.1} if is_named else {}) | options
    init, step = ccl_jax.make_train_step(model, RING, algorithm, **options)
    state, step = init(params, batch[0][0], model_state), jax.jit(step)
    for _ in range(steps):
        state, metrics = step(state, batch)
    return state, metrics


def assert_equal(found, expected):
    jax.tree.map(np.testing.assert_array_equal, found, expected)


def layers(x, train):
    features = nn.BatchNorm(use_running_average=not train)(nn.Dense(4)(x))
    return features, nn.Dense(3)(nn.Dropout(0.5, deterministic=not train)(features))


class Train(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        return layers(x, train)


class Training(nn.Module):
    @nn.compact
    def __call__(self, x, training=False):
        return layers(x, training)


class Deterministic(nn.Module):
    @nn.compact
    def __call__(self, x, deterministic=True):
        return layers(x, not deterministic)


class Attribute(nn.Module):
    deterministic: bool = True

    @nn.compact
    def __call__(self, x):
        return layers(x, not self.deterministic)


def variables():
    return Train().init(jax.random.key(0), X[0])


@pytest.mark.parametrize("module", [Training(), Deterministic()], ids=repr)
@pytest.mark.filterwarnings("ignore:Batch norm uses the statistics")
def test_linen_modes_under_other_names(module):
    expected, _ = train(*ccl_jax.from_linen(Train(), variables()), lambda_m=0.1)
    found, _ = train(*ccl_jax.from_linen(module, variables()), lambda_m=0.1)
    assert_equal((found.params, found.model_state), (expected.params, expected.model_state))
    assert np.abs(found.model_state["batch_stats"]["BatchNorm_0"]["mean"]).min() > 0


def test_a_bare_apply_of_a_module_with_statistics_is_refused():
    with pytest.raises(ValueError, match=r"batch_stats.*from_linen"):
        train(Training().apply, variables(), steps=1)


def test_a_bare_apply_has_dropout_only_in_training():
    class Dropping(nn.Module):
        @nn.compact
        def __call__(self, x, train=False):
            return nn.Dropout(0.5, deterministic=not train)(self.param("w", lambda _: 1.0) * x)

    init, step = ccl_jax.make_train_step(
        Dropping().apply, RING, optax.sgd(0.0), loss_fn=lambda out, _: (out**2).mean(axis=1)
    )
    ones = np.ones((AGENTS, 8, 500), np.float32)
    state, metrics = jax.jit(step)(init({"params": {"w": 1.0}}, ones[0]), (ones, Y))
    np.testing.assert_allclose(metrics.loss, 2, atol=0.15)  # Half of the outputs are 2.
    assert ccl_jax.evaluate(step, state, (ones[0], Y[0]))["loss"] == pytest.approx(1)


def test_a_mode_in_an_attribute_is_switched_for_evaluation():
    expected, *arguments = ccl_jax.from_linen(Train(), variables())
    found = ccl_jax.from_linen(Attribute(deterministic=False), variables())[0]
    key = jax.random.key(1)
    assert_equal(found.train(*arguments, X[0], key), expected.train(*arguments, X[0], key))
    assert_equal(found.evaluate(*arguments, X[0]), expected.evaluate(*arguments, X[0]))
    config = ccl_jax.Config(agents=2, partition="iid", epochs=1, batch_size=4, quiet=True)
    run = ccl_jax.train(config, (X.reshape(-1, 5), Y.ravel()), model=Attribute(False)).run
    np.testing.assert_allclose(run.logits(X[0]), Train().apply(run.consensus, X[0])[1], atol=1e-5)


def test_an_attribute_for_evaluation_mode_is_reported_by_the_library_and_the_trainer(capsys):
    with pytest.warns(UserWarning, match="attribute deterministic=True") as caught:
        train(*ccl_jax.from_linen(Attribute(), variables()), steps=1)
    assert {warning.filename for warning in caught} == {__file__}
    config = ccl_jax.Config(agents=2, partition="iid", epochs=1, batch_size=4, quiet=True)
    ccl_jax.train(config, (X.reshape(-1, 5), Y.ravel()), model=Attribute())
    assert capsys.readouterr().err.count("attribute deterministic=True") == 1


class Stateful(eqx.Module):
    hidden: eqx.nn.Linear
    norm: eqx.nn.BatchNorm
    dropout: eqx.nn.Dropout
    head: eqx.nn.Linear

    def __init__(self, key):
        self.hidden, self.head = eqx.nn.Linear(5, 4, key=key), eqx.nn.Linear(4, 3, key=key)
        self.norm, self.dropout = eqx.nn.BatchNorm(4, "batch", mode="batch"), eqx.nn.Dropout(0.5)

    def __call__(self, x, state, *, key):
        features, state = self.norm(self.hidden(x), state)
        return (features, self.head(self.dropout(features, key=key))), state


def test_an_equinox_module_equals_its_own_training_loop():
    mlp = eqx.nn.MLP(5, 3, width_size=4, depth=1, key=jax.random.key(0))
    loss_fn, adam = optax.softmax_cross_entropy_with_integer_labels, optax.adam(0.01)
    options = {"hyperparameters": {"optimizer": adam}, "loss_fn": lambda z, y: loss_fn(z, y)}
    state, _ = train(*ccl_jax.from_equinox(mlp), "tree-all-reduce", **options)
    trained = eqx.combine(ccl_jax.consensus(state.params), mlp)

    gradient = eqx.filter_grad(lambda m: loss_fn(jax.vmap(m)(X.reshape(-1, 5)), Y.ravel()).mean())
    optimizer_state = adam.init(eqx.filter(mlp, eqx.is_array))
    for _ in range(3):
        updates, optimizer_state = adam.update(gradient(mlp), optimizer_state)
        mlp = eqx.apply_updates(mlp, updates)
    np.testing.assert_allclose(trained(X[0, 0]), mlp(X[0, 0]), rtol=1e-4)  # Sums in float32.


@pytest.mark.filterwarnings("ignore:Batch norm uses the statistics")
def test_an_equinox_module_with_state_and_dropout():
    module, initial = eqx.nn.make_with_state(Stateful)(jax.random.key(0))
    same = (np.stack([X[0]] * AGENTS), np.stack([Y[0]] * AGENTS))
    state, metrics = train(*ccl_jax.from_equinox(module, initial), batch=same, lambda_m=0.1)
    assert len(set(metrics.loss.tolist())) == AGENTS  # Every agent has its own dropout masks.
    statistics = zip(jax.tree.leaves(state.model_state), jax.tree.leaves(initial), strict=True)
    assert any((after[0] != before).any() for after, before in statistics)


def test_unconverted_equinox_modules_are_explained():
    mlp = eqx.nn.MLP(5, 3, width_size=4, depth=1, key=jax.random.key(0))
    with pytest.raises(ValueError, match="from_equinox"):
        train(mlp, mlp)
    with pytest.raises(ValueError, match="from_equinox"):
        train(lambda module, x: (x, jax.vmap(module)(x)), mlp)
    with pytest.raises(ValueError, match="make_with_state"):
        ccl_jax.from_equinox(Stateful(jax.random.key(0)))


@pytest.mark.parametrize(
    "trainable",
    [{"hidden": False, "head": True}, lambda params: {name: name == "head" for name in params}],
    ids=["mask", "function"],
)
def test_frozen_parameters_are_neither_changed_nor_sent(trainable):
    options = {"compression": "int8", "message_noise": 0.01}
    state, metrics = train(apply_fn, PARAMS, trainable=trainable, **options)
    assert_equal(ccl_jax.consensus(state.params)["hidden"], PARAMS["hidden"])
    closure = lambda params, inputs: apply_fn(params | {"hidden": PARAMS["hidden"]}, inputs)
    expected, of_head = train(closure, {"head": PARAMS["head"]}, **options)
    np.testing.assert_allclose(state.params["head"], expected.params["head"], atol=1e-6)
    assert_equal(metrics.traffic.bytes_sent(), of_head.traffic.bytes_sent())


def test_nnx_filters_select_the_trainable_parameters():
    class Net(nnx.Module):
        def __init__(self, rngs):
            self.hidden, self.head = nnx.Linear(5, 4, rngs=rngs), nnx.Linear(4, 3, rngs=rngs)

        def __call__(self, x):
            return self.hidden(x), self.head(self.hidden(x))

    net = Net(nnx.Rngs(0))
    hidden, head = np.array(net.hidden.kernel[...]), np.array(net.head.kernel[...])
    state, _ = train(*ccl_jax.from_nnx(net, trainable=nnx.PathContains("head")))
    nnx.update(net, ccl_jax.consensus(state.params))
    nnx.update(net, ccl_jax.consensus(state.model_state))
    assert_equal(net.hidden.kernel[...], hidden)
    assert (net.head.kernel[...] != head).all()


@pytest.mark.parametrize(
    ("trainable", "message"),
    [
        ({"head": True}, "does not match"),
        (False, "all parameters"),
        ("head", "other than booleans"),
    ],
)
def test_a_wrong_mask_is_explained(trainable, message):
    with pytest.raises(ValueError, match=message):
        train(apply_fn, PARAMS, trainable=trainable)


def test_weight_decay_of_a_parameter_without_gradient_is_refused():
    def stopped(params, inputs):
        return apply_fn(params | {"hidden": jax.lax.stop_gradient(params["hidden"])}, inputs)

    with pytest.raises(ValueError, match=r"reaches params\['hidden'\], but.*`trainable`"):
        train(jax.jit(stopped), PARAMS, steps=1, algorithm="dsgd", learning_rate=0.1)
    state, _ = train(stopped, PARAMS, steps=1, algorithm=optax.sgd(0.1))
    np.testing.assert_allclose(state.params["hidden"][0], PARAMS["hidden"], rtol=1e-6)
    train(stopped, PARAMS, steps=1, learning_rate=0.1, hyperparameters={"weight_decay": 0.0})


def test_bfloat16_parameters_keep_updates_below_their_precision():
    narrow = jax.tree.map(lambda x: jnp.asarray(x, jnp.bfloat16), PARAMS)
    options = {"algorithm": "dsgt", "learning_rate": 1e-4, "steps": 200}
    found, _ = train(apply_fn, narrow, **options)
    expected, _ = train(apply_fn, jax.tree.map(jnp.float32, narrow), **options)
    assert {x.dtype for x in jax.tree.leaves(found.params)} == {jnp.dtype(jnp.bfloat16)}
    assert found.algorithm.tracker["head"].dtype == jnp.float32
    # Each step moves a weight by less than half the spacing of bfloat16, 2^-8 between 1 and 2.
    assert np.abs(expected.params["head"] - jnp.float32(narrow["head"])).max() > 0.03
    np.testing.assert_allclose(
        jnp.float32(found.params["head"]), expected.params["head"], atol=0.01
    )


def test_multisteps_accumulates_gradients():
    options = lambda optimizer: {
        "algorithm": "tree-all-reduce",
        "hyperparameters": {"optimizer": optimizer},
    }
    accumulating = optax.MultiSteps(optax.adam(0.01), 2)
    found, _ = train(apply_fn, PARAMS, steps=4, **options(accumulating))
    expected, _ = train(apply_fn, PARAMS, steps=2, **options(optax.adam(0.01)))
    np.testing.assert_allclose(found.params["head"], expected.params["head"], atol=1e-6)
    # Gossip with weights of 1/2 leaves equal models unchanged. The ring's weights of 1/3 can round them.
    halves = (1 - np.eye(AGENTS)) / 2
    init, step = ccl_jax.make_train_step(apply_fn, halves, accumulating)
    first, _ = jax.jit(step)(init(PARAMS, X[0]), (X, Y))
    assert_equal(first.params["head"][0], PARAMS["head"])


def test_an_optimizer_receives_the_value_of_the_loss():
    plateau = optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau())
    batch = (X, Y, np.arange(8)[None] < np.array([8, 3, 0])[:, None])
    state, metrics = train(apply_fn, PARAMS, None, plateau, batch, steps=1)
    best = optax.tree.get(state.algorithm, "best_value")
    assert_equal(best, [*metrics.loss[:2], np.inf])

    options = {"hyperparameters": {"optimizer": plateau}}
    state, metrics = train(apply_fn, PARAMS, None, "tree-all-reduce", batch, steps=1, **options)
    best = optax.tree.get(state.algorithm, "best_value")
    np.testing.assert_allclose(best, [metrics.mean_loss] * AGENTS, rtol=1e-6)


def test_optimizers_that_cannot_work_are_explained():
    with pytest.raises(ValueError, match="line search"):
        train(apply_fn, PARAMS, None, optax.lbfgs())
    mechanism = ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=1, dataset_size=8)
    shards = np.arange(AGENTS * 8).reshape(AGENTS, 8)
    batch = next(ccl_jax.private_batches(X.reshape(-1, 5), Y.ravel(), shards, mechanism))
    with pytest.raises(ValueError, match="a private step must not use"):
        train(apply_fn, PARAMS, None, optax.polyak_sgd(), batch, privacy=mechanism)


def test_a_negative_label_is_ignored_like_padding():
    is_known = np.arange(8)[None] % 3 > np.zeros((AGENTS, 1))
    ccl = {"lambda_m": 0.1, "lambda_d": 0.1}
    found, metrics = train(apply_fn, PARAMS, batch=(X, np.where(is_known, Y, -1)), **ccl)
    expected, _ = train(apply_fn, PARAMS, batch=(X, Y, is_known), **ccl)
    jax.tree.map(np.testing.assert_allclose, found.params, expected.params)
    assert metrics.samples.tolist() == [5] * AGENTS
    with pytest.raises(ValueError, match="labels are -1 and 1"):
        ccl_jax.batches(X[0], np.tile([-1, 1], 4), [np.arange(8)], 4)


def test_training_does_not_continue_on_a_label_without_a_logit():
    batch = (X, np.where(np.arange(AGENTS)[:, None] == 1, 3, Y))
    state, _ = train(apply_fn, PARAMS, batch=batch, steps=1)
    assert np.isnan(state.params["head"]).all(axis=(1, 2)).tolist() == [False, True, False]
    init, step = ccl_jax.make_train_step(apply_fn, RING, optax.sgd(0.1))
    with pytest.raises(ValueError, match="label 3, but the model has only 3 logits"):
        step(init(PARAMS, X[0]), batch)


def test_the_last_batch_is_padded_with_distinct_samples_of_the_same_agent():
    shards = [np.arange(9), np.arange(9, 19)]
    *_, last = ccl_jax.batches(np.arange(19), np.zeros(19, int), shards, batch_size=4)
    assert last.mask.sum(axis=1).tolist() == [1, 2]
    for rows, shard in zip(last.inputs, shards, strict=True):
        assert len(set(rows) & set(shard)) == 4


@pytest.mark.parametrize("spmd", ["shard_map", "pmap"])
def test_scalars_that_differ_between_devices_are_refused(spmd):
    state, batch = (jnp.zeros(4), jnp.float32(0)), jnp.arange(4.0)
    local_mean = lambda state, batch: ((state[0], batch.mean()), batch)
    with pytest.raises(ValueError, match=r"state\[1\] differs between devices"):
        ccl_jax.shard_step(local_mean, 2, spmd=spmd)(state, batch)
    global_mean = lambda state, batch: ((state[0], ccl_jax.consensus(batch)), batch)
    assert ccl_jax.shard_step(global_mean, 2, spmd=spmd)(state, batch)[0][1] == 1.5
    with pytest.raises(ValueError, match=r"metrics\['loss'\] is a scalar"):
        ccl_jax.shard_step(lambda s, x: (s, {"loss": x.mean()}), 2, spmd=spmd)(state, batch)


def test_from_torch_names_the_missing_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(ValueError, match=r"pip install '\.\[torch\]'"):
        ccl_jax.from_torch(object())
