"""What a run keeps of its test examples: the result of each, and the values on parts."""

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.training import jackknife


def test_groups_stay_whole_and_clients_are_divided_evenly():
    groups, clients = np.arange(120) // 2, np.repeat([0, 1], [40, 80])
    parts = jackknife.ranks(120, groups, clients) % 10
    assert (parts[::2] == parts[1::2]).all()
    assert np.bincount(parts[:40]).tolist() == [4] * 10


def test_a_run_stores_the_loss_of_each_example_and_of_each_part(registries, tmp_path):
    x = np.sin(np.arange(300, dtype=np.float32))[:, None]
    clients = np.repeat([0, 1], 150)
    data = ccl_jax.tasks.TaskData((x, x[:, 0]), (x, 2 * x[:, 0]), clients, clients)
    loss_fn = lambda outputs, targets: (outputs[:, 0] - targets) ** 2
    ccl_jax.tasks.register("line", model=nn.Dense(1), loss_fn=loss_fn)(lambda data_dir: data)
    config = ccl_jax.Config(task="line", agents=2, algorithm="isolated", epochs=1, devices=1)
    result = ccl_jax.train(config.replace(quiet=True, figures=False, workdir=str(tmp_path / "run")))

    kernel, bias = (np.array(result.params[name]).reshape(2, 1) for name in ("kernel", "bias"))
    losses = (kernel * x.T + bias - 2 * x.T) ** 2
    parts = jackknife.ranks(300, None, clients) % 50
    expected = {
        "local_loss_mean": losses.mean(axis=0),
        "own_loss_mean": losses[clients, range(300)],
    }
    for key, by_example in expected.items():
        found = result[jackknife.KEY][key]
        np.testing.assert_allclose(found, np.bincount(parts, by_example) / 6, atol=1e-4)

    with np.load(tmp_path / "run/test_examples.npz") as stored:
        np.testing.assert_allclose(stored["local_loss_mean"], losses.mean(axis=0), atol=1e-5)
        assert stored["consensus_loss"].mean() == pytest.approx(result["consensus_loss"], rel=1e-5)
        assert stored["client"].tolist() == clients.tolist()


@pytest.mark.parametrize(
    ("size", "settings", "parts"),
    [(49, {}, {}), (50, {}, {"accuracy": 10, "loss": 10}), (250, {"dp_epsilon": 3}, {"loss": 10})],
)
def test_no_part_has_few_examples_and_a_private_run_keeps_less(
    size, settings, parts, registries, tmp_path
):
    x = np.random.default_rng(0).normal(size=(100 + size, 2))
    data = ccl_jax.tasks.TaskData(*((rows, rows[:, 0] > 0) for rows in np.split(x, [100])))
    ccl_jax.tasks.register("signs", model=nn.Dense(2))(lambda data_dir: data)
    config = ccl_jax.Config(task="signs", agents=2, epochs=1, devices=1, quiet=True, figures=False)
    stored = ccl_jax.train(config.replace(workdir=str(tmp_path / "run"), **settings))[jackknife.KEY]
    of_consensus = (key for key in stored if key.startswith("consensus_"))
    assert {key.removeprefix("consensus_"): len(stored[key]) for key in of_consensus} == parts
    assert (tmp_path / "run/test_examples.npz").exists() == (not settings)


@pytest.mark.parametrize(
    ("small", "of_mean", "of_worst"), [(2, 0, 0), (40, 10, 0), (60, 10, 10), (250, 50, 50)]
)
def test_no_example_of_a_small_client_dominates_a_part(small, of_mean, of_worst, registries):
    x = np.random.default_rng(0).normal(size=(300 + small, 2))
    clients = np.repeat([0, 1], [300, small])
    data = ccl_jax.tasks.TaskData((x, x[:, 0] > 0), (x + 0.1, x[:, 0] > 0), clients, clients)
    ccl_jax.tasks.register("signs", model=nn.Dense(2))(lambda data_dir: data)
    config = ccl_jax.Config(task="signs", agents=2, epochs=1, devices=1, quiet=True)
    stored = ccl_jax.train(config, save=False)[jackknife.KEY]
    assert len(stored["own_loss_pooled"]) == len(stored["local_loss_mean"]) == 50
    for key in ("own_loss", "own_accuracy", "consensus_loss", "consensus_accuracy"):
        assert len(stored.get(f"{key}_mean", ())) == of_mean
        assert len(stored.get(f"{key}_worst", ())) == of_worst


@pytest.mark.parametrize(("rare", "parts"), [(5, 0), (25, 10), (125, 50)])
def test_no_example_of_a_rare_class_dominates_a_part(rare, parts, registries):
    x, y = np.random.default_rng(0).normal(size=(300, 2)), np.arange(300) < rare
    data = ccl_jax.tasks.TaskData((x, y), (x + 0.1, y))
    metrics = ["balanced_accuracy", "accuracy"]
    ccl_jax.tasks.register("rare", model=nn.Dense(2), metrics=metrics)(lambda data_dir: data)
    config = ccl_jax.Config(task="rare", agents=2, epochs=1, devices=1, quiet=True)
    stored = ccl_jax.train(config.replace(class_weights="balanced"), save=False)[jackknife.KEY]
    assert len(stored["consensus_accuracy"]) == 50
    for key in ("consensus_balanced_accuracy", "consensus_loss"):
        assert len(stored.get(key, ())) == parts


def test_test_groups_stay_whole_and_are_not_trained_on(registries):
    x, groups = np.random.default_rng(0).normal(size=(900, 2)), np.arange(900) // 6
    train, test = np.arange(303), np.arange(303, 900)  # The group 50 is on both sides.
    data = ccl_jax.tasks.TaskData(
        *((x[rows], x[rows, 0] > 0) for rows in (train, test)),
        train_groups=groups[train],
        test_groups=groups[test],
    )
    ccl_jax.tasks.register("signs", model=nn.Dense(2))(lambda data_dir: data)
    config = ccl_jax.Config(task="signs", agents=2, epochs=1, devices=1, quiet=True)
    assert ccl_jax.prepare(config).problem.train.size == 300
    # The 597 examples alone would get 50 parts, but there are only 100 groups.
    assert len(ccl_jax.train(config, save=False)[jackknife.KEY]["consensus_loss"]) == 10
