"""A task with privacy, an earlier model, `predict`, `export`, and its own validation examples."""

import csv
import json

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax
from ccl_jax import tasks
from ccl_jax.runs import api, trainer
from experiments import cli, export, predict, train
from tests.tasks.conftest import make_data

RNG = np.random.default_rng(0)
X = RNG.normal(size=(60, 3))
Y = X.argmax(axis=1)
X_TEST = 2 * X  # It has the same labels.
CLIENTS = np.repeat(["a", "b"], [40, 20])
GROUPS = np.arange(60) // 4


def command(*flags):
    return cli.run_main(train.main, train.DEFAULTS, None, ["train", "--nofigures", *flags])


@pytest.fixture
def classifier(register):
    """Registers a classifier that returns only its logits."""

    def registered(model=None, metrics=("accuracy",), **data):
        data = tasks.TaskData((X, Y), train_clients=CLIENTS, **data)
        config = register(data, model=model or nn.Dense(3), loss_fn=None, metrics=metrics)
        return config.replace(agents=2)

    return registered


def test_the_neutral_command_has_an_agent_for_each_client(register, tmp_path, capsys):
    register()
    assert command("--task=toy", "--epochs=1", f"--workdir={tmp_path}") == 0
    assert ccl_jax.load_run(tmp_path).config.agents == 4
    assert command(f"--workdir={tmp_path}", "--resume", "--epochs=2") == 0
    assert ccl_jax.load_run(tmp_path).row["epoch"] == 2
    assert command() == 2 and "There are no data" in capsys.readouterr().err


def test_a_classifier_may_return_only_its_logits(classifier):
    def share_of_class_0(logits, labels):
        return np.mean(logits.argmax(axis=1) == 0)

    metric = ccl_jax.Metric("share", share_of_class_0, higher_is_better=True)
    config = classifier(test=(X_TEST, Y), metrics=["accuracy", "auc", metric])
    result = ccl_jax.train(config.replace(epochs=20), save=False)
    predicted = result.predict(X_TEST).argmax(axis=1)
    assert result["consensus_accuracy"] == pytest.approx(np.mean(predicted == Y))
    assert result["consensus_accuracy"] > 0.85
    assert result["consensus_share"] == pytest.approx(np.mean(predicted == 0))
    with pytest.raises(ValueError, match="need features, but the model returns only logits"):
        ccl_jax.prepare(config.replace(lambda_m=0.1))


def test_no_split_divides_a_group(classifier):
    config = classifier(
        train_groups=np.where(GROUPS == 12, 0, GROUPS)
    )  # Both clients have group 0.
    test = ccl_jax.prepare(config).dataset.test
    for seed in range(5):
        dataset = ccl_jax.prepare(config.replace(validation=0.4, seed=seed)).dataset
        parts = [set(split.groups) for split in (dataset.train, dataset.test, test)]
        assert all(parts) and sum(map(len, parts)) == len(set().union(*parts)) == 14


def test_validation_uses_the_examples_of_the_task(classifier):
    config = classifier(test=(X_TEST[:9], Y[:9]), validation=(-X[:7], Y[:7]))
    result = ccl_jax.train(config.replace(validation=0.2), save=False)
    log_probabilities = np.asarray(jax.nn.log_softmax(result.predict(-X[:7])))
    assert result["consensus_loss"] == pytest.approx(
        -log_probabilities[np.arange(7), Y[:7]].mean(), 1e-5
    )
    assert (result["samples_per_agent_min"], result["samples_per_agent_max"]) == (20, 40)
    assert ccl_jax.prepare(config).problem.test.size == 9


@pytest.mark.parametrize("groups", [None, GROUPS])
def test_a_private_task_takes_the_steps_of_the_library(groups, classifier):
    config = classifier(test=(X_TEST, Y), train_groups=groups)
    config = config.replace(dp_epsilon=2, dp_secret=False, dp_sample_rate=0.5, schedule="constant")
    run, result = ccl_jax.prepare(config), ccl_jax.train(config, save=False)
    assert run.privacy.dataset_size == (40 if groups is None else 10)
    assert result["privacy"]["epsilon"] == 2 and not result["privacy"]["private"]
    assert "preprocessing that combines examples" in result["privacy"]["statement"]

    model, params, _ = tasks.get("toy").init(jax.random.key(0), X[:1])
    ring = ccl_jax.graphs.make("ring", 2)
    init, step = ccl_jax.make_train_step(model, ring, learning_rate=0.1, privacy=run.privacy)
    state, shards = init(params, X[:1]), [range(40), range(40, 60)]
    batches = ccl_jax.private_batches(X, Y, shards, run.privacy, groups=groups, seed=0)
    for _ in range(run.steps):
        state, _ = jax.jit(step)(state, next(batches))
    np.testing.assert_allclose(result.params["kernel"], state.params["kernel"], atol=1e-5)


def test_no_group_influences_which_others_a_private_run_holds_out(register):
    def training_rows(kept):
        data = tasks.TaskData((X[kept], Y[kept]), train_groups=kept // 2)
        config = register(data).replace(dp_epsilon=2, validation=0.3)
        return set(kept[api.read(config).select(config.split_rules()).train.rows])

    everything = training_rows(np.arange(60))
    assert 20 < len(everything) < 48  # The mean is 60 * 0.8 * 0.7.
    for group in range(15):
        kept = np.flatnonzero(group != GROUPS)
        assert training_rows(kept) == everything.intersection(kept)


def test_a_label_changes_no_size_and_one_example_of_a_private_split(register):
    def training_rows(changed):
        labels = np.where(np.arange(60) == changed, Y[:60] == 0, Y[:60])
        config = register(tasks.TaskData((X[:60], labels))).replace(dp_epsilon=2, validation=0.25)
        return set(api.read(config).select(config.split_rules()).train.rows)

    before = training_rows(None)
    for changed in range(20):
        after = training_rows(changed)
        assert len(after) == 60 * 0.8 * 0.75 and len(after - (before - {changed})) <= 1


def test_secret_noise_differs_between_runs(classifier, tmp_path, capsys):
    config = classifier().replace(dp_epsilon=2)
    first, second = (ccl_jax.train(config.replace(workdir=f"{tmp_path}/{k}")) for k in range(2))
    assert not np.allclose(first.params["kernel"], second.params["kernel"])
    assert ccl_jax.load_run(tmp_path / "0").privacy.private
    assert any("training example" in note for note in trainer.notes(ccl_jax.prepare(config)))

    # An earlier release held out other examples, on which the model must not be tested.
    assert predict.main(["predict", f"--run={tmp_path}/0"]) == 0
    settings = json.loads((tmp_path / "0/config.json").read_text())
    settings["made_with"]["format"] = 8
    (tmp_path / "0/config.json").write_text(json.dumps(settings))
    assert predict.main(["predict", f"--run={tmp_path}/0"]) == 2
    assert "holds out other examples" in capsys.readouterr().err


def test_privacy_refuses_what_it_cannot_cover(register):
    def centred_error(outputs, targets):
        return (outputs[1] - outputs[1].mean() - targets) ** 2

    config = register(loss_fn=centred_error, metrics=()).replace(dp_epsilon=1)
    with pytest.raises(ValueError, match="compares the examples of a batch"):
        ccl_jax.prepare(config)
    data = make_data()
    register(data._replace(train=(*data.train, np.ones(60))))
    with pytest.raises(ValueError, match="has weights, but privacy clips"):
        ccl_jax.prepare(config)
    register()
    with pytest.raises(ValueError, match="Return train_groups"):
        ccl_jax.prepare(config.replace(dp_unit="patient"))
    with pytest.raises(ValueError, match="Remove `steps_per_epoch`"):
        config.replace(steps_per_epoch=3)


class WithState(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.layers = nnx.List([nnx.Linear(3, 3, param_dtype=jnp.bfloat16, rngs=rngs)])
        self.dropout = nnx.Dropout(0.1, rngs=rngs)

    def __call__(self, x):
        return self.layers[0](self.dropout(x).astype(jnp.bfloat16))


@pytest.mark.parametrize("model", [nn.Dense(3), WithState()])
def test_a_run_starts_from_an_earlier_run_or_its_export(model, classifier, tmp_path):
    config = classifier(model)
    first = ccl_jax.train(config.replace(workdir=str(tmp_path)))
    assert export.main(["export", f"--run={tmp_path}", "--format=npz"]) == 0
    for path in (tmp_path, tmp_path / "export/consensus.npz"):
        unchanged = config.replace(init_from=str(path), lr=1e-12, seed=5)
        second = ccl_jax.train(unchanged, save=False)
        np.testing.assert_allclose(second.predict(X), first.predict(X), atol=1e-6)
    with pytest.raises(ValueError, match="Pass a run of a task with the same model"):
        ccl_jax.train(classifier(nn.Dense(4)).replace(init_from=str(path)), save=False)


def test_the_printed_code_of_an_export_predicts(register, tmp_path, capsys):
    result = ccl_jax.train(register().replace(workdir=str(tmp_path)))
    assert export.main(["export", f"--run={tmp_path}", "--format=safetensors", "--agent=1"]) == 0
    lines, names = capsys.readouterr().out.splitlines(), {"inputs": X}
    exec("\n".join([lines[3], lines[5]]), names)
    np.testing.assert_allclose(names["outputs"][1], result.predict(X, agent=1)[1], atol=1e-6)
    about = json.loads((tmp_path / "export/agent-1.safetensors.json").read_text())
    assert (about["task"], about["inputs"]) == ("toy", {"inputs": ["float32", "examples", 3]})
    assert export.main(["export", f"--run={tmp_path}", "--format=pytorch"]) == 2


def test_predict_reads_and_writes_arrays(classifier, tmp_path, capsys):
    result = ccl_jax.train(classifier().replace(workdir=str(tmp_path)))
    flags = ["predict", f"--run={tmp_path}"]
    assert predict.main(flags) == 0
    assert f"{100 * result['consensus_accuracy']:.2f}" in capsys.readouterr().out

    np.savez(tmp_path / "x.npz", X[:37])
    flags.append(f"--inputs={tmp_path}/x.npz")
    for name in ("y.npz", "y.csv"):
        assert predict.main([*flags, f"--output={tmp_path / name}"]) == 0
    logits = result.predict(X[:37])
    np.testing.assert_allclose(np.load(tmp_path / "y.npz")["logits"], logits, atol=1e-6)
    assert np.load(tmp_path / "y.npz").files == ["class", "probabilities", "logits"]
    rows = list(csv.DictReader((tmp_path / "y.csv").read_text("utf-8-sig").splitlines()))
    assert [int(row["class"]) for row in rows] == logits.argmax(axis=1).tolist()

    for arrays, message in (
        ({"inputs": X[:, :2]}, "Pass an array [examples, 3]"),
        ({"inputs": X * [1, np.nan, 1]}, "has nan at the position [0, 1]"),
        ({"x": X, "y": Y}, "has no array inputs"),
    ):
        np.savez(tmp_path / "x.npz", **arrays)
        assert predict.main(flags) == 2 and message in capsys.readouterr().err


def test_a_run_refuses_tables_whose_columns_have_changed(register, tmp_path, capsys):
    def with_columns(names):
        data = tasks.TaskData((pd.DataFrame(X, columns=list(names)), Y))
        return register(data, model=nn.Dense(3), loss_fn=None, metrics=())

    ccl_jax.train(with_columns("abc").replace(workdir=str(tmp_path)))
    assert export.main(["export", f"--run={tmp_path}", "--format=npz"]) == 0
    config, message = with_columns("acb"), "Column 1 of inputs is c, but it was b"
    with pytest.raises(ValueError, match=message):
        ccl_jax.load_run(tmp_path).predict(pd.DataFrame(X, columns=list("acb")))
    for path in (tmp_path, tmp_path / "export/consensus.npz"):
        with pytest.raises(ValueError, match=message):
            ccl_jax.train(config.replace(init_from=str(path)), save=False)
    assert predict.main(["predict", f"--run={tmp_path}"]) == 2
    assert message in capsys.readouterr().err


def test_predict_names_a_row_without_a_result(register, tmp_path, capsys):
    config = register(tasks.TaskData((Y, Y)), model=nn.Embed(3, 3), loss_fn=None, metrics=())
    ccl_jax.train(config.replace(workdir=str(tmp_path)))
    np.savez(tmp_path / "x.npz", inputs=[0, 1, 30])
    assert predict.main(["predict", f"--run={tmp_path}", f"--inputs={tmp_path}/x.npz"]) == 2
    assert "output for row 2 is NaN" in capsys.readouterr().err
