"""A score is NaN if it is undefined, and no label, mask or missing value is misread."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.training import metrics

RING = ccl_jax.graphs.make("ring", 2)
X, Y = np.ones((8, 1), np.float32), np.arange(8) % 2
SAYS_ONE = jnp.array([[0.0, 1.0]])
CLASS_METRICS = ["balanced_accuracy", "macro_f1", "auc"]


def linear_step(**options):
    return ccl_jax.make_train_step(lambda w, x: x @ w, RING, learning_rate=0.1, **options)[1]


def register_task(labels, test_labels, **options):
    def read(data_dir):
        return ccl_jax.tasks.TaskData((X, labels), (X, test_labels))

    ccl_jax.tasks.register("honest", model=nn.Dense(2), **options)(read)
    return ccl_jax.Config(task="honest", agents=2, epochs=1, batch_size=4, devices=1, quiet=True)


@pytest.fixture(autouse=True)
def _forget_task():
    yield
    ccl_jax.tasks.REGISTRY.pop("honest", None)


def test_class_metrics_are_undefined_on_one_class():
    scores = ccl_jax.evaluate(linear_step(), SAYS_ONE, (X, np.ones(8, int)), metrics=CLASS_METRICS)
    assert scores["accuracy"] == 1
    assert all(math.isnan(scores[name]) for name in CLASS_METRICS)


def test_a_label_beyond_32_bits_does_not_wrap_around():
    labels = Y + 2**32 * (np.arange(8) == 3)
    refusal = r"has 4294967297 at the position \[3\]. It does not fit in int32"
    with pytest.raises(ValueError, match=refusal):
        ccl_jax.batches(X, labels, [range(4), range(4, 8)], 4)
    with pytest.raises(ValueError, match=refusal):
        ccl_jax.evaluate(linear_step(), SAYS_ONE, (X, labels))
    with pytest.raises(ValueError, match=r"4294967297\. It does not fit in int32"):
        ccl_jax.evaluate(linear_step(), SAYS_ONE, Source(X, labels))
    with jax.enable_x64():
        assert next(ccl_jax.batches(X, labels, [range(8)], 8)).labels.max() == 2**32 + 1


@pytest.mark.parametrize("value, dtype", [(2**40, "int32"), (1e300, "float32")])
def test_an_input_beyond_32_bits_is_refused(value, dtype):
    inputs = np.where(np.arange(8)[:, None] == 5, value, 1)
    refusal = rf"inputs has .* at the position \[5, 0\]. It does not fit in {dtype}"
    with pytest.raises(ValueError, match=refusal):
        list(ccl_jax.batches(inputs, Y, [range(4), range(4, 8)], 2))
    with pytest.raises(ValueError, match=refusal):
        ccl_jax.evaluate(linear_step(), SAYS_ONE, (inputs, Y))
    with pytest.raises(ValueError, match=f"weights has .* does not fit in {dtype}"):
        ccl_jax.batches(X, Y, [range(8)], 2, weights=inputs[:, 0])


def test_a_batch_refuses_what_a_compiled_step_would_misread():
    """Once it is compiled, a jitted function accepts masked arrays and ignores their mask."""
    with pytest.raises(ValueError, match=r"Batch\.inputs has masked entries"):
        ccl_jax.Batch({"x": np.ma.masked_equal(Y, 1)}, Y)
    with pytest.raises(ValueError, match=r"Batch\.labels has the value -2147483649"):
        ccl_jax.Batch(X, Y)._replace(labels=Y - 2**31 - 1)


def test_predict_refuses_inputs_beyond_32_bits_and_lists():
    result = ccl_jax.train(register_task(Y, Y), save=False)
    for value, dtype in ((1e300, "float32"), (2**40, "int32")):
        with pytest.raises(ValueError, match=f"does not fit in {dtype}"):
            result.predict(np.array([[value]]))
    with pytest.raises(ValueError, match="Convert lists"):
        result.predict([[1.0]])


def test_a_model_of_nan_has_no_accuracy():
    def with_accuracy(logits, labels):
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        return losses, {"accuracy": logits.argmax(axis=1) == labels}

    for step in (linear_step(), linear_step(loss_fn=with_accuracy)):
        assert ccl_jax.evaluate(step, SAYS_ONE, (X, Y))["accuracy"] == 0.5
        assert math.isnan(ccl_jax.evaluate(step, math.nan * SAYS_ONE, (X, Y))["accuracy"])


def test_a_registered_metric_may_reject_one_class(monkeypatch):
    def rejects(logits, labels):
        raise ValueError("Only one class")

    monkeypatch.setitem(metrics.REGISTRY, "rejects", rejects)
    assert np.isnan(metrics.measure("rejects", np.eye(2), np.array([1, 1])))
    with pytest.raises(ValueError, match="Only one class"):
        metrics.measure("rejects", np.eye(2), np.array([0, 1]))


def test_undefined_metrics_do_not_stop_a_run():
    def ratio(outputs, targets):
        return int(targets.sum()) / int((1 - targets).sum())

    own = ccl_jax.Metric("ratio", ratio, higher_is_better=True)
    result = ccl_jax.train(register_task(Y, np.ones(8, int), metrics=["auc", own]), save=False)
    assert np.isnan(np.array([result["consensus_auc"], result["consensus_ratio"]], float)).all()
    assert math.isfinite(result["consensus_loss"])
    for value in (math.nan, math.inf):
        with pytest.raises(ValueError, match=rf"has {value} at the position \[1, 0\]"):
            result.run.predict(np.array([[0.0], [value]]))
    with pytest.raises(ValueError, match="masked value"):
        result.run.predict(np.ma.masked_equal([[0.0], [-99.0]], -99))


def test_a_class_with_the_label_minus_one_is_refused():
    def hinge(outputs, targets):
        return optax.hinge_loss(outputs[:, 0], targets.astype(outputs.dtype))

    signs = 2 * Y - 1
    with pytest.raises(ValueError, match="labels of data are -1 and 1"):
        ccl_jax.evaluate(linear_step(), SAYS_ONE, (X, signs))
    with pytest.raises(ValueError, match="labels of data are -1 to 1"):
        ccl_jax.evaluate(linear_step(), jnp.ones((1, 3)), (X, np.arange(8) % 3 - 1))
    with pytest.raises(ValueError, match="labels of data are -1 and 1"):
        ccl_jax.evaluate(
            linear_step(loss_fn=hinge), jnp.ones((1, 1)), (X, 1.0 * signs), metrics="auc"
        )
    with pytest.raises(ValueError, match="labels of the task honest are -1 and 1"):
        ccl_jax.prepare(register_task(signs, signs))
    # A loss of the user's own reads the labels as they are: half of them have the hinge loss 2.
    assert ccl_jax.evaluate(linear_step(loss_fn=hinge), jnp.ones((1, 1)), (X, signs)) == {"loss": 1}


class Source:
    def __init__(self, *arrays):
        self.arrays = arrays

    def __len__(self):
        return len(self.arrays[0])

    def __getitem__(self, row):
        parts = tuple(array[row] for array in self.arrays)
        return parts if len(parts) > 1 else parts[0]


MASKED = np.ma.masked_equal(Y, 0)
USES_OF_A_MASKED_ARRAY = {
    "labels": lambda: ccl_jax.evaluate(linear_step(), SAYS_ONE, (X, MASKED)),
    "weighted": lambda: ccl_jax.evaluate(linear_step(), SAYS_ONE, (X, MASKED, np.ones(8))),
    "weights": lambda: ccl_jax.evaluate(linear_step(), SAYS_ONE, (X, Y, MASKED)),
    "source": lambda: ccl_jax.evaluate(linear_step(), SAYS_ONE, Source(X, MASKED)),
    "lazy": lambda: ccl_jax.evaluate(linear_step(), SAYS_ONE, (Source(MASKED[:, None]), Y)),
    "step": lambda: ccl_jax.gossip(1.0 * MASKED[:2], RING),
    "personalize": lambda: ccl_jax.personalize(linear_step(), SAYS_ONE, (X, MASKED)),
    "groups": lambda: ccl_jax.personalize(linear_step(), SAYS_ONE, (X, Y), groups=MASKED),
    "partition": lambda: ccl_jax.data.partition.make("iid", MASKED, 2),
    "train": lambda: ccl_jax.train(ccl_jax.Config(agents=2), (X, MASKED), save=False),
}


@pytest.mark.parametrize("use", USES_OF_A_MASKED_ARRAY)
def test_masked_values_are_refused(use):
    with pytest.raises(ValueError, match="masked"):
        USES_OF_A_MASKED_ARRAY[use]()


def test_masked_values_of_weight_zero_are_omitted():
    scores = ccl_jax.evaluate(linear_step(), SAYS_ONE, (X, MASKED, ~MASKED.mask))
    assert scores["accuracy"] == 1


@pytest.mark.parametrize("axis", [None, "devices", "agents"])
@pytest.mark.parametrize("function", ["consensus", "consensus_distance", "gossip"])
def test_functions_of_all_agents_refuse_a_users_own_pmap(function, axis):
    arguments = (RING,) if function == "gossip" else ()
    mapped = jax.pmap(lambda x: getattr(ccl_jax, function)(x, *arguments), axis_name=axis)
    with pytest.raises(ValueError, match=f"{function} needs all agents.*shard_step"):
        mapped(jnp.ones((2, 2)))


def with_dropout():
    def evaluate(w, state, x):
        return x * w, x * w

    def train(w, state, x, key):
        dropped = jnp.where(jax.random.bernoulli(key, 0.5, x.shape), 2 * x, 0)
        return evaluate(w, state, dropped), state

    return ccl_jax.FunctionalModel(train, evaluate)


@pytest.mark.parametrize("lambda_m", [0.0, jnp.array(0.5)])
def test_dropout_is_not_measured_as_heterogeneity(lambda_m):
    init, step = ccl_jax.make_train_step(
        with_dropout(),
        RING,
        "dsgd",
        learning_rate=0.1,
        lambda_m=lambda_m,
        measure_heterogeneity=True,
    )
    state = init(jnp.ones(()), jnp.ones((1, 2)))._replace(params=jnp.array([1.0, 3.0]))
    _, measured = jax.jit(step)(state, (jnp.ones((2, 8, 2)), jnp.zeros((2, 8), int)))
    # Both mixed models have the feature 2, and the neighbours' models have 3 and 1.
    np.testing.assert_allclose(measured.losses["model_variant"], [1, 1], rtol=1e-6)


@pytest.mark.parametrize("name", ["lambda_m", "lambda_d", "clip_norm", "label_smoothing"])
def test_a_schedule_for_a_constant_is_refused_by_name(name):
    with pytest.raises(ValueError, match=f"{name} is a function; it must be"):
        linear_step(**{name: optax.constant_schedule(0.5)})
