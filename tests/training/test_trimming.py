"""Skipping the padding of texts changes no result."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import lowering
from ccl_jax._core.batch import Batch
from ccl_jax.tasks.text import next_token_loss
from ccl_jax.training import FunctionalModel, Objective, gradient, trimming

WIDTH, WORDS = 256, 5
COUNTS = np.array([150, 20, 60, 20, 21, 60, 5])


def evaluate(params, state, inputs):
    """A language model whose features end with the length at which it was computed."""
    mask = inputs["attention_mask"][..., None].astype(jnp.float32)
    states = jnp.tanh(jnp.cumsum(params[inputs["input_ids"]], axis=1) / 10)
    features = (mask * states).sum(axis=1) / mask.sum(axis=1)
    return features.at[:, -1].set(mask.shape[1]), states


PLAIN = FunctionalModel(lambda p, s, x, key: (evaluate(p, s, x), s), evaluate, per_sample=True)
TRIMMED = trimming.trim(PLAIN, np.repeat([20, 60, 150], [2000, 2000, 500]))
PARAMS = jax.random.normal(jax.random.key(0), (WORDS, WORDS))
IDS = np.random.default_rng(0).integers(WORDS, size=(len(COUNTS), WIDTH), dtype=np.int32)
IS_TOKEN = np.arange(WIDTH) < COUNTS[:, None]
INPUTS = {"input_ids": IDS, "attention_mask": IS_TOKEN.astype(np.int32)}


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ({10: 50, 90: 50}, (90,)),  # A length of 10 would save only 4,000 tokens.
        ({10: 500, 90: 500}, (10, 90)),
        ({10: 5000, 50: 5000, 89: 50_000, 90: 1}, (10, 50, 90)),  # 89 would save 1%.
    ],
)
def test_a_length_is_compiled_only_if_it_saves_enough(texts, expected):
    assert trimming.choose_lengths(np.repeat(list(texts), list(texts.values()))) == expected


@pytest.mark.parametrize(
    ("platform", "lengths"), [("cpu", [150, 20, 60, 60, 60, 60, 20]), ("gpu", [150] * 7)]
)
def test_evaluation_uses_short_lengths_and_keeps_the_order(platform, lengths):
    with lowering.compiled_for(platform):
        features, logits = jax.jit(TRIMMED.evaluate)(PARAMS, {}, INPUTS)
    expected_features, expected_logits = evaluate(PARAMS, {}, INPUTS)
    assert features[:, -1].tolist() == lengths
    np.testing.assert_allclose(features[:, :-1], expected_features[:, :-1], atol=1e-6)
    np.testing.assert_allclose(logits[IS_TOKEN], expected_logits[IS_TOKEN], atol=1e-6)


def test_vmapped_agents_share_one_length():
    inputs = jax.tree.map(lambda x: x[1:3, None], INPUTS)
    features, _ = jax.vmap(lambda x: TRIMMED.evaluate(PARAMS, {}, x))(inputs)
    assert features[:, 0, -1].tolist() == [60, 60]


def test_gradients_equal_those_with_all_padding():
    def loss_fn(outputs, targets):
        return next_token_loss(outputs, targets), {"length": outputs[0][:, -1]}

    batch = Batch(INPUTS, np.where(IS_TOKEN, IDS[::-1], -1), np.arange(7) != 2)
    (expected, plain), (found, trimmed) = (
        jax.jit(gradient.make_gradient_fn(model, Objective(2, loss_fn=loss_fn)))(
            PARAMS, {}, batch, {}, 1.0, jax.random.key(0)
        )
        for model in (PLAIN, TRIMMED)
    )
    np.testing.assert_allclose(found, expected, atol=1e-6)
    np.testing.assert_allclose(trimmed.cross_entropy, plain.cross_entropy, rtol=1e-6)
    assert plain.metrics["length"] == pytest.approx(WIDTH)
    assert trimmed.metrics["length"] == pytest.approx((2 * 20 + 3 * 60 + 150) / 6)
