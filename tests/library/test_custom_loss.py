"""`make_train_step(loss_fn=...)` against plain training, the built-in loss and formulas in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax import graphs
from tests.support.methods import SYNCHRONOUS

AGENTS, BATCH, TOKENS, FEATURES, CLASSES = 4, 6, 3, 5, 3
CCL = {"lambda_m": 0.3, "lambda_d": 0.2}


def normal(*shape, seed=0):
    return jnp.asarray(np.random.default_rng(seed).normal(size=shape))


def make_params():
    return {"hidden": normal(2, FEATURES, seed=1), "head": normal(FEATURES, CLASSES, seed=2)}


def classifier(params, inputs):
    features = jnp.tanh(inputs @ params["hidden"])
    return features, features @ params["head"]


def cross_entropy(outputs, labels):
    return optax.softmax_cross_entropy_with_integer_labels(outputs[1], labels)


def token_loss(outputs, labels):
    return jnp.where(labels >= 0, cross_entropy(outputs, jnp.maximum(labels, 0)), 0).mean(axis=-1)


def labels_of(*shape):
    return jnp.asarray(np.random.default_rng(3).integers(0, CLASSES, shape))


def train(model, batch, graph=None, algorithm="dsgdm-n", steps=3, wrap=jax.jit, **options):
    graph = graph or graphs.make("ring", AGENTS)
    rate = {"learning_rate": 0.1} if isinstance(algorithm, str) else {}
    init, step = ccl_jax.make_train_step(model, graph, algorithm, **rate, **options)
    state, step = init(make_params(), jax.tree.map(lambda x: x[0], batch[0])), wrap(step)
    for _ in range(steps):
        state, metrics = step(state, batch)
    return state, metrics


def assert_close(found, expected):
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-12, equal_nan=False),
        found,
        expected,
    )


def gaussian_model(params, inputs):
    _, outputs = classifier(params, inputs["a"] + inputs["b"])
    return {"mean": outputs[:, :2], "log_variance": outputs[:, 2]}


def gaussian_loss(outputs, targets):
    errors = jnp.square(outputs["mean"] - targets["value"]).sum(axis=-1)
    losses = errors * jnp.exp(-outputs["log_variance"]) + outputs["log_variance"]
    return targets["weight"] * losses, {"error": errors, "constant": 2.0}


def gaussian_batch():
    inputs = {"a": normal(AGENTS, BATCH, 2), "b": normal(AGENTS, BATCH, 2, seed=4)}
    targets = {
        "value": normal(AGENTS, BATCH, 2, seed=5),
        "weight": normal(AGENTS, BATCH, seed=6) ** 2,
    }
    return inputs, targets


@pytest.mark.parametrize("algorithm", ["dsgd", "tree-all-reduce"])
def test_a_full_graph_equals_plain_training_of_one_model(float64, algorithm):
    batch = gaussian_batch()
    options = {"weight_decay": 0.0} | ({} if algorithm == "dsgd" else {"momentum": 0.0})
    full = graphs.make("full", AGENTS)
    state, _ = train(
        gaussian_model, batch, full, algorithm, hyperparameters=options, loss_fn=gaussian_loss
    )

    inputs, targets = jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), batch)
    gradient = jax.grad(
        lambda params: gaussian_loss(gaussian_model(params, inputs), targets)[0].mean()
    )
    params = make_params()
    for _ in range(3):
        params = jax.tree.map(lambda x, g: x - 0.1 * g, params, gradient(params))
    assert_close(ccl_jax.consensus(state.params), params)


def test_losses_and_metrics_skip_padding_and_empty_batches(float64):
    inputs, targets = gaussian_batch()
    mask = np.arange(BATCH)[None] < np.array([6, 2, 0, 3])[:, None]
    _, metrics = train(gaussian_model, (inputs, targets, mask), steps=1, loss_fn=gaussian_loss)
    losses, aux = jax.vmap(lambda x, y: gaussian_loss(gaussian_model(make_params(), x), y))(
        inputs, targets
    )
    assert_close(metrics.aux["error"][1], aux["error"][1, :2].mean())
    assert_close(metrics.aux["constant"], np.full(AGENTS, 2.0))
    assert_close(metrics.mean_loss, losses[mask].mean())
    assert np.isnan(metrics.loss).tolist() == [False, False, True, False]


SETTINGS = {
    "ccl": CCL,
    "compression": {**CCL, "compression": "top-k:0.5", "gossip_rate": 0.5},
    "faults": {**CCL, "faults": ccl_jax.Faults(drop=0.3, offline=0.2)},
    "local steps": {"feature_losses": {"moon": 1.0, "prototype": 0.1}, "local_steps": 2},
    "logits and sam": {"feature_losses": {"logit_distillation": 1.0}, "sam_rho": 0.1},
    "shard_map": {**CCL, "wrap": lambda step: ccl_jax.shard_step(step, 2)},
    "pmap": {**CCL, "wrap": lambda step: ccl_jax.shard_step(step, 4, spmd="pmap")},
    "cross-gradients": {"algorithm": "ngc"},
}
GRAPH_OF = {"relaysgd": "chain", "fedavg": "star", "d2": "full", "edm": "full"}


def assert_same_as_built_in(batch, **options):
    expected, built_in = train(classifier, batch, **options)
    found, custom = train(classifier, batch, loss_fn=cross_entropy, **options)
    assert_close(found.params, expected.params)
    assert_close((custom.cross_entropy, custom.losses), (built_in.cross_entropy, built_in.losses))
    np.testing.assert_array_equal(custom.traffic.bytes_sent(), built_in.traffic.bytes_sent())


def masked_batch():
    mask = np.arange(BATCH)[None] < np.array([6, 2, 4, 3])[:, None]
    return normal(AGENTS, BATCH, 2), labels_of(AGENTS, BATCH), mask


@pytest.mark.parametrize("options", SETTINGS.values(), ids=SETTINGS)
def test_cross_entropy_as_a_loss_fn_equals_the_built_in_loss(float64, options):
    assert_same_as_built_in(masked_batch(), **options)


def scanned(step):
    """Runs a step inside `jax.lax.scan`, which rejects a state whose structure or dtypes change."""

    @jax.jit
    def one_step(state, batch):
        state, metrics = jax.lax.scan(lambda state, _: step(state, batch), state, length=1)
        return state, jax.tree.map(lambda x: x[0], metrics)

    return one_step


@pytest.mark.slow_except("qg-dsgdm-n")
@pytest.mark.parametrize("name", SYNCHRONOUS)
@pytest.mark.filterwarnings("ignore:all-reduce weights all agents equally")
def test_every_algorithm_accepts_a_loss_fn_and_can_be_scanned(float64, name):
    graph = graphs.make(GRAPH_OF.get(name, "ring"), AGENTS)
    options = {"schedule_steps": 3} if name.startswith("dpa") else {}
    assert_same_as_built_in(
        masked_batch(),
        graph=graph,
        algorithm=name,
        hyperparameters=options,
        wrap=scanned,
        lambda_m=0.1,
        lambda_d=0.1,
    )


def private_batch(inputs, targets):
    mechanism = ccl_jax.privacy.Mechanism(
        noise_multiplier=0.5, steps=3, dataset_size=BATCH, clip=0.1, secret=False
    )
    flat = jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), (inputs, targets))
    shards = np.arange(AGENTS * BATCH).reshape(AGENTS, BATCH)
    return next(ccl_jax.private_batches(*flat, shards, mechanism)), mechanism


def test_privacy_clips_the_examples_of_a_loss_fn(float64):
    batch, mechanism = private_batch(*masked_batch()[:2])
    assert_same_as_built_in(batch, privacy=mechanism, lambda_m=0.3)


def test_privacy_accepts_pytrees_and_metrics(float64):
    batch, mechanism = private_batch(*gaussian_batch())
    _, private = train(gaussian_model, batch, steps=1, privacy=mechanism, loss_fn=gaussian_loss)
    _, plain = train(gaussian_model, batch[:3], steps=1, loss_fn=gaussian_loss)
    assert_close((private.loss, private.aux), (plain.loss, plain.aux))


def test_privacy_keeps_the_tokens_of_an_example_together(float64):
    """An example whose tokens are all equal has the gradient of a single token."""
    inputs, labels, _ = masked_batch()
    repeated = [jnp.repeat(x[:, :, None], TOKENS, axis=2) for x in (inputs, labels)]
    (single, mechanism), (tokens, _) = private_batch(inputs, labels), private_batch(*repeated)
    expected, _ = train(classifier, single, privacy=mechanism, lambda_m=0.3)
    found, _ = train(classifier, tokens, privacy=mechanism, lambda_m=0.3, loss_fn=token_loss)
    assert_close(found.params, expected.params)


@pytest.mark.parametrize("per_sample", [False, True])
def test_ccl_with_one_label_per_token(float64, per_sample):
    inputs = normal(AGENTS, BATCH, TOKENS, 2)
    labels = np.array(labels_of(AGENTS, BATCH, TOKENS))
    labels[:, :, -1] = -100
    model = ccl_jax.FunctionalModel(
        lambda params, state, x, key: (classifier(params, x), state),
        lambda params, state, x: classifier(params, x),
        per_sample,
    )
    loss_fn = lambda outputs, targets: token_loss(outputs, targets["labels"])
    ring = graphs.make("ring", AGENTS)
    init, step = ccl_jax.make_train_step(model, ring, optax.sgd(0.5), loss_fn=loss_fn, **CCL)
    step, batch = jax.jit(step), (inputs, {"labels": labels})
    state, _ = step(init(make_params(), inputs[0]), batch)
    _, metrics = step(state, batch)

    # Agent 0 has the neighbours 1 and 3.
    hidden, x = np.asarray(state.params["hidden"]), np.asarray(inputs)
    own = np.tanh(x[0] @ hidden[[0, 1, 3]].mean(axis=0))
    l_mv = sum(np.mean((own - np.tanh(x[0] @ hidden[j])) ** 2) for j in (1, 3))
    features = np.stack([own, np.tanh(x[1] @ hidden[0]), np.tanh(x[3] @ hidden[0])])
    means = np.stack([features[labels[[0, 1, 3]] == c].mean(axis=0) for c in range(CLASSES)])
    known = labels[0] >= 0
    l_dv = np.mean((own[known] - means[labels[0][known]]) ** 2)
    assert_close(
        [metrics.losses[name][0] for name in ("model_variant", "data_variant")], [l_mv, l_dv]
    )


def regressor(params, inputs):
    features, logits = classifier(params, inputs)
    return {"features": (features[:, 0], {"rest": features[:, 1:]}), "value": logits[:, 0]}


def squared_error(outputs, targets):
    return jnp.square(outputs["value"] - targets)


def test_the_model_variant_loss_accepts_any_pytree_of_features(float64):
    batch = normal(AGENTS, BATCH, 2), normal(AGENTS, BATCH, seed=4)
    found, _ = train(regressor, batch, loss_fn=squared_error, lambda_m=0.3, compression="int8")
    pair_loss = lambda outputs, targets: jnp.square(outputs[1][:, 0] - targets)
    expected, metrics = train(
        classifier, batch, loss_fn=pair_loss, lambda_m=0.3, compression="int8"
    )
    assert_close(found.params, expected.params)
    assert metrics.losses["model_variant"].min() > 0


@pytest.mark.parametrize(
    ("model", "loss_fn", "options", "message"),
    [
        (regressor, lambda o, y: squared_error(o, y).mean(), {}, "one loss per example"),
        (regressor, lambda o, y: squared_error(o, y[:, None][:, 0])[:, None], {}, r"\[6, 1\]"),
        (regressor, lambda o, y: (squared_error(o, y), {"x": y[:2]}), {}, r"metric\['x'\]"),
        (regressor, lambda outputs: 0.0, {}, "outputs, targets"),
        (regressor, squared_error, {"lambda_d": 0.1}, "class labels.*use only lambda_m"),
        (regressor, squared_error, {"lambda_d": 0.1, "num_classes": 2}, "integer labels"),
        (regressor, squared_error, {"feature_losses": {"logit_distillation": 1.0}}, "logits"),
        (regressor, squared_error, {"label_smoothing": 0.1}, "inside loss_fn"),
        (lambda p, x: classifier(p, x)[1][:, 0], lambda o, y: o - y, {"lambda_m": 1.0}, "features"),
        (classifier, None, {}, "pass a loss_fn"),
    ],
)
def test_mistakes_are_explained(model, loss_fn, options, message):
    batch = normal(AGENTS, BATCH, 2), normal(AGENTS, BATCH, seed=4)
    with pytest.raises(ValueError, match=message):
        train(model, batch, loss_fn=loss_fn, **options)


def test_batches_accept_pytrees_of_targets():
    x = np.arange(8.0)
    batch = next(ccl_jax.batches(x, ({"double": 2 * x}, x[:, None]), [[0, 1, 2], [3, 4, 5]], 2))
    np.testing.assert_array_equal(batch.labels[0]["double"], 2 * batch.inputs)
    assert batch.labels[1].shape == (2, 2, 1)
    assert next(ccl_jax.batches(x, None, [[0, 1], [2, 3]], 2)).labels is None
