"""`make_train_step`, `batches`, `shard_step` and the Flax adapters."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax
from ccl_jax import algorithms, graphs
from ccl_jax.data import augment, feeds
from ccl_jax.runs.fitting import Fitter

RING = graphs.make("ring", 4)
CCL = {"lambda_m": 0.1, "lambda_d": 0.1}
RNG = np.random.default_rng(0)
PARAMS = {
    "hidden": RNG.normal(size=(5, 6)).astype(np.float32),
    "head": RNG.normal(size=(6, 3)).astype(np.float32),
}
X = RNG.normal(size=(4, 8, 5)).astype(np.float32)
Y = RNG.integers(3, size=(4, 8), dtype=np.int32)


def apply_fn(params, inputs):
    features = jnp.tanh(inputs["x"] @ params["hidden"])
    return features, features @ params["head"]


BATCH, EXAMPLE = ccl_jax.Batch({"x": X}, Y), {"x": X[0]}


def run(step, state, batch=BATCH, steps=3):
    for _ in range(steps):
        state, metrics = step(state, batch)
    return state._replace(key=()), metrics


def test_the_library_computes_the_trainers_step(tmp_path):
    settings = {"compression": "int8", "gossip_rate": 0.5, **CCL}
    config = ccl_jax.Config(
        dataset="digits",
        agents=4,
        devices=1,
        schedule="constant",
        workdir=str(tmp_path),
        **settings,
    )
    prepared = ccl_jax.prepare(config.replace(compile_cache=None))
    data, expected = prepared.dataset, Fitter(prepared).first_state()
    images = augment.normalize(jnp.asarray(data.train_images), data.mean, data.std, data.scale)
    variables = {"params": jax.tree.map(lambda x: np.asarray(x)[0], expected.params)}
    model, params, model_state = ccl_jax.from_linen(prepared.model, variables)
    init, step = ccl_jax.make_train_step(model, RING, learning_rate=config.lr, **settings)
    state = init(params, images[:1], model_state)
    step, step_of_trainer = jax.jit(step), jax.jit(Fitter(prepared).make_step())
    frozen = prepared.problem.learner.frozen
    for batch in ccl_jax.batches(images, data.train_labels, prepared.data.partition, 128):
        state, metrics = step(state, batch)
        expected, expected_metrics = step_of_trainer(expected, ccl_jax.Batch(*batch), frozen)
    chex.assert_trees_all_equal((state.params, metrics), (expected.params, expected_metrics))


def test_one_agent_with_an_optax_optimizer_is_plain_optax():
    optimizer = optax.adamw(optax.linear_schedule(0.1, 0.01, 3), weight_decay=0.1)
    init, step = ccl_jax.make_train_step(apply_fn, np.eye(1), optimizer)
    state, metrics = run(jax.jit(step), init(PARAMS, EXAMPLE), ({"x": X[:1]}, Y[:1]))

    def loss(params):
        logits = apply_fn(params, EXAMPLE)[1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, Y[0]).mean()

    @jax.jit
    def plain_step(params, opt_state):
        updates, opt_state = optimizer.update(jax.grad(loss)(params), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    params, opt_state = PARAMS, optimizer.init(PARAMS)
    with jax.numpy_dtype_promotion("standard"):
        for _ in range(3):
            params, opt_state = plain_step(params, opt_state)
    chex.assert_trees_all_close(ccl_jax.consensus(state.params), params, atol=1e-5)
    assert metrics.lr is None


def test_a_step_can_be_differentiated_with_respect_to_the_learning_rate():
    def loss_after_a_step(learning_rate):
        init, step = ccl_jax.make_train_step(
            apply_fn, RING, "dsgd", learning_rate=learning_rate, hyperparameters={"weight_decay": 0}
        )
        return run(step, init(PARAMS, EXAMPLE), steps=2)[1].cross_entropy.mean()

    value_and_slope = jax.jit(jax.value_and_grad(loss_after_a_step))
    (below, _), (_, slope), (above, _) = map(value_and_slope, (0.09, 0.1, 0.11))
    np.testing.assert_allclose(slope, (above - below) / 0.02, rtol=1e-2)


@pytest.mark.slow_except("faults-shard_map")
@pytest.mark.parametrize("spmd", ["shard_map", "pmap"])
@pytest.mark.parametrize(
    "network",
    [{"faults": ccl_jax.Faults(drop=0.3, offline=0.2)}, {"compression": "top-k:0.5"}],
    ids=["faults", "compression"],
)
def test_a_sharded_step_gives_the_results_of_one_device_and_is_traced_once(spmd, network):
    init, step = ccl_jax.make_train_step(apply_fn, RING, learning_rate=0.1, **CCL, **network)
    state = init(PARAMS, EXAMPLE, key=jax.random.PRNGKey(0))
    chex.clear_trace_counter()
    sharded = run(ccl_jax.shard_step(chex.assert_max_traces(step, 1), 2, spmd=spmd), state)
    assert len(sharded[0].params["head"].devices()) == 2
    chex.assert_trees_all_close(sharded, run(jax.jit(step), state), atol=1e-5)


class Regularized(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(5, momentum=0.5, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x):
        features = self.dropout(self.norm(x))
        return features, features[:, :3]


@pytest.mark.filterwarnings("ignore:Batch norm uses the statistics")
def test_an_nnx_model_has_batch_statistics_and_new_dropout_masks():
    module = Regularized(nnx.Rngs(0))
    model, params, model_state = ccl_jax.from_nnx(module)
    init, step = ccl_jax.make_train_step(model, RING, "dsgd", learning_rate=0.0, **CCL)
    step, same_for_all = jax.jit(step), (X[[0] * 4], Y[[0] * 4])
    state, first = step(init(params, X[0], model_state), same_for_all)
    _, second = step(state, same_for_all)
    assert len({*first.cross_entropy.tolist(), *second.cross_entropy.tolist()}) == 8
    features, _ = model.evaluate(params, model_state, X[0])
    np.testing.assert_allclose(features, X[0], rtol=1e-4)  # No dropout, and the initial statistics.

    assert not module.dropout.deterministic and not module.norm.mean[...].any()
    nnx.update(module, ccl_jax.consensus(state.model_state))
    np.testing.assert_allclose(module.norm.mean[...], 0.5 * X[0].mean(axis=0), atol=1e-6)


def test_only_plain_convolutions_are_replaced():
    images = jax.ShapeDtypeStruct((2, 28, 28, 1), jnp.float32)
    for module, replaced in ((nn.Conv(4, (3, 3)), True), (ccl_jax.models.make("lenet5", 3), False)):
        variables = jax.eval_shape(module.init, jax.random.key(0), images)
        functions = (module.apply, ccl_jax.with_fast_convolutions(module.apply))
        before, after = (jax.make_jaxpr(fn)(variables, images) for fn in functions)
        names = [[equation.primitive.name for equation in x.eqns] for x in (before, after)]
        assert (names[0] != names[1]) == replaced
        assert "conv_general_dilated" not in names[1]


def test_batches_have_the_trainers_order_and_show_every_sample_once():
    shards = (np.arange(3), np.arange(3, 11))
    samples = np.arange(11, dtype=np.int32)
    all_batches = list(ccl_jax.batches({"id": samples}, samples % 2, shards, 2, epochs=2, seed=5))
    inputs, labels, mask = jax.tree.map(lambda *x: np.stack(x), *all_batches)
    partition = ccl_jax.data.partition.Partition("test", shards)
    epochs = map(feeds.Shuffler(partition, 2, 5).rows_and_mask, (1, 2))
    order = np.concatenate([np.where(is_real, rows, -1) for rows, is_real in epochs])
    np.testing.assert_array_equal(np.where(mask, inputs["id"], -1), order)
    np.testing.assert_array_equal(labels, inputs["id"] % 2)
    assert np.bincount(inputs["id"][mask]).tolist() == [2] * 11
    assert inputs["id"][:, 1].min() == 3 and inputs["id"][:, 0].max() == 2  # Also in the padding.
    resumed = ccl_jax.batches({"id": samples}, samples % 2, partition, 2, start_epoch=1, seed=5)
    chex.assert_trees_all_equal(list(resumed), all_batches[4:])


def build(model=apply_fn, topology=RING, algorithm="dsgd", **settings):
    return ccl_jax.make_train_step(model, topology, algorithm, **{"learning_rate": 0.1} | settings)


def trace(batch=BATCH, params=PARAMS, **settings):
    init, step = build(**settings)
    return jax.eval_shape(lambda: step(init(params, EXAMPLE), batch))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: build(learning_rate=None), "learning_rate is required"),
        (lambda: build(algorithm=optax.sgd(0.1)), "Pass it to the optimizer"),
        (lambda: build(algorithm=optax.sgd), "Optax optimizer such as"),
        (lambda: build(algorithm=algorithms.create("dsgd"), gossip_rate=0.5), "already built"),
        (lambda: build(algorithm="relaysgd"), "a tree"),
        (lambda: build(algorithm="exact-diffusion", faults=ccl_jax.Faults(drop=0.1)), "faults"),
        (
            lambda: build(algorithm="sgp", topology=graphs.make("star", 4, weights="uniform")),
            "stochastic='column'",
        ),
        (lambda: build(model=nn.Dense(3)), "from_linen"),
        (lambda: build(model=nnx.Dropout(0.5)), "from_nnx"),
        (lambda: build(lambda_m=-1.0), "lambda_m"),
        (lambda: trace(class_weights=[1, 2]), "each of the 3 classes"),
        (lambda: trace(batch=(EXAMPLE, Y[0])), r"shape \[4, batch\]"),
        (lambda: trace(batch={"x": X, "y": Y}), "ccl_jax.Batch"),
        (lambda: trace(params=PARAMS | {"count": 1}), "must be floating-point"),
        (lambda: ccl_jax.shard_step(None, 3)(X, Y), "divides 4"),
        (lambda: ccl_jax.shard_step(None)(X, Y[0]), "leading agents axis"),
        (lambda: ccl_jax.shard_step(None, spmd="vmap"), "shard_map or pmap"),
        (lambda: ccl_jax.batches(X[0], Y[0, :5], [[0]], 1), "one row per label"),
        (lambda: ccl_jax.batches(X[0], Y[0], [[0], [8]], 1), "only 8 samples"),
        (lambda: ccl_jax.batches(X[0], Y[0], [Y[0] == 0], 1), "flatnonzero"),
        (lambda: ccl_jax.data.partition.make("dirichlet", Y[0], 2), "requires alpha"),
    ],
)
def test_bad_arguments_get_a_message(call, message):
    with pytest.raises(ValueError, match=message):
        call()


def test_exact_averages_do_not_depend_on_the_default_weights():
    """A stored run at sites has a fingerprint of the weights."""
    _, step = ccl_jax.make_train_step(
        apply_fn, graphs.make("chain", 3), "tree-all-reduce", learning_rate=0.1
    )
    uniform = [[1 / 2, 1 / 2, 0], [1 / 3, 1 / 3, 1 / 3], [0, 1 / 2, 1 / 2]]
    np.testing.assert_allclose(step.__self__.network.topology.weights[0], uniform)
