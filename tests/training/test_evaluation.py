"""Evaluation against a plain loop over the test images, and the consensus distance by hand."""

import collections
import dataclasses
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

from ccl_jax import consensus, consensus_distance, lowering, models, trees
from ccl_jax.data.dataset import Dataset, DatasetInfo
from ccl_jax.devices.parallel import Plan
from ccl_jax.models import layers
from ccl_jax.runs.adapters.images.predictor import make_apply
from ccl_jax.training import class_metrics
from ccl_jax.training.device_rows import CONSENSUS, models_at_once
from ccl_jax.training.evaluation import interval, own_distribution_accuracy
from tests.support.tiny import CLASSES, IMAGE, TinyModel, spread
from tests.training.evaluators import evaluation_of, evaluator_of

MODEL = TinyModel()
AGENTS = 3


def dataset(test=23, seed=0, image=IMAGE):
    rng = np.random.default_rng(seed)
    images = lambda n: rng.integers(0, 256, (n, *image), np.uint8)
    labels = lambda n: rng.integers(0, CLASSES, n).astype(np.int32)
    return Dataset(
        name="tiny",
        train_images=images(8),
        train_labels=labels(8),
        test_images=images(test),
        test_labels=labels(test),
        num_classes=CLASSES,
        mean=(0.4,),
        std=(0.3,),
        scale=255.0,
        class_names=tuple("abcd"),
    )


@functools.cache
def agents_params(agents=AGENTS):
    params, _ = models.init(MODEL, jax.random.key(0), IMAGE)
    return spread(trees.stack(params, agents), scale=1.0)


def plain(params, data):
    """Accuracy, loss and accuracy by class of one model, whose logits are all there."""
    hits, losses = [], []
    x = jnp.asarray((data.test_images / data.scale - 0.4) / 0.3, jnp.float32)
    all_logits = np.asarray(MODEL.apply({"params": params}, x)[1], np.float64)
    for logits, label in zip(all_logits, data.test_labels, strict=True):
        losses.append(np.log(np.exp(logits).sum()) - logits[label])
        hits.append(np.argmax(logits) == label)
    by_class = [np.mean(np.array(hits)[data.test_labels == k]) for k in range(CLASSES)]
    return np.mean(hits), np.mean(losses), by_class


class Table(NamedTuple):
    """An entry for each agent's model, and a last one for their mean."""

    accuracy: np.ndarray
    loss: np.ndarray
    by_class: np.ndarray


def as_table(rows):
    return Table(*map(np.array, zip(*rows, strict=True)))


def plain_table(params, data):
    params = jax.device_get(params)
    agents = len(jax.tree.leaves(params)[0])
    own = [jax.tree.map(lambda x, i=i: x[i], params) for i in range(agents)]
    mean = jax.tree.map(lambda *x: sum(x) / agents, *own)
    return as_table(plain(one, data) for one in (*own, mean))


def table(evaluator, params, state=None):
    results, rows = evaluator((params, state or {})), []
    agents = len(jax.tree.leaves(params)[0])
    for totals in map(results.totals, results.of_agents([*range(agents), CONSENSUS])):
        scores = evaluator.scorer.compute(totals)
        by_class = class_metrics.accuracy_by_class(totals.counts)
        rows.append((scores["accuracy"], scores["loss"], by_class))
    return as_table(rows)


def assert_same(found, expected, rtol=1e-5):
    np.testing.assert_allclose(found.accuracy, expected.accuracy, rtol=1e-12)
    np.testing.assert_allclose(found.by_class, expected.by_class, rtol=1e-12)
    np.testing.assert_allclose(found.loss, expected.loss, rtol)


@pytest.mark.parametrize("batch_size", [5, 23, 500])  # a padded last batch, none, all in one
def test_every_test_image_counts_once(batch_size):
    data, params = dataset(), agents_params()
    assert_same(table(evaluator_of(MODEL, data, batch_size), params), plain_table(params, data))


@pytest.mark.parametrize("devices", [1, 3])
def test_identical_models_are_evaluated_once(devices):
    shown = []

    class Counting(TinyModel):
        def __call__(self, images):
            jax.debug.callback(lambda x: shown.append(len(x)), images)
            return super().__call__(images)

    data, plan = dataset(test=30), Plan(devices)
    one = jax.tree.map(lambda x: x[0], agents_params())
    evaluator = evaluator_of(Counting(), data, batch_size=5, plan=plan)
    identical = plan.put(trees.stack(one, AGENTS))
    found = table(evaluator, identical)
    jax.effects_barrier()
    assert sum(shown) == 30
    assert_same(found, as_table([plain(one, data)] * (AGENTS + 1)))
    assert evaluator((identical, {})).distance == 0

    # Equal parameters with different statistics are different models.
    shown.clear()
    statistics = {"batch_stats": {"mean": jnp.arange(float(AGENTS))}}
    table(evaluator, identical, plan.put(statistics))
    jax.effects_barrier()
    assert sum(shown) == 30 * (AGENTS + 1)


def test_one_compilation_for_all_agents_and_evaluations(caplog):
    traces = 0

    class Counting(nn.Module):
        @nn.compact
        def __call__(self, images):
            nonlocal traces
            traces += 1
            return TinyModel()(images)

    evaluator = evaluator_of(Counting(), dataset(), batch_size=5)
    params, _ = models.init(Counting(), jax.random.key(0), IMAGE)
    stacked = spread(trees.stack(params, AGENTS))
    with jax.log_compiles():
        table(evaluator, stacked)
        traces = 0
        table(evaluator, jax.tree.map(lambda x: 2 * x, stacked))
    assert traces == 0 and caplog.text.count("Compiling jit(rows)") == 1


@pytest.mark.parametrize("devices, batch_devices", [(8, 2), (2, 1)])
def test_sharded_equals_one_device(devices, batch_devices):
    data, params = dataset(test=83), agents_params(8)
    plan = Plan(devices, batch_devices=batch_devices)
    one, many = (evaluator_of(MODEL, data, batch_size=5, plan=x) for x in (Plan(1), plan))
    found = table(many, plan.put(params))
    assert len(set(found.accuracy)) > 2
    assert_same(found, plain_table(params, data))
    assert_same(found, table(one, params), rtol=1e-6)
    assert many((plan.put(params), {})).distance == one((params, {})).distance


class Convolution(nn.Module):
    """One of the package's."""

    @nn.compact
    def __call__(self, images):
        x = nn.tanh(layers.conv(images, 8, 3, dtype=jnp.float32, name="conv"))
        features = x.reshape(len(x), -1)
        return features, nn.Dense(CLASSES)(features)


@pytest.mark.parametrize("devices", [2, 1])
def test_models_side_by_side_are_as_good_as_one_after_another(devices, monkeypatch):
    """As a TPU evaluates them: so many models at once, their channels in one block-diagonal kernel."""
    image, fold_kernels, side_by_side = (4, 4, 1), lowering.fold_kernels, set()
    data, model = dataset(test=83, image=image), Convolution()
    params, _ = models.init(model, jax.random.key(0), image)
    params = spread(trees.stack(params, 8), scale=0.3)

    def counting(kernels, count):
        side_by_side.add(count)
        return fold_kernels(kernels, count)

    monkeypatch.setattr(lowering, "fold_kernels", counting)
    with lowering.compiled_for("cpu"):
        one = table(evaluator_of(model, data), params)
    assert not side_by_side
    with lowering.compiled_for("tpu"):
        plan = Plan(devices)
        together = models_at_once(plan, 8, None)
        many = table(evaluator_of(model, data, plan=plan, together=together), plan.put(params))
    assert side_by_side == {8 // devices}
    assert len(set(one.accuracy)) > 2
    assert_same(many, one)


class Weighted(TinyModel):
    """A user's model with an array of its own."""

    weights: np.ndarray | None = None

    def __call__(self, images):
        return super().__call__(images * self.weights)


def test_a_model_may_have_an_array_of_its_own():
    model, data = Weighted(weights=np.ones((1, *IMAGE))), dataset()
    found = table(evaluator_of(model, data), agents_params())
    assert_same(found, plain_table(agents_params(), data))
    variables = {"params": jax.tree.map(lambda x: x[0], agents_params())}
    images, info = jnp.asarray(data.test_images[:3]), DatasetInfo.of(data)
    logits = [make_apply(m, info)(variables, images)[1] for m in (model, MODEL)]
    np.testing.assert_allclose(*logits, rtol=1e-6)


OFFSET = [[0.0, 0.0, 0.0, 0.0]]


class CallsAFunction(nn.Module):
    """A user's model that calls what another cell of a notebook defines."""

    @nn.compact
    def __call__(self, images):
        x = images.reshape(len(images), -1)
        return x, 0.0 * nn.Dense(CLASSES)(x) + jnp.asarray(OFFSET)


def test_a_model_sees_what_a_later_cell_changes(monkeypatch):
    model, data = CallsAFunction(), dataset()
    data = dataclasses.replace(data, test_labels=np.full(23, 2, np.int32))
    params, _ = models.init(model, jax.random.key(0), IMAGE)
    images, info = jnp.asarray(data.test_images[:1]), DatasetInfo.of(data)

    def accuracy_and_logits():
        found = table(evaluator_of(model, data), trees.stack(params, 2))
        _, logits = make_apply(model, info)({"params": params}, images)
        return found.accuracy[-1], logits.tolist()

    assert accuracy_and_logits() == (0.0, [[0.0, 0.0, 0.0, 0.0]])
    monkeypatch.setitem(globals(), "OFFSET", [[0.0, 0.0, 5.0, 0.0]])
    assert accuracy_and_logits() == (1.0, [[0.0, 0.0, 5.0, 0.0]])


class Telling(TinyModel):
    """Tells which device sees how many images."""

    def __call__(self, images):
        if jax.sharding.get_abstract_mesh().manual_axes:  # Shapes are found outside the mesh.
            jax.debug.callback(SEEN.append, jax.lax.axis_index(("agents", "batch")))
        return super().__call__(images)


SEEN = []


def test_each_of_eight_devices_does_an_eighth():
    """Of 17 models, as the mean is one more, on 240 images, five at a time."""
    agents, test, batch = 16, 240, 5
    params, _ = models.init(MODEL, jax.random.key(0), IMAGE)
    params, plan = trees.stack(params, agents), Plan(8)
    # Identical models would be evaluated only once.
    params = jax.tree.map(lambda x: x.at[0].add(1), params)
    table(evaluator_of(Telling(), dataset(test=test), batch, plan), plan.put(params))
    jax.effects_barrier()
    forward_passes = collections.Counter(map(int, SEEN))
    assert forward_passes == dict.fromkeys(range(8), (agents + 1) * test // batch // 8)


@pytest.mark.parametrize(
    "training, evaluation, expected", [(100, 9, 1), (100, 10, 2), (100, 40, 5), (100, 3000, 500)]
)
def test_the_fewest_epochs_at_which_it_costs_under_a_tenth(training, evaluation, expected):
    assert interval(training, evaluation) == expected


class Normalised(nn.Module):
    """Batch norm, then what every model has."""

    @nn.compact
    def __call__(self, images, train=False):
        return TinyModel()(nn.BatchNorm(use_running_average=not train)(images))


def test_batch_statistics_are_used_and_averaged():
    data, model = dataset(test=7), Normalised()
    params, state = models.init(model, jax.random.key(0), IMAGE)
    params, state = trees.stack((params, state), 2)
    state = spread(jax.tree.map(jnp.ones_like, state), scale=0.3)
    result = table(evaluator_of(model, data, batch_size=4), params, state)

    @jax.jit
    def loss(p, s):
        x = jnp.asarray((data.test_images / 255.0 - 0.4) / 0.3, jnp.float32)
        log_p = jax.nn.log_softmax(models.apply_eval(model, p, s, x)[1])
        return -log_p[jnp.arange(7), data.test_labels].mean()

    loss_of = lambda variables: pytest.approx(float(loss(*variables)), rel=1e-5)
    for i in range(2):
        own = jax.tree.map(lambda x, i=i: x[i], (params, state))
        assert result.loss[i] == loss_of(own)
    assert result.loss[-1] == loss_of(consensus((params, state)))


def test_the_recorded_keys():
    data, params = dataset(), agents_params()
    class_counts = np.array([[30, 10, 0, 0], [10, 10, 20, 0], [0, 0, 0, 5]])
    recorded = evaluation_of(evaluator_of(MODEL, data), AGENTS, class_counts)((params, {}))
    (*accuracy, of_mean), (*loss, loss_of_mean), (*by_class, _) = plain_table(params, data)
    shares = class_counts / class_counts.sum(axis=1, keepdims=True)
    expected = {
        "local_accuracy_mean": np.mean(accuracy),
        "local_accuracy_min": min(accuracy),
        "local_accuracy_max": max(accuracy),
        "local_accuracy_std": np.std(accuracy),
        "local_balanced_accuracy_mean": np.mean(by_class),
        "local_accuracy_own_distribution": (shares * by_class).sum() / AGENTS,
        "local_loss_mean": np.mean(loss),
        "consensus_accuracy": of_mean,
        "consensus_loss": loss_of_mean,
        "consensus_distance": float(consensus_distance(params)),
    }
    assert {key: recorded[key] for key in expected} == pytest.approx(expected, rel=1e-5)


def test_the_accuracy_on_own_distributions_of_known_numbers():
    # The last class has no test images, and the last agent has no other class.
    by_class = np.array([[1.0, 0.5, np.nan], [0.8, 0.6, np.nan], [0.5, 1.0, np.nan]])
    found = own_distribution_accuracy(by_class, np.array([[30, 10, 0], [10, 10, 20], [0, 0, 5]]))
    np.testing.assert_allclose(found, [(30 + 5) / 40, (8 + 6) / 20, np.nan])


def test_a_class_without_test_images_has_no_accuracy():
    data, params = dataset(), agents_params()
    data.test_labels[data.test_labels == 2] = 3
    evaluator, key = evaluator_of(MODEL, data), "local_accuracy_own_distribution"
    by_class = table(evaluator, params).by_class
    assert np.isnan(by_class).tolist() == [[False, False, True, False]] * (AGENTS + 1)

    def recorded(classes):
        """Each agent trains on only one class."""
        return evaluation_of(evaluator, AGENTS, np.eye(CLASSES)[classes])((params, {}))

    assert recorded([0, 3, 2])[key] == pytest.approx((by_class[0, 0] + by_class[1, 3]) / 2)
    assert key not in recorded([2, 2, 2])


def test_a_model_of_nan_has_no_accuracy():
    params = jax.tree.map(lambda x: x.at[0].set(np.nan), agents_params())
    evaluator = evaluator_of(MODEL, dataset())
    assert np.isnan(table(evaluator, params).accuracy).tolist() == [True, False, False, True]
    assert np.isnan(list(evaluation_of(evaluator, AGENTS)((params, {})).values())).all()
