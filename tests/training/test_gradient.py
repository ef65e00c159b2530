"""The gradient of one agent's loss, of whole batches and of microbatches."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from ccl_jax import lowering, models, training
from ccl_jax.training import Objective, as_functional, gradient, microbatches
from ccl_jax.training.exchange import forward_for_losses
from tests.support.tiny import CLASSES, IMAGE, TinyModel, batch


class Large(TinyModel):
    """Activations of 19 MB for 32 images; keeps how many it is shown."""

    def __call__(self, images):
        SHOWN.append(len(images))
        wide = jnp.broadcast_to(images[..., None], (*images.shape, 1 << 14))
        return super().__call__(wide.mean(axis=-1))


SHOWN = []
MODEL, PLAIN = Large(), Objective(CLASSES)


@pytest.fixture(scope="module")
def start():
    """Parameters, model state, and a batch of 32 samples."""
    own = jax.tree.map(lambda x: x[0], batch(1, 32))
    return *models.init(MODEL, jax.random.key(1), IMAGE), own


@pytest.fixture(scope="module")
def gradients():
    """That of the loss as it is defined, and that of a step."""
    defined = jax.grad(training.make_loss_fn(MODEL, PLAIN), has_aux=True)
    return jax.jit(defined), jax.jit(gradient.make_gradient_fn(MODEL, PLAIN))


@pytest.mark.parametrize("samples", [32, 20, 5, 0])
def test_microbatches_give_the_gradient_of_the_whole_batch(samples, start, gradients):
    """Also where padding leaves some of them fewer samples than others, or none."""
    params, state, own = start
    own = own._replace(mask=jnp.arange(32) < samples)
    (whole, seen), (parts, also) = (found(params, state, own, {}) for found in gradients)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-7), parts, whole)
    np.testing.assert_allclose(also.cross_entropy, seen.cross_entropy, rtol=1e-6)
    assert also.correct == seen.correct and also.correct.dtype == seen.correct.dtype
    assert any(np.any(x) for x in jax.tree.leaves(parts)) == (samples > 0)


@pytest.mark.parametrize(
    "objective, images",
    [(PLAIN, 8), (Objective(CLASSES, feature_losses=(("decorrelation", 0.1),)), 32)],
    ids=["plain", "feature loss"],
)
def test_a_large_batch_is_divided_but_for_feature_losses(objective, images, start):
    _, seen = jax.eval_shape(gradient.make_gradient_fn(MODEL, objective), *start, {})
    assert SHOWN[-1] == images and seen.losses.keys() == objective.weights.keys()


@pytest.mark.parametrize(
    "platform, per_sample, images", [("cpu", True, 8), ("cpu", False, 32), ("gpu", True, 32)]
)
def test_cross_features_are_computed_in_microbatches(platform, per_sample, images, start):
    params, state, own = start
    model = dataclasses.replace(training.as_functional(MODEL), per_sample=per_sample)
    with lowering.compiled_for(platform):
        outputs = jax.jit(forward_for_losses(model, PLAIN))((params, state), own.inputs)
    assert SHOWN[-1] == images
    # `Large` rounds its inputs in a mean over 16,384 copies.
    expected = TinyModel().apply({"params": params}, own.inputs)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-4), outputs, expected)


@pytest.mark.parametrize("platform", ["cpu", "gpu"])
def test_a_huge_batch_of_prime_size_is_padded_and_divided(platform, start):
    params, state, _ = start
    own = jax.tree.map(lambda x: x[0], batch(1, 521, padded=3))
    with lowering.compiled_for(platform):
        parts, aux = jax.jit(gradient.make_gradient_fn(MODEL, PLAIN))(params, state, own, {})
    assert SHOWN[-1] == 174
    # `Large` computes the same function as `TinyModel`, with much more memory.
    whole_fn = jax.grad(training.make_loss_fn(TinyModel(), PLAIN), has_aux=True)
    whole, expected = jax.jit(whole_fn)(params, state, own, {})
    # `Large` rounds its inputs in a mean over 16,384 copies.
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-4), parts, whole)
    assert aux.correct == expected.correct


def test_smoothed_labels_are_shared_among_all_classes():
    model = TinyModel()
    params, state = models.init(model, jax.random.key(1), IMAGE)
    own = jax.tree.map(lambda x: x[0], batch(1, 5, padded=2))
    smoothed = jax.jit(training.make_loss_fn(model, Objective(CLASSES, label_smoothing=0.2)))
    total, seen = smoothed(params, state, own, {})
    _, logits = model.apply({"params": params}, own.inputs[:3])
    labels = optax.smooth_labels(jax.nn.one_hot(own.labels[:3], CLASSES), 0.2)
    expected = optax.losses.softmax_cross_entropy(logits, labels).mean()
    np.testing.assert_allclose(total, expected, rtol=1e-6)
    plain, _ = jax.jit(training.make_loss_fn(model, PLAIN))(params, state, own, {})
    np.testing.assert_allclose(seen.cross_entropy, plain, rtol=1e-6)
    assert abs(plain - total) > 1e-3


@pytest.mark.parametrize(
    "name, size, parts",
    [
        ("resnet20", 32, 4),
        ("resnet20", 12, 1),
        ("resnet8", 64, 8),
        ("lenet5", 32, 1),
        ("vgg11", 32, 1),
    ],
)
def test_batches_with_large_activations_are_divided(name, size, parts):
    image = (28, 28, 1) if name == "lenet5" else (32, 32, 3)
    model = models.make(name, 10)
    params, _ = models.shapes(model, image)
    images = jax.ShapeDtypeStruct((size, *image), jnp.float32)
    assert microbatches._count_for_size(as_functional(model), params, images) == parts


def test_class_weights_scale_the_loss_of_each_sample():
    model, weights = TinyModel(), np.arange(1.0, CLASSES + 1)
    params, state = models.init(model, jax.random.key(1), IMAGE)
    own = jax.tree.map(lambda x: x[0], batch(1, 8, padded=2))
    loss_fn = training.make_loss_fn(model, Objective(CLASSES, class_weights=tuple(weights)))
    total, seen = jax.jit(loss_fn)(params, state, own, {})
    labels = np.asarray(own.labels[:6])
    logits = np.asarray(model.apply({"params": params}, own.inputs[:6])[1], float)
    errors = np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(6), labels]
    assert len(set(labels)) > 1
    np.testing.assert_allclose(total, (weights[labels] * errors).mean(), rtol=1e-5)
    np.testing.assert_allclose(seen.cross_entropy, errors.mean(), rtol=1e-5)
