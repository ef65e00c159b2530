"""A batch is split into microbatches only if its examples do not affect each other."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax._core import jaxprs
from ccl_jax._core.separability import is_separable
from ccl_jax.devices import memory

X = np.random.default_rng(0).normal(size=(16, 4, 4, 2)).astype(np.float32)
TABLE = jnp.arange(64.0).reshape(32, 2)


def layer(module):
    params = jax.eval_shape(module.init, jax.random.key(0), X)
    params = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), params)
    return lambda x: module.apply(params, x)


@jax.custom_jvp
def spike(x):
    return (x > 0).astype(x.dtype)


spike.defjvp(lambda x, tangents: (spike(*x), tangents[0] / x[0].std(axis=0)))

APART = {
    "convolution": lambda x: nn.max_pool(nn.relu(layer(nn.Conv(3, (3, 3)))(x)), (2, 2)),
    "attention": lambda x: layer(nn.MultiHeadDotProductAttention(2))(x),
    "normalization": lambda x: layer(nn.GroupNorm(1))(nn.gelu(layer(nn.LayerNorm())(x))),
    "embedding": lambda x: jnp.take(TABLE, (x > 0).astype(int), axis=0)[:, -1],
    "merged axes": lambda x: (x.reshape(-1, 2) @ TABLE.T).reshape(len(x), -1),
    "joined features": lambda x: jnp.concatenate(jnp.split(x, 2, axis=-1)[::-1], axis=1),
    "own label": lambda x: jnp.take_along_axis(
        x[:, 0, 0], (x[:, 1, 1, :1] > 0).astype(int), axis=1
    ),
}
TOGETHER = {
    "batch statistics": lambda x: x - x.mean(axis=0, keepdims=True),
    "pairs": lambda x: (x[:, 0, 0] @ x[:, 0, 0].T).sum(axis=1),
    "roll": lambda x: jnp.roll(x, 1, axis=0),
    "flip": lambda x: x[::-1],
    "halves": lambda x: jnp.concatenate([x[len(x) // 2 :], x[: len(x) // 2]]),
    "cumulative sum": lambda x: jnp.cumsum(x, axis=0),
    "sort": lambda x: jnp.sort(x, axis=0),
    "first example": lambda x: x * x[:1],
    "overwritten example": lambda x: jax.lax.dynamic_update_slice(
        x, jnp.ones((1, 4, 4, 2)), (0,) * 4
    ),
    "scrambled": lambda x: x.reshape(32, -1).T,
    "divided by the size": lambda x: x / len(x),
    "position": lambda x: x[:, 0, 0, 0] + jnp.arange(float(len(x))),
    "constant position": lambda x: x[:, 0, 0, 0] + np.arange(len(x), dtype=np.float32),
    "rows of a table": lambda x: x[:, 0, 0] + TABLE[: len(x)],
    "window over examples": lambda x: nn.max_pool(
        x.swapaxes(0, 1), (3, 1), padding="SAME"
    ).swapaxes(0, 1),
    "convolution over examples": lambda x: layer(nn.Conv(2, (3, 3)))(x.swapaxes(0, 1)).swapaxes(
        0, 1
    ),
    "noise": lambda x: x * jax.random.uniform(jax.random.key(0), x.shape),
    "shared dropout": lambda x: x * jax.random.uniform(jax.random.key(0), (1, 4, 4, 2)),
    "own derivative": spike,
    "branch on the size": lambda x: jnp.sin(x) if len(x) > 8 else jnp.cos(x),
    "fixed size": lambda x: x.reshape(16, 32),
    "inside jit": lambda x: jax.jit(lambda x: x / x.max())(x),
}


@pytest.mark.parametrize("name", APART)
def test_common_layers_keep_the_examples_apart(name):
    assert is_separable(APART[name], X, 8)


@pytest.mark.parametrize("name", TOGETHER)
def test_anything_that_depends_on_the_rest_of_the_batch_is_found(name):
    assert not is_separable(TOGETHER[name], X, 8)


def squared_error(outputs, targets, mask):
    return (outputs - targets) ** 2


def centred_error(outputs, targets, mask):
    return (outputs - outputs.mean(where=mask) - targets) ** 2


@pytest.mark.parametrize("loss_fn, loops", [(squared_error, 2), (centred_error, 1)])
def test_a_step_splits_only_what_gives_the_gradient_of_the_whole_batch(loss_fn, loops, monkeypatch):
    monkeypatch.setattr(memory, "LARGE", 0)
    monkeypatch.setattr(memory, "keep_freed", lambda: None)

    def model(w, x):
        return jnp.tanh(x * w).sum(axis=(1, 2, 3))

    ring, options = ccl_jax.graphs.make("ring", 3), {"weight_decay": 0.0}
    init, step = ccl_jax.make_train_step(
        model, ring, "dsgd", learning_rate=1.0, hyperparameters=options, loss_fn=loss_fn
    )
    w, y, mask = jnp.float32(0.1), X[:, 0, 0, 0], np.arange(16) < 11
    state, batch = init(w, X), ccl_jax.Batch(*(np.stack([a] * 3) for a in (X, y, mask)))
    program = jax.make_jaxpr(step)(state, batch)
    assert sum(x.primitive.name == "scan" for x in jaxprs.walk(program)) == loops
    expected = w - jax.grad(lambda w: loss_fn(model(w, X), y, mask)[mask].mean())(w)
    np.testing.assert_allclose(jax.jit(step)(state, batch)[0].params, [expected] * 3, rtol=1e-5)


class Centred(nn.Module):
    in_training: bool

    @nn.compact
    def __call__(self, x, train=False):
        features = jnp.tanh(nn.Dense(2)(x)).mean(axis=(1, 2))
        if train and self.in_training:
            features -= features.mean(axis=0, keepdims=True)
        return features


@pytest.mark.parametrize("in_training, loops", [(False, 2), (True, 1)])
def test_a_module_with_statistics_of_its_batch_is_not_split(in_training, loops, monkeypatch):
    monkeypatch.setattr(memory, "LARGE", 0)
    monkeypatch.setattr(memory, "keep_freed", lambda: None)
    module = Centred(in_training)
    model, params, model_state = ccl_jax.from_linen(module, module.init(jax.random.key(0), X))
    init, step = ccl_jax.make_train_step(model, ccl_jax.graphs.make("ring", 3), learning_rate=0.1)
    batch = np.stack([X] * 3), np.zeros((3, 16), int)
    program = jax.make_jaxpr(step)(init(params, X, model_state), batch)
    assert sum(x.primitive.name == "scan" for x in jaxprs.walk(program)) == loops
