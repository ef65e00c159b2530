"""A task in the trainer computes what the library computes, and records what NumPy computes."""

import json

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax
from ccl_jax import tasks
from ccl_jax.data.partition import Partition
from ccl_jax.runs import sweep
from experiments import cifar10, cli
from tests.tasks.conftest import METRICS, TRAIN_SIZES, Net, make_data, squared_error


def test_the_trainer_equals_a_loop_with_the_library(register):
    config = register().replace(lambda_m=0.1, schedule="constant", seed=3)
    result = ccl_jax.train(config, save=False)

    (x, y), test, clients, _ = make_data()
    ring = ccl_jax.graphs.make("ring", 4)
    init, step = ccl_jax.make_train_step(
        Net().apply, ring, learning_rate=0.1, lambda_m=0.1, loss_fn=squared_error
    )
    state, step = init(Net().init(jax.random.key(3), x[:1]), x[:1]), jax.jit(step)
    shards = [np.flatnonzero(clients == name) for name in TRAIN_SIZES]
    for batch in ccl_jax.batches(x, y, shards, batch_size=8, epochs=2, seed=3):
        state, _ = step(state, batch)

    chex.assert_trees_all_close(result.params, state.params["params"], atol=1e-5)
    for name, value in ccl_jax.evaluate(step, state, test, metrics=METRICS).items():
        assert result[f"consensus_{name}"] == pytest.approx(value, abs=1e-5)
    assert "train_loss" in result and "train_accuracy" not in result


def test_the_values_by_client_are_those_of_numpy(register, capsys):
    result = ccl_jax.train(register().replace(algorithm="isolated"), save=False)
    _, (x, y), _, clients = make_data()

    def predictions(name, agent):
        return np.asarray(result.predict(x, agent)[1])[clients == name]

    own = {name: predictions(name, k) for k, name in enumerate(["big", "medium", "one"])}
    errors = {name: abs(own[name] - y[clients == name]) for name in own}
    means = [each.mean() for each in errors.values()]
    # The correlation is undefined for the client with one example.
    correlations = [np.corrcoef(own[k], y[clients == k])[0, 1] for k in ("big", "medium")]
    pooled = np.concatenate(list(own.values())), np.concatenate([y[clients == k] for k in own])
    shared = [abs(predictions(k, None) - y[clients == k]).mean() for k in np.unique(clients)]
    local = [abs(result.predict(x, agent)[1] - y).mean() for agent in range(4)]
    expected = {
        "own_error_mean": np.mean(means),
        "own_error_worst": max(means),
        "own_error_pooled": np.concatenate(list(errors.values())).mean(),
        "own_correlation_mean": np.mean(correlations),
        "own_correlation_worst": min(correlations),
        "own_correlation_pooled": np.corrcoef(*pooled)[0, 1],
        "consensus_error_mean": np.mean(shared),
        "consensus_error_worst": max(shared),
        "local_error_max": float(max(local)),
    }
    assert {key: result[key] for key in expected} == pytest.approx(expected, abs=1e-5)
    assert result["clients"]["medium"]["error"] == pytest.approx(means[1], abs=1e-5)
    assert np.isnan(result["clients"]["one"]["correlation"])
    notes = capsys.readouterr().err
    assert "no test examples of the client untested" in notes
    assert "no training examples of the client untrained" in notes
    assert "correlation is undefined for 1 of 4 clients (one)" in notes


def with_doubled_loss(outputs, targets):
    losses, metrics = squared_error(outputs, targets)
    return 2 * losses, metrics


def test_a_run_without_a_complete_round_is_refused(register):
    config = register().replace(algorithm="fedavg", topology="star", hparam=("weighting=samples",))
    with pytest.raises(ValueError, match="model would be untrained"):
        ccl_jax.prepare(config.replace(local_steps=1000))


def test_a_run_resumes_exactly_and_loads_without_its_data(register, tmp_path):
    config = register().replace(schedule="constant", steps_per_epoch=3, epochs=4, eval_every=1)
    config = config.replace(lr=0.01)
    whole = ccl_jax.train(config, save=False)
    config = config.replace(workdir=str(tmp_path), checkpoint_every=1, keep=1)
    ccl_jax.train(config.replace(epochs=2))
    resumed = ccl_jax.train(config.replace(resume=True))
    chex.assert_trees_all_equal(resumed.params, whole.params)

    data = make_data()
    register(data._replace(train=(2 * data.train[0], data.train[1])))
    with pytest.raises(ValueError, match="was started with another set of examples"):
        ccl_jax.train(config.replace(resume=True, epochs=5))
    register(loss_fn=with_doubled_loss)
    with pytest.raises(ValueError, match="another model or loss"):
        ccl_jax.train(config.replace(resume=True))

    register("Reading these data would fail.")
    chex.assert_trees_all_equal(ccl_jax.load_run(tmp_path).consensus, whole.consensus)
    lowest = min(whole.history, key=lambda row: row["consensus_error"])
    assert ccl_jax.load_run(tmp_path, "best").step == lowest["step"] != whole.history[0]["step"]


@pytest.mark.parametrize("spmd", ["shard_map", pytest.param("pmap", marks=pytest.mark.slow)])
def test_several_devices_compute_the_same(register, spmd):
    config = register().replace(lambda_m=0.1, epochs=1)
    one = ccl_jax.train(config, save=False)
    several = ccl_jax.train(config.replace(devices=2, spmd=spmd), save=False)
    chex.assert_trees_all_close(several.params, one.params, atol=1e-5)
    assert several["own_error_worst"] == pytest.approx(one["own_error_worst"], abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["ad-psgd", "diloco", "dpa", "dsgt", "fedavg", "muon", "ngc", "optax", "relaysgd", "sgp"],
)
def test_every_kind_of_algorithm_trains_and_loads(register, tmp_path, name):
    graph = {"fedavg": "star", "relaysgd": "chain"}.get(name, "ring")
    config = register().replace(algorithm=name, topology=graph, lr=0.01, workdir=str(tmp_path))
    result = ccl_jax.train(config.replace(weights="lazy") if graph == "ring" else config)
    untrained = json.loads((tmp_path / "task.json").read_text())["chance"]["consensus_loss"]
    assert result["local_loss_mean"] != untrained and np.isfinite(result["local_loss_mean"])
    chex.assert_trees_all_close(ccl_jax.load_run(tmp_path).consensus, result.consensus, atol=1e-6)


class Classifier(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.embed, self.head = nnx.Embed(5, 4, rngs=rngs), nnx.Linear(5, 3, rngs=rngs)
        self.norm = nnx.BatchNorm(4, momentum=0.5, rngs=rngs)

    def __call__(self, inputs):
        features = jnp.hstack([self.norm(self.embed(inputs["token"])), inputs["size"]])
        return features, self.head(features)


def test_an_nnx_classifier_with_frozen_layers_weights_and_both_ccl_losses(register, tmp_path):
    rng = np.random.default_rng(0)
    inputs = {"token": rng.integers(5, size=200), "size": rng.normal(size=(200, 1))}
    data = tasks.TaskData((inputs, inputs["token"] % 3, rng.uniform(size=200)))
    trainable = nnx.Not(nnx.PathContains("embed"))
    config = register(data, model=Classifier(), loss_fn=None, metrics=(), trainable=trainable)
    config = config.replace(partition="dirichlet-clean", alpha=10, lambda_m=0.1, lambda_d=0.1)
    result = ccl_jax.train(config.replace(workdir=str(tmp_path), epochs=10))
    assert result["consensus_accuracy"] > 0.8 and result["data_variant_loss"] > 0

    run = ccl_jax.load_run(tmp_path)
    chex.assert_trees_all_equal(run.predict(inputs, agent=1), result.predict(inputs, agent=1))
    frozen = run.consensus["params"]["embed"]["embedding"][...]
    np.testing.assert_array_equal(frozen, Classifier().embed.embedding[...])


def test_a_plain_function_trains_with_an_optax_optimizer(register):
    config = register(
        model=lambda w, x: (x, x @ w), params=lambda key: jax.random.normal(key, (3,)), metrics=()
    )
    config = config.replace(algorithm="tree-all-reduce", batch_size=40, epochs=60)
    result = ccl_jax.train(config, optimizer=optax.sgd(0.2))
    solution = np.linalg.lstsq(*make_data().train, rcond=None)[0]
    np.testing.assert_allclose(result.consensus["params"], solution, atol=1e-3)


def test_a_client_on_which_the_model_fails_is_not_omitted(register, tmp_path, capsys):
    def small_outputs(outputs, targets):
        if outputs[1].max() > 1.5:
            raise ValueError("Too large.")
        return outputs[1].max()

    metric = ccl_jax.Metric("size", small_outputs, higher_is_better=False)
    config = register(model=lambda w, x: (x, x @ w), params=jnp.zeros(3), metrics=[metric])
    result = ccl_jax.train(config.replace(epochs=8, lr=0.03, eval_every=1, workdir=str(tmp_path)))
    sizes = [client["size"] for client in result["clients"].values()]
    assert np.isnan(sizes).any() and not np.isnan(sizes).all()
    assert np.isnan([result[key] for key in ("own_size_worst", "own_size_mean")]).all()
    assert capsys.readouterr().err.count("size is recorded as undefined: Too large.") == 1


def test_the_best_checkpoint_is_the_best_epoch(register, tmp_path):
    metric = ccl_jax.Metric(
        "error", higher_is_better=True
    )  # The first epoch has the highest error.
    config = register(metrics=[metric]).replace(
        lr=0.01, epochs=3, schedule="constant", workdir=str(tmp_path)
    )
    ccl_jax.train(config)
    first = ccl_jax.train(config.replace(epochs=1, workdir=None), save=False)
    best = ccl_jax.load_run(tmp_path, "best")
    assert best.row["epoch"] == 1 and ccl_jax.load_run(tmp_path).row["epoch"] == 3
    jax.tree.map(np.testing.assert_array_equal, best.agents["params"], first.params)


def test_tables_keep_their_columns_and_boolean_labels_are_classes(register):
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame({"age": [1.5, 2.5], "smokes": [True, False], "visits": [3, 4]})
    register(tasks.TaskData((table, table.smokes), (table, table.smokes)), loss_fn=None, metrics=())
    batch = tasks.load(tasks.get("toy"), None).train.batch(np.array([[0, 1]]))
    assert batch.inputs.tolist() == [[[1.5, 1, 3], [2.5, 0, 4]]] and batch.labels.dtype == np.int32

    register(tasks.TaskData((table, table.age), (table.iloc[:, ::-1], table.age)))
    with pytest.raises(ValueError, match="different columns"):
        tasks.load(tasks.get("toy"), None)


def test_cycling_batches_use_every_example_equally_often():
    shards = Partition("test", (np.arange(10), np.arange(10, 13)))
    order = ccl_jax.data.feeds.CyclingBatches(shards, batch_size=4, seed=0, steps=3)
    rows, mask = map(np.concatenate, zip(*map(order.rows_and_mask, range(1, 6)), strict=True))
    assert np.bincount(rows[mask]).tolist() == [6] * 10 + [15] * 3
    assert rows[:, 0].ravel()[:10].tolist() != rows[:, 0].ravel()[10:20].tolist()


def test_validation_leaves_every_client_an_example(register):
    run = ccl_jax.prepare(register().replace(validation=0.9))
    train, held_out = run.dataset.train, run.dataset.test
    assert run.partition.sizes.tolist()[::2] == [4, 1] and run.partition.sizes.min() == 1
    assert sorted([*train.rows, *held_out.rows]) == list(range(60))
    assert held_out.source is train.source


def test_a_command_reports_the_metric_and_counts_diverged_runs_as_untrained(
    register, tmp_path, capsys
):
    config = register().replace(workdir=str(tmp_path), figures=True, seeds=2)
    unstable = config.replace(lr=1e20, method_name="unstable")
    _, ended = sweep.compare(config, {"unstable": unstable, "stable": config})
    output = capsys.readouterr().out

    _, (x, y), _, _ = make_data()
    outputs = Net().apply(Net().init(jax.random.key(0), x[:1]), x)
    (row,) = [line for line in output.splitlines() if line.startswith("unstable, seed 0")]
    assert f"{abs(outputs[1] - y).mean():#.4g}" in row and "%" not in row
    assert "error (days) (lower is better)" in output and "own worst" in output
    assert "task loss" in str(ended[0].result) and (tmp_path / "figures/error.png").exists()


def test_the_defaults_of_an_image_command_do_not_reach_a_task(register, tmp_path, capsys):
    register()
    flags = ["cifar10", "--task=toy", "--agents=2", "--epochs=1", "--devices=1", "--nofigures"]
    run = lambda *more: cli.run_main(cifar10.main, cifar10.DEFAULTS, "", [*flags, *more])
    assert run(f"--workdir={tmp_path}") == 0
    assert "4 clients are divided among 2 agents" in capsys.readouterr().err
    assert run("--augment=flip-crop") == 2
    assert "--augment applies only to image datasets" in capsys.readouterr().err


def _changed(split, position, values):
    data = make_data()
    parts = list(getattr(data, split))
    parts[position] = values(parts[position].copy())
    return {"data": data._replace(**{split: tuple(parts)})}


def _with(index, value):
    def change(x):
        x[index] = value
        return x

    return change


def _metric(function):
    return {"metrics": [ccl_jax.Metric("mine", function, higher_is_better=True)]}


MALFORMED = {
    r"inputs of train has nan at the position \[7, 2\]": _changed(
        "train", 0, _with((7, 2), np.nan)
    ),
    r"targets of test has 1e\+300 .* float32": _changed("test", 1, _with(3, 1e300)),
    "train has 60 inputs, but 59 targets": _changed("train", 1, lambda y: y[:-1]),
    "cannot be evaluated on its test examples": _changed("test", 0, lambda x: x[:, :2]),
    "returns a tuple. Return": {"data": tuple(make_data())},
    "one client per example": {"data": make_data()._replace(train_clients=[0, 1])},
    r"train_clients\[0\] is None": {"data": make_data()._replace(train_clients=[None] * 60)},
    "test_clients requires": {"data": make_data()._replace(train_clients=None)},
    "one loss per example": {"loss_fn": lambda out, y: (out[1] - y).mean(), "metrics": ()},
    "fails on the inputs": {"model": nn.Embed(3, 2)},
    "is the class Net": {"model": Net},
    "needs initial parameters": {"model": lambda w, x: x @ w},
    "has no loss_fn, so it is a classification task": {"loss_fn": None, "metrics": ()},
    "must state their direction": {"metrics": ["error"]},
    "metric mine has no function": _metric(None),
    "returns an array": _metric(lambda outputs, targets: targets),
    "untrained model is not finite": {"loss_fn": lambda _, y: y * np.nan, "metrics": ()},
    "are -1 and 1": {"model": nn.Dense(2), "loss_fn": None, "metrics": ()}
    | {"data": tasks.TaskData((np.ones((20, 3)), np.arange(20) % 2 * 2 - 1))},
}


@pytest.mark.parametrize("message", MALFORMED)
def test_a_malformed_task_is_refused_before_training(register, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.prepare(register(**MALFORMED[message]))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"agents": 5}, "4 clients, but there are 5 agents"),
        ({"partition": "dirichlet"}, "needs one class label per example"),
        ({"model": "resnet8"}, "applies only to image datasets"),
        ({"norm": "group"}, "applies only to image datasets"),
        ({"label_smoothing": 0.1}, "built-in cross-entropy"),
        ({"task": "hart"}, "did you mean 'heart'"),
    ],
)
def test_settings_that_do_not_fit_are_refused(register, settings, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.prepare(register().replace(**settings))


def test_fedavg_weights_clients_by_size_and_reports_an_unfinished_round(register, capsys):
    config = register(model=lambda w, x: (x, x @ w), params=jnp.zeros(3), metrics=())
    config = config.replace(algorithm="fedavg", topology="star", hparam=("weighting=samples",))
    config = config.replace(batch_size=40, steps_per_epoch=3, epochs=1, local_steps=2)
    result = ccl_jax.train(config.replace(schedule="constant", weight_decay=0), save=False)

    (x, y), _, clients, _ = make_data()
    expected = np.zeros(3)
    for name, size in TRAIN_SIZES.items():
        w, rows = np.zeros(3), clients == name
        for _ in range(2):
            w -= 0.1 * 2 * x[rows].T @ (x[rows] @ w - y[rows]) / size
        expected += w * size / len(x)
    np.testing.assert_allclose(result.consensus["params"], expected, atol=1e-6)
    assert "The last 1 of 3 steps do not complete a round" in capsys.readouterr().err
