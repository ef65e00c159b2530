"""Weights per example and per token, and losses that compare the examples of a batch."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.training import microbatches
from tests.test_examples import default_promotion  # noqa: F401 (a fixture)

pytestmark = pytest.mark.usefixtures("default_promotion")

PAIR = ccl_jax.graphs.make("ring", 2)
RNG = np.random.default_rng(0)
RISKS, TIMES = RNG.random((2, 2, 6), "float32")


def one_step(loss_fn, batch, model=jnp.multiply, wrap=jax.jit, **options):
    """One step of plain gradient descent on a scalar that starts at 1."""
    init, step = ccl_jax.make_train_step(
        model,
        PAIR,
        "tree-all-reduce",
        hyperparameters={"optimizer": optax.sgd(0.5)},
        loss_fn=loss_fn,
        **options,
    )
    return wrap(step)(init(jnp.ones(1), batch[0][0]), batch)


@pytest.mark.parametrize("options", [{}, {"microbatch_size": 2}, {"wrap": ccl_jax.shard_step}])
def test_sequences_of_different_lengths_give_the_pooled_mean(options):
    targets = np.arange(30, dtype="float32").reshape(5, 6)
    is_token = np.arange(6) < np.array([[1], [0], [2], [6], [5]])

    def loss_fn(outputs, targets):
        return (outputs - targets) ** 2, {"token": targets, "first": targets[:, 0]}

    (batch,) = ccl_jax.batches(np.ones((5, 6)), targets, [[0, 1, 2], [3, 4]], 3, weights=is_token)
    state, metrics = one_step(loss_fn, batch, **options)
    # At a rate of 1/2, one step on the squared error reaches the mean.
    np.testing.assert_allclose(state.params, targets[is_token].mean(), rtol=1e-6)
    np.testing.assert_allclose(metrics.mean_loss, np.mean((1 - targets[is_token]) ** 2), rtol=1e-6)
    assert (metrics.samples.tolist(), metrics.weight.tolist()) == ([2, 2], [3, 11])
    np.testing.assert_allclose(metrics.aux["token"][0], (0 + 12 + 13) / 3, rtol=1e-6)
    np.testing.assert_allclose(metrics.aux["first"][0], (0 + 2 * 12) / 3, rtol=1e-6)


def test_feature_losses_skip_masked_tokens():
    def model(w, x):
        return w * x[..., None], x

    inputs = np.float32([[[1, 99]], [[3, 77]]])
    batch = (inputs, np.zeros((2, 1, 2), int), np.array([[[True, False]]] * 2))
    results = [
        one_step(lambda outputs, _: outputs[1], part, model, lambda_d=1.0, num_classes=1)[1].losses
        for part in (batch, [x[..., :1] for x in batch])
    ]
    assert results[0]["data_variant"].tolist() == results[1]["data_variant"].tolist() != [0, 0]


def survival(risks, times, mask):
    at_risk = (times[None] >= times[:, None]) & mask[None] | jnp.eye(len(mask), dtype=bool)
    return jax.nn.logsumexp(jnp.where(at_risk, risks[None], -jnp.inf), axis=1) - risks


def test_a_loss_sees_the_whole_batch_and_can_exclude_the_padding(monkeypatch):
    monkeypatch.setattr(microbatches, "_count_for_size", lambda *_: 3)  # As for a large model.
    model = ccl_jax.FunctionalModel(lambda w, s, x, _: (w * x, s), lambda w, _, x: w * x, True)
    mask = np.arange(6) < np.array([[6], [3]])
    _, metrics = one_step(survival, (RISKS, TIMES, mask), model)
    for agent in range(2):
        risks, times = RISKS[agent, mask[agent]], TIMES[agent, mask[agent]]
        expected = np.mean([np.log(np.exp(risks[times >= t]).sum()) for t in times] - risks)
        assert metrics.loss[agent] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("wrap", [jax.make_jaxpr, ccl_jax.shard_step])
def test_a_loss_over_the_batch_that_cannot_see_the_padding_is_refused(wrap):
    def without_mask(risks, times):
        return survival(risks, times, np.ones(len(risks), bool))

    with pytest.raises(ValueError, match="any padding affects"):
        one_step(without_mask, (RISKS, TIMES, RISKS > 0.3), wrap=wrap)
    with pytest.raises(ValueError, match="any padding affects"):
        one_step(without_mask, (RISKS, TIMES, RISKS > 0.3), wrap=wrap, microbatch_size=3)


def test_microbatches_are_the_choice_of_the_user():
    _, metrics = one_step(lambda x, _: 0 * x + len(x), (RISKS, TIMES), microbatch_size=3)
    assert metrics.loss.tolist() == [3, 3]
    with pytest.raises(ValueError, match="microbatch_size cannot be combined with feature losses"):
        one_step(survival, (RISKS, TIMES), microbatch_size=3, lambda_m=0.1)


def test_privacy_refuses_a_loss_over_the_batch_and_weights():
    mechanism = ccl_jax.privacy.calibrate(3.0, steps=1, dataset_size=6)
    shards = np.arange(12).reshape(2, 6)
    (batch,) = ccl_jax.private_batches(RISKS.ravel(), TIMES.ravel(), shards, mechanism)
    traced = {"privacy": mechanism, "wrap": jax.make_jaxpr}
    one_step(optax.squared_error, batch, **traced)
    with pytest.raises(ValueError, match="needs a loss per example"):
        one_step(survival, batch, **traced)
    with pytest.raises(ValueError, match="The mask has weights"):
        one_step(optax.squared_error, batch._replace(mask=0.5 * batch.mask), **traced)


def test_masked_mean_uses_weights():
    mean = ccl_jax.losses.masked_mean(jnp.array([1.0, 5.0, jnp.nan]), jnp.array([0.3, 0.1, 0.0]))
    assert mean == pytest.approx(2.0)


@pytest.mark.parametrize("weights", [[1, -1], [1, np.nan], [1, np.inf], [1, None], [1]])
def test_invalid_weights_are_refused(weights):
    with pytest.raises(ValueError, match="weights"):
        ccl_jax.batches(np.ones(2), np.ones(2), [[0], [1]], 1, weights=weights)


def test_weights_per_token_need_losses_per_token():
    ones = np.ones((2, 3, 4), "float32")
    with pytest.raises(ValueError, match=r"one loss per token, with shape \[3, 4\]"):
        one_step(lambda outputs, _: outputs.mean(axis=1), (ones, ones, ones))
