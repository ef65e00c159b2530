"""Logit adjustment shifts the logits in the training loss by each agent's own class frequencies."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.special import logsumexp, softmax

import ccl_jax
from ccl_jax import algorithms, graphs
from ccl_jax.network import Faults
from tests.support.methods import ASYNCHRONOUS

AGENTS, BATCH, INPUTS, CLASSES = 4, 6, 5, 3
RING = graphs.make("ring", AGENTS)

# A few roundings of float32 values near 1.
TOLERANCE = 1e-5


def linear(w, x):
    return x, x @ w


def problem(steps=1, classes=CLASSES):
    """Returns weights, and the inputs and labels of some steps. Agent 0 has only class 1."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(steps, AGENTS, BATCH, INPUTS)).astype(np.float32)
    y = rng.integers(classes, size=(steps, AGENTS, BATCH), dtype=np.int32)
    y[:, 0] = 1
    return rng.normal(size=(INPUTS, classes)).astype(np.float32), x, y


def train(w, batches, algorithm="isolated", graph=RING, **options):
    """Returns the last state, and the metrics of all steps."""
    if algorithm == "isolated":
        options["hyperparameters"] = {"momentum": 0.0, "weight_decay": 0.0}
    options = {"learning_rate": 1.0, "logit_adjustment": 0.7} | options
    init, step = ccl_jax.make_train_step(linear, graph, algorithm, **options)
    return jax.jit(lambda state: jax.lax.scan(step, state, batches))(init(w, batches[0][0, 0]))


def shift_by_hand(counts, tau=0.7):
    return tau * np.log(counts / counts.sum() + 0.1 / len(counts))


def sgd_by_hand(w, x, y, weights, class_weights=None, smoothing=0.0):
    """Trains one agent with NumPy, at the learning rate 1."""
    classes = w.shape[1]
    counts, w = np.zeros(classes), w.astype(float)
    for inputs, labels, weight in zip(x, y, weights, strict=True):
        counts += np.bincount(labels, weight, classes)
        logits = inputs @ w
        of_labels = softmax(logits + shift_by_hand(counts), axis=1) - np.eye(classes)[labels]
        of_smoothing = softmax(logits, axis=1) - 1 / classes
        errors = (1 - smoothing) * of_labels + smoothing * of_smoothing
        if class_weights is not None:
            errors *= np.array(class_weights)[labels, None]
        w = w - inputs.T @ (errors * weight[:, None]) / weight.sum()
    return w


@pytest.mark.parametrize(
    ("classes", "options", "by_hand"),
    [
        (3, {}, {}),
        (100, {}, {}),
        (3, {"microbatch_size": 4}, {}),
        (3, {"label_smoothing": 0.2}, {"smoothing": 0.2}),
        (3, {"class_weights": [1, 3, 0.5]}, {"class_weights": [1, 3, 0.5]}),
    ],
    ids=["plain", "100 classes", "microbatches", "label smoothing", "class weights"],
)
def test_steps_equal_a_computation_by_hand(classes, options, by_hand):
    w, x, y = problem(steps=3, classes=classes)
    weights = np.random.default_rng(1).choice([0, 0.5, 1, 3], y.shape).astype(np.float32)
    state, _ = train(w, (x, y, weights), **options)
    for i in range(AGENTS):
        expected = sgd_by_hand(w, x[:, i], y[:, i], weights[:, i], **by_hand)
        np.testing.assert_allclose(state.params[i], expected, atol=TOLERANCE)


def test_padding_and_negative_labels_are_not_counted():
    w, x, y = problem()
    y[0, 1] = [2, 2, -1, -100, 0, 1]
    mask = np.ones(y.shape, bool)
    mask[0, 1, 4:] = mask[0, 2] = False
    state, _ = train(w, (x, y, mask))
    assert state.kept["class_counts"][:3].tolist() == [[0, 6, 0], [0, 0, 2], [0, 0, 0]]
    np.testing.assert_array_equal(state.params[2], w)  # An empty first batch gives no NaN.


def test_equal_frequencies_change_nothing():
    w, x, y = problem(steps=2)
    y[:] = np.arange(BATCH) % CLASSES
    adjusted, plain = (train(w, (x, y), logit_adjustment=tau)[0] for tau in (2.0, 0.0))
    np.testing.assert_allclose(adjusted.params, plain.params, atol=TOLERANCE)
    assert plain.kept == {}


def test_metrics_and_messages_are_those_of_the_plain_logits():
    w, x, y = problem()
    options = {"algorithm": "qg-dsgdm-n", "lambda_m": 0.1, "lambda_d": 0.1}
    _, metrics = train(w, (x, y), **options)
    _, plain = train(w, (x, y), **options, logit_adjustment=0.0)
    logits = x[0] @ w
    of_labels = np.take_along_axis(logits, y[0, ..., None], axis=-1)[..., 0]
    expected = (logsumexp(logits, axis=-1) - of_labels).mean(axis=-1)
    np.testing.assert_allclose(metrics.cross_entropy[0], expected, atol=TOLERANCE)
    np.testing.assert_array_equal(metrics.correct[0], (logits.argmax(-1) == y[0]).sum(axis=-1))
    chex.assert_trees_all_equal(metrics.traffic, plain.traffic)


GRAPHS = {"relaysgd": "chain", "fedavg": "star"}


@pytest.mark.slow_except("qg-dsgdm-n", "tree-all-reduce", "ngc")
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", [x for x in algorithms.REGISTRY if x not in ASYNCHRONOUS])
def test_every_algorithm_trains_like_a_loss_fn_that_adds_the_shift(name, float64):
    """The batches repeat their labels, so that the shift is a constant of each agent."""
    w, x, y = problem(steps=3)
    w, x, y[:] = w.astype(float), x.astype(float), y[0]
    shifts = np.stack([shift_by_hand(np.bincount(labels, minlength=CLASSES)) for labels in y[0]])

    def loss_fn(outputs, targets):
        shifted = outputs[1] + targets["shift"]
        return optax.losses.softmax_cross_entropy_with_integer_labels(shifted, targets["labels"])

    graph = graphs.make(GRAPHS.get(name, "ring"), AGENTS, weights="lazy")
    options = {"algorithm": name, "graph": graph, "learning_rate": 0.1}
    if "schedule_steps" in algorithms.get(name).hyperparameters:
        options["hyperparameters"] = {"schedule_steps": 3}
    targets = {"labels": y, "shift": np.broadcast_to(shifts[:, None], (*y.shape, CLASSES))}
    state, _ = train(w, (x, y), **options)
    expected, _ = train(w, (x, targets), **options, loss_fn=loss_fn, logit_adjustment=0.0)
    np.testing.assert_allclose(state.params, expected.params, atol=1e-9)


@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "dsgd", "faults": Faults(offline=0.4, offline_length=2)},
        *(
            {"algorithm": name, "speeds": ccl_jax.Speeds(seconds_per_step=[1, 1, 1, 3])}
            for name in ASYNCHRONOUS
        ),
    ],
    ids=["offline", *ASYNCHRONOUS],
)
def test_only_batches_that_an_agent_trains_on_are_counted(options):
    w, x, y = problem(steps=8)
    state, metrics = train(w, (x, y), **options)
    has_trained = np.asarray(metrics.samples) > 0
    assert 0 < has_trained.mean() < 1
    expected = (np.eye(CLASSES)[y] * has_trained[..., None, None]).sum(axis=(0, 2))
    np.testing.assert_array_equal(state.kept["class_counts"], expected)


def test_the_model_learns_equal_priors_for_a_class_that_is_rare_everywhere():
    """Without inputs, the optimum satisfies softmax(logits + shift) = p."""
    y = np.broadcast_to(np.array([0, 0, 0, 0, 0, 1], np.int32), (300, AGENTS, BATCH))
    x, w = np.ones((*y.shape, 1), np.float32), np.zeros((1, 2), np.float32)
    state, _ = train(w, (x, y), logit_adjustment=1.0)
    odds = (1 / (1 + 6 * 0.05)) / (5 / (5 + 6 * 0.05))
    assert np.exp(np.diff(state.params[0, 0])) == pytest.approx(odds, rel=1e-4)


def test_exact_averages_suppress_the_class_of_a_specialist_and_warn():
    """Only agent 0 holds class 1, which has a quarter of the examples."""
    y = np.zeros((300, AGENTS, BATCH), np.int32)
    y[:, 0] = 1
    inputs = np.random.default_rng(0).normal(size=(*y.shape, 1)) + 2 * y[..., None]
    x = np.concatenate([inputs, np.ones_like(inputs)], axis=-1).astype(np.float32)
    w = np.zeros((2, 2), np.float32)

    def recall(tau):
        state, _ = train(w, (x, y), "tree-all-reduce", learning_rate=0.1, logit_adjustment=tau)
        return ((x[:, 0] @ state.params[0]).argmax(axis=-1) == 1).mean()

    plain = recall(0.0)
    with pytest.warns(UserWarning, match="can suppress a class that only a small agent holds"):
        assert recall(1.0) < plain - 0.03


def test_bfloat16_models_count_beyond_256():
    w, x, y = problem(steps=99)
    state, _ = train(w.astype(jnp.bfloat16), (x.astype(jnp.bfloat16), y), learning_rate=0.01)
    assert state.kept["class_counts"][0].tolist() == [0, 99 * BATCH, 0]


def test_a_loss_fn_privacy_and_negative_strengths_are_refused():
    make = lambda **options: ccl_jax.make_train_step(linear, RING, optax.sgd(0.1), **options)
    with pytest.raises(ValueError, match=r"which loss_fn replaces\. Remove `logit_adjustment`"):
        make(logit_adjustment=1.0, loss_fn=lambda outputs, targets: outputs[1][:, 0])
    with pytest.raises(ValueError, match="logit_adjustment is -1"):
        make(logit_adjustment=-1.0)
    mechanism = ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=2, dataset_size=6)
    with pytest.raises(ValueError, match="exact class frequencies"):
        make(logit_adjustment=1.0, privacy=mechanism)
    with pytest.raises(ValueError, match="exact class frequencies"):
        ccl_jax.Config(logit_adjustment=1.0, dp_epsilon=3.0)
