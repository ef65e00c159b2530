"""The private gradient, compared with a plain loop, and the distribution of its noise."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy import stats

from ccl_jax import lowering, models
from ccl_jax.privacy import Mechanism, _clipping, _factors, private_gradient

KEY = np.arange(4, dtype=np.uint32)


def flat(tree):
    return np.concatenate([np.ravel(x) for x in jax.tree.leaves(tree)])


def loop(loss_fn, params, examples, mask):
    """The gradient of each example that is not padding, `[examples, parameters]`."""
    gradient = jax.jit(jax.grad(loss_fn))
    one = lambda k: jax.tree.map(lambda x: x[k : k + 1], examples)
    return np.stack([flat(gradient(params, one(k))) for k in np.flatnonzero(mask)])


def clipped_sum(grads, clip):
    return (grads * np.minimum(1, clip / np.linalg.norm(grads, axis=1, keepdims=True))).sum(axis=0)


def check_against_loop(loss_fn, params, examples, mask, tolerance=1e-5):
    grads = loop(loss_fn, params, examples, mask)
    clip = float(np.median(np.linalg.norm(grads, axis=1)))  # Half of the examples are clipped.
    mechanism = Mechanism(
        noise_multiplier=0, steps=1, dataset_size=40, sampling_rate=0.5, clip=clip
    )
    actual = jax.jit(private_gradient(loss_fn, mechanism))(params, examples, mask, KEY)
    expected = clipped_sum(grads, clip) / 20
    np.testing.assert_allclose(flat(actual), expected, atol=tolerance * np.abs(expected).max())


def mixed_loss(params, x):
    """Has a dense layer, a transposed one, one that is used twice, and one applied to tokens."""
    hidden = jnp.tanh(x @ params["tokens"]).mean(axis=1)
    hidden = jnp.tanh(jnp.tanh(hidden @ params["shared"]) @ params["shared"])
    hidden = jnp.tanh(hidden @ params["dense"] + params["bias"][None])
    return jnp.square(hidden @ params["transposed"].T - 1).mean()


def mixed_problem():
    rng = np.random.default_rng(0)
    shapes = {"tokens": (3, 4), "shared": (4, 4), "dense": (4, 5), "bias": (5,)}
    shapes |= {"transposed": (5, 5), "unused": (2, 2)}
    params = {name: rng.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}
    return params, rng.normal(size=(7, 2, 3)).astype(np.float32)


@pytest.mark.parametrize("microbatch_bytes", [1 << 30, 4000])
def test_the_clipped_sum_matches_a_loop(microbatch_bytes, monkeypatch):
    monkeypatch.setattr(_clipping, "_CPU_MICROBATCH_BYTES", microbatch_bytes)
    check_against_loop(mixed_loss, *mixed_problem(), np.arange(7) != 2)


def test_exactly_the_dense_kernels_stay_factored():
    params, x = mixed_problem()
    factored = _factors.factor(lambda *args: (jax.grad(mixed_loss)(*args), ()), params, x[:1])
    leaves, _ = jax.eval_shape(factored.fn, params, x[:1])
    names = [name for name, leaf in zip(sorted(params), leaves, strict=True) if len(leaf) == 2]
    assert names == ["dense", "transposed"]


@pytest.mark.slow_except("digits-cnn-options2-cpu")
@pytest.mark.parametrize(
    ("name", "options", "platform"),
    [
        ("lenet5", {}, "cpu"),
        ("lenet5", {"dtype": jnp.bfloat16}, "cpu"),
        ("digits-cnn", {}, "cpu"),
        ("digits-cnn", {}, "gpu"),
        ("digits-cnn", {}, "tpu"),
        ("resnet8", {"norm": "group"}, "cpu"),
    ],
)
def test_built_in_models_match_a_loop(name, options, platform):
    model = models.make(name, 3, **options)
    params, _ = models.init(model, jax.random.key(0), (16, 16, 1))
    images = np.random.default_rng(0).normal(size=(6, 16, 16, 1)).astype(np.float32)

    def loss_fn(params, examples):
        _, logits = models.apply_eval(model, params, {}, examples[0])
        return optax.losses.softmax_cross_entropy_with_integer_labels(logits, examples[1]).mean()

    with lowering.compiled_for(platform):
        examples, tolerance = (images, np.arange(6) % 3), 2e-2 if "dtype" in options else 1e-4
        check_against_loop(loss_fn, params, examples, np.ones(6, bool), tolerance)


@pytest.fixture(scope="module")
def noisy():
    """A gradient function whose noise has a standard deviation of 3 * 2 / 5."""
    mechanism = Mechanism(
        noise_multiplier=3.0, clip=2.0, steps=1, dataset_size=10, sampling_rate=0.5
    )
    params = {"a": jnp.ones((100, 200)), "b": jnp.ones((100, 200))}

    def loss_fn(params, x):
        # The mean over the batch would couple the examples, if the loss saw more than one.
        return ((x + x.mean(axis=0, keepdims=True)) @ params["a"]).sum() + (x @ params["b"]).sum()

    gradient_fn = jax.jit(private_gradient(loss_fn, mechanism))
    return lambda x, mask, key=KEY: flat(gradient_fn(params, np.float32(x), np.array(mask), key))


def test_an_empty_batch_gives_gaussian_noise_of_the_calibrated_size(noisy):
    """With 40,000 numbers, the standard error of the standard deviation is 0.35%."""
    noise = noisy(np.full((3, 100), np.nan), [False] * 3)
    assert noise.std() == pytest.approx(1.2, rel=0.015)
    assert stats.kstest(noise / 1.2, "norm").pvalue > 0.001
    assert abs(np.corrcoef(noise.reshape(2, -1))[0, 1]) < 0.03


@pytest.mark.parametrize("word", range(4))
def test_the_noise_depends_on_every_word_of_the_key(noisy, word):
    other = KEY ^ (np.arange(4) == word).astype(np.uint32)
    first, second = (noisy(np.zeros((3, 100)), [False] * 3, key) for key in (KEY, other))
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.03


@pytest.mark.parametrize(
    ("value", "change"), [(1e6, 2 / 5), (1e30, 0), (np.inf, 0), (np.nan, 0), (0.0, 0)]
)
def test_one_example_changes_the_gradient_by_at_most_the_clipping_norm(noisy, value, change):
    x = np.random.default_rng(0).normal(size=(3, 100))
    x[2] = value
    difference = noisy(x, [True, True, True]) - noisy(x, [True, True, False])
    assert np.linalg.norm(difference) == pytest.approx(change, abs=1e-4)
