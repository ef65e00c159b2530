"""A site names the values that its model cannot handle, and accepts those that it can."""

import json

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.sites._transport.node import Node
from ccl_jax.training.divergence import Diverged
from tests.sites.test_sum_over_sites import begin, log_of
from tests.support import array_sites, real_sites
from tests.support.array_sites import NAMES, RING

X = np.random.default_rng(0).normal(size=(24, 3)).astype(np.float32)
Y = X.sum(axis=1)
IDS = np.arange(48).reshape(24, 2) % 5


class Connects(Exception):
    """The site has accepted its data."""


class Source:
    def __init__(self, *arrays):
        self._arrays = arrays

    def __len__(self):
        return len(self._arrays[0])

    def __getitem__(self, row):
        return tuple(x[row] for x in self._arrays)


def changed(array, index, value, dtype=None):
    array = np.array(array, dtype)
    array[index] = value
    return array


def linear(w, x):
    return x @ w[:3, 0]


def train(folder, data, name="a", model=linear, loss=optax.squared_error, method=None, **arguments):
    method = {"topology": RING} | (method or {"algorithm": optax.sgd(0.01)})
    _, step = ccl_jax.make_train_step(model, loss_fn=loss, **method)
    usual = {"sites": folder / "sites.toml", "name": name, "workdir": folder / name, "devices": 1}
    usual |= {"batch_size": 8, "steps": 9, "trust_peers": True}
    return ccl_jax.train_at_site(step, np.full((5, 3), 0.5, np.float32), data, **usual | arguments)


@pytest.fixture
def offline(monkeypatch):
    def connect(*_):
        raise Connects

    monkeypatch.setattr("ccl_jax.sites.arrays._task.ArrayTask", connect)
    monkeypatch.setattr(Node, "__enter__", connect)


def embed(w, ids):
    return jnp.take(w, ids, axis=0).sum(axis=(1, 2))


def masked_error(predictions, targets):
    return jnp.where(jnp.isnan(targets), 0, (predictions - jnp.nan_to_num(targets)) ** 2)


def fills_first_column(w, x):
    return linear(w, x.at[:, 0].set(jnp.nan_to_num(x[:, 0])))


def masked_cross_entropy(logits, labels):
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, jnp.maximum(labels, 0))
    return jnp.where(labels == -100, 0, losses)


def casting_cross_entropy(logits, labels):
    """The cast turns NaN into the class 0, so the loss stays finite."""
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels.astype(jnp.int32))


CLASSIFIER = {"model": lambda w, x: x @ w.T, "loss": masked_cross_entropy}
EXACT = {"algorithm": "tree-all-reduce", "hyperparameters": {"optimizer": optax.sgd(0.01)}}
WITH_GAPS = changed(X, np.s_[::2, 0], np.nan)

REFUSED = {
    "input": ((changed(X, (13, 1), np.nan), Y), {}, "(NaN) in row 13, column 1 of the inputs"),
    "target": ((X, changed(Y, 20, -np.inf)), {}, "an infinite value in row 20 of the targets"),
    "float64": ((changed(X, (2, 2), 1e300, float), Y), {}, "an infinite value in row 2, column 2"),
    "source": (Source(changed(X, (23, 0), np.nan), Y), {}, "(NaN) in row 23, column 0"),
    "masked target": (
        (X, changed(Y, 5, np.nan)),
        {"loss": masked_error},
        "nan at the position [5]",
    ),
    "cast label": (
        (X, changed(IDS[:, 0], 5, np.nan, np.float32)),
        CLASSIFIER | {"loss": casting_cross_entropy, "method": EXACT},
        "targets of data has nan at the position [5]",
    ),
    "target of a source": (Source(X, changed(Y, 23, np.nan)), {}, "nan at the position [23]"),
    "validation target": (
        (X, Y),
        {"validation": (X, changed(Y, 5, np.nan))},
        "targets of validation has nan",
    ),
    "one column": (
        (changed(WITH_GAPS, (19, 2), np.nan), Y),
        {"model": fills_first_column},
        "row 19, column 2",
    ),
    "token": ((changed(IDS, (7, 1), 5), Y), {"model": embed}, "the value 5 in row 7, column 1"),
    "clamped token": (
        (changed(IDS, (7, 1), 9), Y),
        {"model": lambda w, ids: w[ids].sum(axis=(1, 2))},
        "the value 9 in row 7, column 1 of the inputs, with which the model indexes beyond",
    ),
    "masked validation": (
        (X, Y),
        {"method": EXACT, "validation": (changed(X, (13, 1), np.nan), Y)},
        "validation has a missing value (NaN) in row 13",
    ),
    "label": (
        (X, changed(IDS[:, 0], [3, 11], [-100, 6])),
        CLASSIFIER,
        "the value 6 in row 11 of the targets",
    ),
}


@pytest.mark.filterwarnings("ignore:overflow encountered in cast")
@pytest.mark.parametrize(("data", "arguments", "message"), REFUSED.values(), ids=REFUSED)
def test_a_bad_value_is_named_before_connecting(data, arguments, message, folder, offline):
    with pytest.raises(ValueError) as error:
        train(folder, data, **arguments)
    assert message in str(error.value) and "learning" not in str(error.value)


def test_a_table_is_reported_by_the_name_of_its_column(folder, offline):
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame(changed(X, (4, 2), np.nan), columns=["age", "height", "sugar"])
    with pytest.raises(ValueError, match="row 4, column 'sugar' of the inputs"):
        train(folder, (table, Y))
    with pytest.raises(ValueError, match=r"missing value .*in row 4, column 'sugar'"):
        train(folder, (table.astype("Float32"), Y))


def test_an_ignored_mask_is_reported(folder, offline):
    masked = np.ma.masked_equal(changed(X, (6, 0), -999), -999)
    with pytest.raises(ValueError, match=r"masked value at the position \[6, 0\]"):
        train(folder, (masked, Y))


def test_the_row_of_a_missing_or_large_class_label_is_named(folder, offline):
    program, x, y = array_sites.classifier(), array_sites.X, array_sites.Y
    with pytest.raises(ValueError, match=r"targets of data has nan at the position \[8\]"):
        array_sites.train(program, folder, "a", data=(x, changed(y, 8, np.nan, float)))
    with pytest.raises(ValueError, match="the label 2 in row 31, but"):
        array_sites.train(program, folder, "a", validation=(x, changed(y, 31, 2)))


BAD = (changed(X, (13, 1), np.nan), Y)
PRIVATE = ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=9, dataset_size=24)
ACCEPTED = {
    "target of weight 0": (
        (X, changed(Y, 3, np.nan), changed(np.ones(24), 3, 0)),
        {"loss": masked_error},
        None,
    ),
    "filled by the model": ((WITH_GAPS, Y), {"model": fills_first_column}, None),
    "ignored label": ((X, changed(IDS[:, 0], 3, -100)), CLASSIFIER, None),
    "weight 0": (
        (X, changed(IDS[:, 0], 3, 77), changed(np.ones(24), 3, 0)),
        CLASSIFIER,
        None,
    ),
    "skipped by the optimizer": (
        BAD,
        {"method": {"algorithm": optax.apply_if_finite(optax.sgd(0.01), 5)}},
        "row 13, column 1",
    ),
    "perhaps never drawn": (BAD, {"steps": 1}, "row 13, column 1"),
    "private": (
        BAD,
        {"method": {"algorithm": optax.sgd(0.01), "privacy": PRIVATE}, "batch_size": None},
        "row 13, column 1",
    ),
    "validation": ((X, Y), {"validation": BAD}, "validation has a missing value (NaN) in row 13"),
    "clipped token": (
        (changed(IDS, (7, 1), 9), Y),
        {"model": lambda w, ids: embed(w, ids.clip(0, 4))},
        None,
    ),
}


@pytest.mark.parametrize(("data", "arguments", "warning"), ACCEPTED.values(), ids=ACCEPTED)
def test_data_with_which_a_run_can_finish_are_accepted(data, arguments, warning, folder, offline):
    with pytest.raises(Connects):
        train(folder, data, **arguments)
    assert warning in log_of(folder, "a") if warning else "warning" not in log_of(folder, "a")


class Spoiling(Source):
    """Has a missing value only once `spoil` has been called."""

    def spoil(self, *_):
        self._arrays = BAD


def test_a_value_that_appears_during_training_is_named_only_at_its_site(folder):
    source = Spoiling(X, Y)
    options = {"method": EXACT | {"secure_sums": False}, "read_threads": 0, "patience": np.inf}
    others = [begin(train, folder, (X, Y), name, **options) for name in "ab"]
    own = begin(train, folder, source, "c", on_step=source.spoil, **options)
    assert "data has a missing value (NaN) in row 13, column 1" in str(own.exception(60))
    for other in others:
        message = str(other.exception(60))
        assert "c sent a non-finite value" in message and "row 13" not in message
        assert f"no missing values, and their largest magnitude is {abs(Y).max():.3g}" in message


def test_the_learning_rate_is_blamed_after_the_data_have_been_ruled_out(folder):
    method = {"algorithm": optax.sgd(1e30)}
    futures = [begin(train, folder, (X, Y), name, method=method) for name in NAMES]
    for error in [future.exception(60) for future in futures]:
        assert isinstance(error, Diverged)
        assert 0 < str(error).find("no missing values") < str(error).find("lower the learning rate")


def test_a_finite_explosion_ends_the_run_at_all_sites(folder):
    method = EXACT | {"hyperparameters": {"optimizer": optax.sgd(3.0)}}
    options = {"method": method, "validation": (X, Y), "validate_every": 3}
    futures = [begin(train, folder, (X, Y), name, **options) for name in NAMES]
    for name, error in zip(NAMES, [future.exception(60) for future in futures], strict=True):
        assert isinstance(error, Diverged) and "The training loss has grown from" in str(error)
        assert (folder / name / "best.npz").exists() and not (folder / name / "model.npz").exists()


def test_a_private_run_ends_as_usual_and_then_reports_an_explosion(folder):
    method = {"algorithm": optax.sgd(1e4), "privacy": PRIVATE}
    futures = [begin(train, folder, (X, Y), x, method=method, batch_size=None) for x in NAMES]
    for name, error in zip(NAMES, [future.exception(60) for future in futures], strict=True):
        assert isinstance(error, Diverged) and "The training loss has grown from" in str(error)
        assert (folder / name / "model.npz").exists()


@pytest.mark.slow
def test_an_explosion_ends_a_masked_run_that_lacks_a_site(folder):
    real_sites.write_site_file(folder, "abcd")
    method = EXACT | {"hyperparameters": {"optimizer": optax.sgd(3.0)}, "secure_sums": True}
    method["topology"] = ccl_jax.graphs.make("ring", 4)
    options = {"method": method, "min_sites": 3, "patience": 0.5}
    others = [begin(train, folder, (X, Y), name, **options) for name in "abc"]
    with pytest.raises(array_sites.Crash):
        train(folder, (X, Y), "d", on_step=array_sites.crash_at(2), **options)
    for name, error in zip("abc", [future.exception(60) for future in others], strict=True):
        assert isinstance(error, Diverged) and "exploded at 3 of 3 sites" in str(error)
        assert not (folder / name / "model.npz").exists()


def test_a_loss_that_grows_at_only_one_site_is_no_explosion(folder):
    """The initial model fits the targets of a exactly. The other sites pull it far away."""
    targets = {"a": Y / 2, "b": 100 * Y, "c": 100 * Y}
    results = array_sites.at_all_sites(
        lambda name: train(folder, (X, targets[name]), name, method=EXACT)
    )
    lines = (folder / "a/metrics.jsonl").read_text().splitlines()
    losses = [row["loss"] for row in map(json.loads, lines)]
    assert losses[0] < 1e-6 < 10 < min(losses[-3:])
    assert all(result.summary["complete"] for result in results)
