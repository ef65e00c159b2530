"""With `site_batch_sizes`, every way of writing a loss keeps its expected gradient."""

import copy
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax import algorithms
from ccl_jax.network import Network
from ccl_jax.training import gradient_noise

RING = ccl_jax.graphs.make("ring", 3)
SHARDS, BATCH_SIZE, DRAWS = np.split(np.arange(26), [12, 21]), 12, 600


def weights_of(mask):
    return mask.astype(jnp.float32)


def broadcast(value, losses):
    return jnp.full(losses.shape, value)


# Each entry maps the squared errors and the mask to the result of `loss_fn`.
WAYS = {
    "plain": lambda losses, mask: losses,
    "product": lambda losses, mask: losses * weights_of(mask),
    "where": lambda losses, mask: jnp.where(mask, losses, 0),
    "share": lambda losses, mask: losses * weights_of(mask) / weights_of(mask).sum(),
    "rescaled": lambda losses, mask: losses * weights_of(mask) / weights_of(mask).mean(),
    "length": lambda losses, mask: losses / len(losses),
    "mean": lambda losses, mask: broadcast(jnp.average(losses, weights=weights_of(mask)), losses),
    "sum": lambda losses, mask: broadcast((losses * weights_of(mask)).sum(), losses),
}


def problem(kind, seed):
    rng = np.random.default_rng(seed)
    shape = (26, 4) if kind == "tokens" else (26,)
    targets = rng.normal(size=shape).T + np.repeat([0, 3, 6], list(map(len, SHARDS)))
    targets = np.float32(targets.T)
    weights = {
        "none": None,
        # Weights that depend on the targets reveal a biased estimate.
        "examples": np.float32(np.exp(targets % 2)),
        "tokens": np.arange(4) <= np.int32(targets.reshape(26, -1)[:, :1] * 2) % 4,
    }[kind]
    return np.ones_like(targets), targets, weights


def updates(loss_fn, data, sizes, draws, **options):
    """Returns the update of a constant in the first step, for some draws of the batches."""
    inputs, targets, weights = data
    init, step = ccl_jax.make_train_step(
        lambda w, x: w[0] * x,
        RING,
        "tree-all-reduce",
        hyperparameters={"optimizer": optax.sgd(1.0)},
        loss_fn=loss_fn,
        **options,
    )
    state = init(np.zeros(1, np.float32), inputs[:1])
    update = jax.jit(lambda batch: step(state, batch)[0].params[0, 0])
    batches = ccl_jax.batches(
        inputs, targets, SHARDS, BATCH_SIZE, epochs=draws, weights=weights, site_batch_sizes=sizes
    )
    return np.array([update(batch) for batch in batches])


def assert_unbiased(loss_fn, data, **options):
    (exact,) = updates(loss_fn, data, None, 1, **options)
    drawn = updates(loss_fn, data, [None, 4, 2], DRAWS, **options)
    # Four standard errors, which must be small enough to reveal a bias.
    assert abs(drawn.mean() - exact) < 4 * drawn.std() / np.sqrt(DRAWS) < 0.03 * abs(exact)


@pytest.mark.slow_except("product-none", "share-tokens", "mean-examples")
@pytest.mark.parametrize("kind", ["none", "examples", "tokens"])
@pytest.mark.parametrize("way", WAYS)
def test_the_expected_gradient_is_that_of_the_whole_batches(way, kind, pytestconfig):
    def loss_fn(outputs, targets, mask):
        return WAYS[way]((outputs - targets) ** 2, mask)

    for seed in range(pytestconfig.getoption("seeds") or 1):
        assert_unbiased(loss_fn, problem(kind, seed))


def test_a_boolean_mask_stays_boolean_also_in_microbatches():
    def loss_fn(outputs, targets, mask):
        return jnp.where(~mask, 0, (outputs - targets) ** 2), {"error": jnp.abs(targets).mean()}

    assert_unbiased(loss_fn, problem("none", 0), microbatch_size=5)


def test_targets_under_the_padding_of_another_row_cause_no_nan():
    def loss_fn(outputs, targets, mask):
        errors = outputs - jnp.where(mask, targets, 0)
        return errors**2 * mask / mask.sum()

    inputs, targets, weights = problem("tokens", 0)
    assert_unbiased(loss_fn, (inputs, np.where(weights, targets, np.nan), weights))


def test_a_loss_that_compares_examples_causes_a_warning():
    def cox(risks, times, mask):
        at_risk = (times[None, :] >= times[:, None]) & mask[None, :]
        return jax.nn.logsumexp(jnp.where(at_risk, risks[None, :], -1e9), axis=1) - risks

    with pytest.warns(UserWarning, match="compares the examples.*Remove site_batch_size"):
        updates(cox, problem("none", 0), [None, 4, 2], 1)


def test_ignored_labels_cause_a_warning_unless_they_have_no_weight():
    labels = np.arange(26) % 3 - 1

    def batches(**options):
        return ccl_jax.batches(labels, labels, SHARDS, 12, site_batch_sizes=[2, 4, 2], **options)

    batches(weights=labels >= 0)
    with pytest.warns(UserWarning, match="Give them the weight 0"):
        batches()


def test_a_loss_that_counts_the_labels_of_its_batch_causes_a_warning():
    def loss_fn(outputs, targets):
        is_label = jnp.float32(targets != -100)
        return (is_label * (outputs - 1) ** 2).sum(axis=1) / is_label.sum(axis=1).mean()

    data = (np.ones((26, 4), np.float32), np.zeros((26, 4), np.int32), None)
    with pytest.warns(UserWarning) as warnings:
        updates(loss_fn, data, [None, 4, 2], 1)
    assert any("counts their labels" in str(warning.message) for warning in warnings)


def test_a_subsampled_batch_keeps_its_origin_through_the_usual_operations():
    x = np.arange(26.0)
    batch = next(ccl_jax.batches(x, x, SHARDS, BATCH_SIZE, site_batch_sizes=[2, 4, 2]))
    inputs, _, mask = batch
    assert isinstance(batch, ccl_jax.Batch) and mask.sum(axis=1).tolist() == [12, 9, 5]
    replaced, mapped = batch._replace(inputs=inputs + 1), jax.tree.map(jnp.asarray, batch)
    for other in (replaced, mapped, pickle.loads(pickle.dumps(batch)), copy.copy(batch)):
        np.testing.assert_equal(jax.device_get(other.origin), batch.origin)


@pytest.mark.slow_except("qg-dsgdm-n-options0-None-True", "diloco-options3-None-False")
@pytest.mark.parametrize(
    ("name", "options", "clip_norm", "keeps"),
    [
        ("qg-dsgdm-n", {}, None, True),
        ("tree-all-reduce", {"optimizer": "adamw"}, 1.0, True),
        ("diloco", {"optimizer": optax.sgd(0.1, momentum=0.9)}, None, True),
        ("diloco", {}, None, False),
        ("diloco", {"optimizer": optax.lion(optax.linear_schedule(0, 1e-4, 1000))}, None, False),
        ("adamw", {}, None, False),
        ("dsgd", {}, 10.0, False),
        ("ngc", {}, None, True),
    ],
)
def test_only_linear_updates_and_exact_averages_keep_the_weights(name, options, clip_norm, keeps):
    algorithm = algorithms.create(name, **options)
    assert gradient_noise.keeps_weights(algorithm, Network(RING), clip_norm) == keeps


def test_a_local_adam_optimizer_causes_a_warning():
    x, y, _ = problem("none", 0)
    init, step = ccl_jax.make_train_step(
        lambda w, x: w[0] * x, RING, optax.adam(0.1), loss_fn=optax.l2_loss
    )
    batch = next(ccl_jax.batches(x, y, SHARDS, BATCH_SIZE, site_batch_sizes=[2, 4, 2]))
    with pytest.warns(UserWarning, match="lower that site's weight"):
        jax.eval_shape(step, init(np.zeros(1, np.float32), x[:1]), batch)
