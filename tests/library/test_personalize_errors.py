"""The messages of `ccl_jax.personalize` for arguments that do not fit."""

import jax
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax

X = np.random.default_rng(0).normal(size=(8, 5)).astype(np.float32)
Y = np.arange(8) % 3
PARAMS = {"kernel": np.ones((5, 3), np.float32), "bias": np.zeros(3, np.float32)}


class Normalized(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        return nn.Dense(3)(nn.BatchNorm(use_running_average=not train)(x))


def linear(params, x):
    return x @ params["kernel"] + params["bias"][None]


def make(model, **options):
    return ccl_jax.make_train_step(model, ccl_jax.graphs.make("ring", 4), optax.sgd(0.1), **options)


def stack(tree):
    return jax.tree.map(lambda x: np.stack([x] * 4), tree)


def test_stacked_parameters():
    message = r"params has a leading axis of 4.*ccl_jax.consensus\(params\)"
    with pytest.raises(ValueError, match=message):
        ccl_jax.personalize(make(linear)[1], stack(PARAMS), (X, Y))
    _, broadcasting = make(lambda w, x: x @ w, loss_fn=lambda z, y: (z[:, 0] - y) ** 2)
    with pytest.raises(ValueError, match=message):
        ccl_jax.personalize(broadcasting, stack(PARAMS["kernel"]), (X, Y))


def test_one_model_may_be_as_wide_as_the_number_of_agents():
    params = {"kernel": np.eye(4, dtype=np.float32), "bias": np.zeros(4, np.float32)}
    personal = ccl_jax.personalize(make(linear)[1], params, (X[:, :4], Y))
    assert personal.params["kernel"].shape == (4, 4)


@pytest.mark.filterwarnings("ignore:Batch norm uses the statistics")
@pytest.mark.parametrize("library", ["linen", "nnx"])
def test_a_missing_or_stacked_model_state(library):
    if library == "linen":
        converted = ccl_jax.from_linen(Normalized(), Normalized().init(jax.random.key(0), X))
    else:
        rngs = nnx.Rngs(0)
        converted = ccl_jax.from_nnx(
            nnx.Sequential(nnx.BatchNorm(5, rngs=rngs), nnx.Linear(5, 3, rngs=rngs))
        )
    model, params, model_state = converted
    init, step = make(model)
    state = init(params, X, model_state)
    with pytest.raises(
        ValueError, match=r"pass model_state=ccl_jax.consensus\(state.model_state\)"
    ):
        ccl_jax.personalize(step, params, (X, Y))
    with pytest.raises(ValueError, match="model_state has a leading axis of 4"):
        ccl_jax.personalize(step, params, (X, Y), model_state=state.model_state)
    ccl_jax.personalize(step, params, (X, Y), model_state=ccl_jax.consensus(state.model_state))


@pytest.mark.parametrize("missing", [None, np.nan])
@pytest.mark.parametrize("known", ["a", 1])
def test_a_missing_group(known, missing):
    groups = [known] * 7 + [missing]
    with pytest.raises(ValueError, match=f"row 7 is {missing}. Pass an integer or a string"):
        ccl_jax.personalize(make(linear)[1], PARAMS, (X, Y), groups=groups)


def test_groups_may_mix_integers_and_strings():
    ccl_jax.personalize(make(linear)[1], PARAMS, (X, Y), groups=np.array([1, "a"] * 4, object))


def test_a_label_beyond_the_logits():
    with pytest.raises(ValueError, match="the label 3, but the model has only 3 logits"):
        ccl_jax.personalize(make(linear)[1], PARAMS, (X, Y + 1))
