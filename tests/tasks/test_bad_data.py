"""A single bad example is named with its split, row and client, and good data are not refused."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax import tasks
from ccl_jax.runs import trainer
from ccl_jax.runs.preparation import untrained
from ccl_jax.training.divergence import Diverged

SIZE, ROW = 120, 77
CLIENTS = np.array(["a", "b", "c", "d"])[np.arange(SIZE) % 4]  # Row 77 belongs to b.


class Tagger(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        return nn.Dense(3)(nn.Embed(10, 4)(tokens).mean(axis=1))


def mixed_loss(logits, targets):
    entropy = optax.softmax_cross_entropy_with_integer_labels(logits, targets["class"])
    return entropy + (logits[:, 0] - jnp.log(jnp.abs(targets["change"]))) ** 2


def columns(seed):
    rng = np.random.default_rng(seed)
    return {
        "tokens": rng.integers(10, size=(SIZE, 2)),
        "class": rng.integers(3, size=SIZE),
        "change": rng.normal(size=SIZE),
    }


def as_examples(table):
    return table["tokens"], {"class": table["class"], "change": table["change"]}


class Source:
    def __init__(self, examples):
        self.examples = examples

    def __len__(self):
        return SIZE

    def __getitem__(self, row):
        return jax.tree.map(lambda x: x[row], self.examples)


def tagging_task(register, column, value, split="train", wrap=tuple, weights=()):
    tables = {"train": columns(0), "test": columns(1)}
    tables[split][column][ROW] = value
    train, test = (wrap((*as_examples(table), *weights)) for table in tables.values())
    data = tasks.TaskData(train, test, CLIENTS, CLIENTS)
    return register(data, model=Tagger(), loss_fn=mixed_loss, metrics=())


@pytest.mark.parametrize(
    ("column", "value", "split", "wrap"),
    [
        ("tokens", 10, "train", tuple),
        ("class", 3, "train", Source),
        ("change", 0.0, "train", tuple),
        ("tokens", 10, "test", Source),
        ("class", 3, "test", tuple),
    ],
)
def test_a_value_out_of_range_is_named_before_training(register, column, value, split, wrap):
    with pytest.raises(ValueError, match=rf"on row 77 of {split} \(client b\)") as caught:
        ccl_jax.prepare(tagging_task(register, column, value, split, wrap))
    assert (f"has the value {value} in" in str(caught.value)) == (column != "change")


def test_a_held_out_example_keeps_its_row(register):
    config = tagging_task(register, "class", 3).replace(validation=0.9)
    with pytest.raises(ValueError, match=r"on row 77 of train \(client b\)"):
        ccl_jax.prepare(config)


@pytest.mark.slow
def test_a_short_run_of_a_large_model_checks_extremes_first_and_other_rows_when_it_diverges(
    register, monkeypatch, tmp_path
):
    monkeypatch.setattr(untrained, "_CHEAP_BYTES", 0)
    with pytest.raises(ValueError, match="on row 77 of train"):
        ccl_jax.prepare(tagging_task(register, "tokens", 10).replace(epochs=1))

    config = tagging_task(register, "change", 0.0).replace(epochs=1, workdir=str(tmp_path))
    with pytest.raises(Diverged, match="on row 77 of train") as caught:
        ccl_jax.train(config)
    last = json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[-1])
    assert "on row 77" in last["diverged"] and "lr" not in str(caught.value)


def test_an_example_of_weight_0_is_named_only_if_it_breaks_the_gradient(register):
    weights = (np.arange(SIZE) != ROW,)
    ccl_jax.prepare(tagging_task(register, "class", 3, weights=weights))
    with pytest.raises(Diverged, match="gradient of the untrained model is not finite on row 77"):
        ccl_jax.train(tagging_task(register, "tokens", 10, weights=weights), save=False)


def test_a_run_that_skips_bad_steps_is_only_told(register):
    run = ccl_jax.prepare(tagging_task(register, "class", 3).replace(on_divergence="skip"))
    assert "on row 77 of train" in trainer.notes(run)[0]


def good_task(register, x, y, **arguments):
    """The test examples are the last 32."""
    data = tasks.TaskData((x, y), (x[-32:], y[-32:]))
    return register(data, metrics=(), **arguments)


def test_a_loss_that_needs_an_event_in_each_batch_is_not_refused(register):
    def per_event(outputs, events):
        return events * outputs[:, 0] ** 2 / events.sum()

    # The first batch has no event, and the second has only one, in its first row.
    events = np.float32((np.arange(SIZE) == 8) | (np.arange(SIZE) >= 16))
    ccl_jax.prepare(
        good_task(register, np.ones((SIZE, 2)), events, model=nn.Dense(1), loss_fn=per_event)
    )


def test_an_example_that_fails_only_on_the_initial_parameters_is_not_refused(register):
    def cosine(outputs, targets):
        return 1 - outputs[:, 0] / jnp.linalg.norm(outputs, axis=1)

    x = np.ones((SIZE, 2))
    x[ROW] = 0
    ccl_jax.prepare(good_task(register, x, np.ones(SIZE), model=nn.Dense(2), loss_fn=cosine))


def test_training_examples_are_checked_in_training_mode(register):
    class Normalized(nn.Module):
        @nn.compact
        def __call__(self, x, train):
            return nn.BatchNorm(use_running_average=not train)(x)

    x = np.linspace(0, 1, SIZE)[:, None]
    x[ROW] = 1000  # Its exponential overflows unless the batch is normalized.
    loss_fn = lambda outputs, targets: jnp.exp(outputs[:, 0])
    ccl_jax.prepare(good_task(register, x, np.ones(SIZE), model=Normalized(), loss_fn=loss_fn))


def load(register, train, clients=CLIENTS):
    register(tasks.TaskData(train, train_clients=clients))
    return tasks.load(tasks.get("toy"), None)


def with_gap(gap):
    return [gap if row == ROW else 1 for row in range(SIZE)]


@pytest.mark.parametrize("dtype", ["Int64", "Float64", "boolean", "float64", "object", "category"])
def test_a_missing_value_of_pandas_is_named(register, dtype):
    pandas = pytest.importorskip("pandas")
    ones, gap = (pandas.Series(with_gap(value), dtype=dtype) for value in (1, None))
    message = r" of train has \S+ at the position \[77{}\] \(client b\)"
    with pytest.raises(ValueError, match="inputs" + message.format(", 'dose'")):
        load(register, (pandas.DataFrame({"age": ones, "dose": gap}), np.ones(SIZE)))
    with pytest.raises(ValueError, match="targets" + message.format("")):
        load(register, (np.ones((SIZE, 2)), gap))


def test_a_complete_table_of_nullable_types_is_read(register):
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame({"a": range(SIZE), "b": 7}, dtype="Int64")
    inputs = load(register, (table, table.a)).train.source.take(np.array([3]))[0]
    assert inputs.tolist() == [[3, 7]] and inputs.dtype.kind == "i"


X = np.ones((SIZE, 2))
MISSING = {
    "list": (X, with_gap(None)),
    "masked": (X, np.ma.masked_equal(with_gap(-999), -999)),
    "weights": (X, X[:, 0], np.array(with_gap(np.nan))),
    "nan in a source": Source((X, np.array(with_gap(np.nan)))),
    "none in a source": Source((X, np.array(with_gap(None)))),
}


@pytest.mark.parametrize("kind", MISSING)
def test_other_missing_values_are_named(register, kind):
    with pytest.raises(
        ValueError, match=r"position \[77\] \(client b\). (Replace|Remove) .*missing"
    ):
        load(register, MISSING[kind])


def test_a_missing_client_is_not_a_name(register):
    with pytest.raises(ValueError, match=r"train_clients\[77\] is nan"):
        load(register, (X, X), ["a" if x == 1 else x for x in with_gap(np.nan)])
