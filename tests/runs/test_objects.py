"""`train` with arrays, modules, optimizers and graphs in place of names."""

import json
import pickle
from pathlib import Path

import jax
import networkx as nx
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax
from ccl_jax import Config, models
from ccl_jax.data import datasets
from ccl_jax.runs.adapters.images import in_memory
from ccl_jax.runs.preparation import python_objects
from experiments import export, predict

CONFIG = Config(agents=2, partition="iid", epochs=2, devices=1, quiet=True, figures=False)
VECTORS = np.random.default_rng(0).normal(size=(160, 4))
LABELS = (VECTORS[:, 0] > 0).astype(int)
PIXELS = np.clip(128 + 40 * VECTORS, 0, 255).astype(np.uint8).reshape(-1, 2, 2)


class LinenNet(nn.Module):
    num_classes: int = 2
    dtype: type = np.float32

    @nn.compact
    def __call__(self, x):
        features = nn.tanh(nn.Dense(6, name="hidden")(x.reshape(len(x), -1)))
        return features, nn.Dense(self.num_classes, name="head")(features)


class NnxNet(nnx.Module):
    def __init__(self, num_classes, rngs):
        self.layers = nnx.Sequential(
            nnx.Linear(4, 6, rngs=rngs), nnx.BatchNorm(6, momentum=0.5, rngs=rngs), nnx.tanh
        )
        self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.head = nnx.Linear(6, num_classes, rngs=rngs)

    def __call__(self, x):
        features = self.layers(x.reshape(len(x), -1))
        return features, self.head(self.dropout(features))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(models.MODELS, "linen-net", LinenNet)


def assert_equal_trees(one, other):
    jax.tree.map(np.testing.assert_array_equal, one, other)


def test_objects_train_exactly_like_the_names_that_they_replace(tmp_path):
    np.savez("data.npz", x=PIXELS, y=LABELS)
    config = CONFIG.replace(agents=4, batch_size=8, lambda_m=0.1, lambda_d=0.1)
    named = config.replace(dataset="npz", data_dir="data.npz", model="linen-net")
    expected = ccl_jax.train(named.replace(schedule="constant", lr=0.05, workdir="named"))
    files = sorted(tmp_path.rglob("*"))
    objects = {"model": LinenNet(), "topology": nx.cycle_graph(4)}
    result = ccl_jax.train(
        config, (PIXELS, LABELS), schedule=optax.constant_schedule(0.05), **objects
    )
    assert_equal_trees(result.params, expected.params)
    assert_equal_trees(result.params, ccl_jax.load_run("named").agents["params"])
    assert (result["dataset"], result["model"]) == ("in-memory", "object:LinenNet")
    assert sorted(tmp_path.rglob("*")) == files
    assert result.run.config.compile_cache == "none"
    assert type(pickle.loads(pickle.dumps(result))) is dict


@pytest.mark.slow
def test_an_optax_optimizer_takes_its_own_steps():
    # One agent with one batch per epoch, so the run is Optax's own loop.
    module, optimizer = LinenNet(), optax.adam(optax.linear_schedule(0.1, 0.01, 3))
    config, data = CONFIG.replace(agents=1, batch_size=160), (VECTORS, LABELS, -VECTORS, LABELS)
    params = ccl_jax.train(config, data, model=module, optimizer=optax.sgd(0.0)).consensus["params"]
    result = ccl_jax.train(config.replace(epochs=3), data, model=module, optimizer=optimizer)

    def loss(params):
        logits = module.apply({"params": params}, VECTORS)[1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, LABELS).mean()

    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        state = optimizer.init(params)
        for _ in range(3):
            updates, state = jax.jit(optimizer.update)(jax.jit(jax.grad(loss))(params), state)
            params = optax.apply_updates(params, updates)
    for found, expected in zip(*map(jax.tree.leaves, (result.params, params)), strict=True):
        np.testing.assert_allclose(found[0], expected, atol=1e-5)


@pytest.mark.parametrize("algorithm", ["tree-all-reduce", "diloco"])
def test_an_optax_optimizer_accepts_a_weighting(algorithm):
    config = CONFIG.replace(algorithm=algorithm, hparam=("weighting=agents",))
    config, objects = python_objects.collect(config, None, optax.sgd(0.1), None, None)
    assert python_objects.placeholders(config) == ["optimizer"]
    assert objects.make_algorithm(config).hyperparameters["weighting"] == "agents"


def test_an_nnx_module_is_trained_resumed_loaded_and_updated():
    module = NnxNet(2, nnx.Rngs(0))
    before = jax.device_get(nnx.to_pure_dict(nnx.state(module, nnx.Param)))
    data = (VECTORS, np.array(["no", "yes"])[LABELS])
    objects = {"model": module, "optimizer": optax.adam(0.05), "topology": nx.path_graph(2)}
    config = CONFIG.replace(workdir="run", batch_size=8, lambda_m=0.1)
    ccl_jax.train(config, data, **objects)
    result = ccl_jax.train(config.replace(epochs=4, resume=True), data, **objects)
    assert result["consensus_accuracy"] > 0.85 and len(result.history) == 4
    assert_equal_trees(nnx.to_pure_dict(nnx.state(module, nnx.Param)), before)
    assert np.abs(result.consensus["state"]["layers"]["layers"][1]["mean"]).max() > 0

    ended = ccl_jax.train(result.run.config.replace(resume=True), data, **objects)
    assert_equal_trees(ended.run.agents, result.run.agents)
    assert ended.run.dataset.class_names == ("no", "yes")
    nnx.update(module, *result.consensus.values())
    module.eval()
    np.testing.assert_allclose(module(VECTORS)[1], ended.run.logits(VECTORS), atol=1e-5)
    with pytest.raises(ValueError, match=r"load_run\(directory, model=module\)"):
        ccl_jax.load_run("run")
    with pytest.raises(ValueError, match="given its model and optimizer and topology in Python"):
        ccl_jax.train(result.run.config.replace(resume=True), data)


def test_a_stored_run_refuses_other_objects():
    config, data = CONFIG.replace(workdir="run"), (VECTORS, LABELS)

    def train(config, width=2, optimizer=optax.sgd, rate=0.1):
        model = nn.Sequential([nn.Dense(width), lambda x: (x, x[:, :2])])
        return ccl_jax.train(config, data, model=model, optimizer=optimizer(rate))

    steps = train(config)["steps"]
    for epochs in (2, 4):  # The finished run, and its extension.
        resumed = config.replace(resume=True, epochs=epochs)
        for changes in ({"optimizer": optax.sign_sgd}, {"rate": 0.2}):
            with pytest.raises(ValueError, match="another optimizer"):
                train(resumed, **changes)
        with pytest.raises(ValueError, match="another model"):
            train(resumed, width=3)
    assert train(resumed)["steps"] == 2 * steps


def test_a_registered_nnx_class_trains_and_predict_asks_for_images(capsys, registries):
    models.register("nnx-net")(NnxNet)
    result = ccl_jax.train(CONFIG.replace(model="nnx-net", workdir="run"), (PIXELS, LABELS))
    assert predict.main(["predict", "--run=run"]) == 2
    assert "trained on arrays in memory" in capsys.readouterr().err
    np.savez("new.npz", images=PIXELS[:5])
    assert predict.main(["predict", "--run=run", "--images=new.npz"]) == 0
    classes = [line.split(",")[1] for line in capsys.readouterr().out.splitlines()[1:]]
    assert classes == list(map(str, result.predict(PIXELS[:5]).argmax(-1).tolist()))
    assert export.main(["export", "--run=run", "--format=npz"]) == 0
    with np.load("run/export/consensus.npz") as exported:
        assert exported["params/layers/layers/0/kernel"].shape == (4, 6)

    # A run of an earlier release has the default dataset in its settings.
    stored = json.loads(Path("run/config.json").read_text())
    Path("run/config.json").write_text(json.dumps(stored | {"dataset": "digits"}))
    assert predict.main(["predict", "--run=run"]) == 2
    assert "trained on arrays in memory" in capsys.readouterr().err


def test_a_registered_nnx_class_is_initialized_from_the_key(registries):
    models.register("nnx-net")(NnxNet)
    model = models.make("nnx-net", 3)
    one, other = (models.init(model, jax.random.key(k), (2, 2, 1))[0]["head"] for k in (0, 1))
    assert one["kernel"].shape == (6, 3) and not np.array_equal(one["kernel"], other["kernel"])


def test_an_nnx_model_reads_exported_variables_whose_list_indices_are_strings():
    class Deep(nnx.Module):
        def __init__(self, rngs):
            self.layers = nnx.Sequential(*(nnx.Linear(4, 4, rngs=rngs) for _ in range(11)))

        def __call__(self, x):
            return x, self.layers(x)

    module = Deep(nnx.Rngs(0))
    model = python_objects.as_model(module)
    layers = model.init(jax.random.key(0), VECTORS)["params"]["layers"]["layers"]
    exported = {"params": {"layers": {"layers": {str(k): layers[k] for k in layers}}}}
    np.testing.assert_array_equal(model.apply(exported, VECTORS)[1], module(VECTORS)[1])


def test_a_prepared_run_names_only_the_dataset_that_it_was_given():
    config = CONFIG.replace(model="linen-net")
    assert (
        ccl_jax.prepare(config, in_memory.as_dataset((PIXELS, LABELS))).config.dataset
        == "in-memory"
    )
    assert ccl_jax.prepare(config, datasets.load("digits")).config.dataset == "digits"


@pytest.mark.parametrize(
    ("changes", "arguments", "message"),
    [
        ({}, {"data": (VECTORS, VECTORS[:9], LABELS, LABELS[:9])}, "x_train has shape"),
        ({}, {"data": VECTORS}, "of an unknown form"),
        ({}, {"data": (VECTORS * np.nan, LABELS)}, r"x_train has nan at the position \[0, 0\]"),
        ({}, {"data": (VECTORS * 1e300, LABELS)}, "does not fit in float32"),
        ({}, {"data": (PIXELS, LABELS, PIXELS / 255, LABELS)}, "both as floats"),
        ({}, {"data": (VECTORS, LABELS)}, "digits-cnn reads images"),
        ({}, {"data": (VECTORS, LABELS), "model": LinenNet(5)}, "returns 5 logits"),
        ({}, {"model": LinenNet}, "the class LinenNet"),
        ({}, {"optimizer": optax.adam}, "Pass an Optax optimizer"),
        ({}, {"optimizer": optax.lbfgs()}, "needs more than the gradient"),
        ({"lr": 0.3}, {"optimizer": optax.sgd(0.1)}, "lr=0.3 has no effect"),
        ({"algorithm": "dsgd"}, {"optimizer": optax.sgd(0.1)}, "its own update rule"),
        ({}, {"topology": nx.cycle_graph(5)}, "the graph has 5 nodes"),
        ({"workdir": "run"}, {"save": False}, "the Config sets workdir"),
        ({"dataset": "in-memory"}, {}, "Pass the same arrays again"),
        ({"model": LinenNet()}, {}, r"ccl_jax.train\(config, model=...\)"),
    ],
)
def test_bad_input_gets_a_message(changes, arguments, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        ccl_jax.train(CONFIG.replace(**changes), **arguments)
    assert not any(tmp_path.iterdir())


def test_an_embedding_receives_integer_tokens():
    class Model(nn.Module):
        @nn.compact
        def __call__(self, tokens):
            features = nn.Embed(300, 8)(tokens)[:, 0]
            return features, nn.Dense(2)(features)

    tokens = np.random.default_rng(0).integers(290, 300, (200, 3))
    config = ccl_jax.Config(agents=2, devices=1, partition="iid", epochs=20, lr=0.3, quiet=True)
    result = ccl_jax.train(config, (tokens, tokens[:, 0] % 2), model=Model())
    np.testing.assert_array_equal(result.predict(tokens).argmax(axis=1), tokens[:, 0] % 2)
    with pytest.raises(ValueError, match="accepts only integer inputs"):
        ccl_jax.train(config, (tokens / 2, tokens[:, 0] % 2), model=Model())
    tokens[17, 0] = 300
    with pytest.raises(ValueError, match="not finite on row 17 of x_train"):
        ccl_jax.train(config, (tokens, tokens[:, 0] % 2), model=Model())
    data = (tokens[100:], tokens[100:, 0] % 2, tokens[10:100], tokens[10:100, 0] % 2)
    with pytest.raises(ValueError, match="not finite on row 7 of x_test"):
        ccl_jax.train(config, data, model=Model())
