"""The trainer, the library and both kinds of site return the same weights and the same scores."""

import jax
import numpy as np
import optax
import pytest
from flax import linen as nn
from sklearn import metrics as sklearn_metrics

import ccl_jax
from ccl_jax.data import image_readers
from ccl_jax.runs.adapters.images import in_memory
from ccl_jax.runs.adapters.images.model import binder
from ccl_jax.sites.images import scoring
from ccl_jax.training import evaluator, metrics
from ccl_jax.training.evaluation import Agents, Evaluation
from tests.support import array_sites, real_sites

INPUTS, CLASSES = 6, 4
RING = ccl_jax.graphs.make("ring", 3)


class Net(nn.Module):
    @nn.compact
    def __call__(self, x):
        features = nn.tanh(nn.Dense(5)(x.reshape(len(x), -1)))
        return features, nn.Dense(CLASSES)(features)


def apply_fn(params, x):
    return Net().apply({"params": params}, x)


def examples(rng, count):
    x = rng.normal(size=(count, 1, 1, INPUTS)).astype(np.float32)
    return x, (x[:, 0, 0, :CLASSES] + rng.normal(size=(count, CLASSES))).argmax(axis=1)


def by_hand(params, x, y):
    first, last = params["Dense_0"], params["Dense_1"]
    features = np.tanh(
        np.float64(x[:, 0, 0]) @ np.asarray(first["kernel"]) + np.asarray(first["bias"])
    )
    logits = features @ np.asarray(last["kernel"]) + np.asarray(last["bias"])
    predictions, classes = logits.argmax(axis=1), np.unique(y)
    recall = sklearn_metrics.recall_score(y, predictions, labels=classes, average="macro")
    return {
        "accuracy": np.mean(predictions == y),
        "loss": np.mean(np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(y)), y]),
        "balanced_accuracy": recall if len(classes) > 1 else np.nan,
        "largest": logits.max(),
    }


def assert_scores(found, expected, names=("accuracy", "loss", "balanced_accuracy")):
    found = {x: np.nan if found[x] is None else found[x] for x in names}  # JSON has no NaN.
    assert found == pytest.approx({x: expected[x] for x in names}, rel=1e-5, nan_ok=True)


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("seed", range(2))
def test_one_model_has_the_same_scores_everywhere(seed, tmp_path, monkeypatch):
    monkeypatch.setitem(metrics.REGISTRY, "largest", lambda logits, labels: logits.max())
    rng = np.random.default_rng(seed)
    sizes = [int(rng.integers(30, 60)), int(rng.integers(5, 20)), 1]
    x, y = examples(rng, sum(sizes))
    shards = np.split(np.arange(len(y)), np.cumsum(sizes)[:-1])
    params = Net().init(jax.random.key(seed), x[:1])["params"]
    stacked, expected = ccl_jax.replicate(params, 3), by_hand(params, x, y)
    at_sites = [by_hand(params, x[rows], y[rows]) for rows in shards]

    init, step = ccl_jax.make_train_step(apply_fn, RING, optax.sgd(0.0))
    size, names = int(rng.integers(3, 20)), ["balanced_accuracy", "largest"]
    scores = ccl_jax.evaluate(step, init(params, x[:1]), (x, y), batch_size=size, metrics=names)
    assert_scores(scores, expected, expected)

    _, test = image_readers.examples_of(in_memory.as_dataset((x, y, x, y), separates=False))
    tested = evaluator.Tested(binder(Net()))
    on_all = evaluator.Evaluator(tested, (params, {}), (), test, names, size)
    summary = Evaluation(on_all, (), Agents(range(3)))((stacked, {}))
    assert_scores({name: summary[f"local_{name}_mean"] for name in expected}, expected, expected)
    assert summary["consensus_loss"] == pytest.approx(expected["loss"], rel=1e-5)

    # The keys of image sites weight the sites equally.
    at_each = scoring.SiteEvaluation(
        {k: on_all.on(x, 2 if k == 1 else None) for k, x in enumerate(shards)}
    )
    summary = at_each((stacked, {}))
    means = {name: np.nanmean([site[name] for site in at_sites]) for name in expected}
    assert_scores({name: summary[f"local_{name}_mean"] for name in means}, means, means)
    for site, scores in enumerate(at_sites):
        assert summary[f"consensus_accuracy_site_{site}"] == pytest.approx(scores["accuracy"])

    def validate(site):
        rows = shards[array_sites.NAMES.index(site)]
        options = {"data": (x, y), "validation": (x[rows], y[rows]), "steps": 1, "progress": False}
        program = (step, params, (array_sites.X, array_sites.Y))
        result = array_sites.train(
            program, tmp_path, site, validation_metrics="balanced_accuracy", **options
        )
        return result.summary["validation"]

    real_sites.write_site_file(tmp_path, array_sites.NAMES)
    for validation, scores in zip(array_sites.at_all_sites(validate), at_sites, strict=True):
        assert_scores(validation["pooled"], expected)
        assert_scores(validation["local"], scores)


def schedule_free_config(**settings):
    usual = {"agents": 4, "partition": "iid", "epochs": 2, "quiet": True, "figures": False}
    return ccl_jax.Config(**usual | settings)


@pytest.mark.slow_except("optax")
@pytest.mark.parametrize("algorithm", ["optax", "tree-all-reduce"])
def test_the_trainer_returns_the_average_of_a_schedule_free_optimizer(algorithm, tmp_path, capsys):
    rng = np.random.default_rng(0)
    data = (*examples(rng, 256), *examples(rng, 50))
    optimizer = optax.contrib.schedule_free_sgd(1.0)
    config = schedule_free_config(algorithm=algorithm, workdir=str(tmp_path / "run"))
    result = ccl_jax.train(config, data, model=Net(), optimizer=optimizer)
    assert ("Use only the consensus model" in capsys.readouterr().err) == (algorithm == "optax")

    checkpoints = ccl_jax.runs.checkpoints.Checkpoints(tmp_path / "run/checkpoints")
    stored = checkpoints.arrays(result["steps"])
    loaded = ccl_jax.load_run(tmp_path / "run", model=Net())
    for path, returned in jax.tree.leaves_with_path(result.params):
        name = jax.tree_util.keystr(path)
        (z,) = (x for key, x in stored.items() if key.endswith(f".z{name}"))
        average = (stored[f".params{name}"] - 0.1 * z) / 0.9
        assert np.abs(average - stored[f".params{name}"]).max() > 1e-3
        np.testing.assert_allclose(returned, average, atol=1e-5)
    array_sites.assert_close(loaded.agents["params"], result.params, atol=1e-6)
    losses = [
        by_hand(jax.tree.map(lambda x, k=k: x[k], result.params), *data[2:]) for k in range(4)
    ]
    assert result["local_loss_mean"] == pytest.approx(
        np.mean([x["loss"] for x in losses]), rel=1e-5
    )


def test_the_final_merge_gives_all_agents_the_mean_of_the_schedule_free_averages():
    data = examples(np.random.default_rng(0), 256)

    def train(final_merge):
        config = schedule_free_config(final_merge=final_merge)
        optimizer = optax.contrib.schedule_free_sgd(1.0)
        return ccl_jax.train(config, data, model=Net(), optimizer=optimizer).params

    array_sites.assert_close(train(True), ccl_jax.replicate(ccl_jax.consensus(train(False)), 4))


@pytest.mark.parametrize("spmd", ["shard_map", "pmap"])
def test_a_sharded_step_is_evaluated_like_its_original(spmd):
    x, y = examples(np.random.default_rng(0), 32)
    graph, optimizer = ccl_jax.graphs.make("ring", 4), optax.contrib.schedule_free_sgd(0.5)
    init, step = ccl_jax.make_train_step(apply_fn, graph, optimizer)
    sharded = ccl_jax.shard_step(step, 2, spmd=spmd)
    state = init(Net().init(jax.random.key(0), x[:1])["params"], x[:1])
    for batch in ccl_jax.batches(x, y, np.arange(32).reshape(4, 8), 2):
        state, _ = sharded(state, batch)
    weights = jax.device_get(ccl_jax.evaluation_params(sharded, state))
    expected = by_hand(jax.tree.map(lambda leaf: leaf.mean(axis=0), weights), x, y)
    assert_scores(ccl_jax.evaluate(sharded, state, (x, y), metrics="balanced_accuracy"), expected)
    assert not np.allclose(weights["Dense_1"]["kernel"], state.params["Dense_1"]["kernel"])


def test_a_flattened_schedule_free_optimizer_is_refused_before_training():
    optimizer = optax.flatten(optax.contrib.schedule_free_sgd(0.5))
    init, _ = ccl_jax.make_train_step(lambda w, x: (x, x @ w), RING, optimizer)
    with pytest.raises(ValueError, match=r"optax\.flatten"):
        init(np.eye(2, dtype=np.float32), np.ones((1, 2), "f4"))
