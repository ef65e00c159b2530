"""Runs with `personalize`: their scores, their files, and the commands that select a personal model."""

import dataclasses
import json

import jax
import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.runs import api
from ccl_jax.runs.personal import note_if_memorized
from ccl_jax.runs.reporting.personal import describe, describe_choices
from experiments import export, predict
from experiments.study import catalogue, records
from tests.support import tiny_main  # noqa: F401 (registers the model mlp)

IMAGES = ccl_jax.Config(model="mlp", agents=4, alpha=0.3, epochs=1, quiet=True, figures=False)
OFFSETS = {"a": 1.0, "b": -1.0, "c": 0.0}
SIZES = {"a": 200, "b": 60, "c": 5}


def examples(seed):
    clients = np.repeat(list(SIZES), list(SIZES.values()))
    x = np.random.default_rng(seed).normal(size=(len(clients), 2))
    return (x, x @ [3, 4] + [OFFSETS[client] for client in clients]), clients


@pytest.fixture
def task(registries):
    def read(data_dir):
        (train, train_clients), (test, test_clients) = examples(0), examples(1)
        return ccl_jax.tasks.TaskData(train, test, train_clients, test_clients)

    ccl_jax.tasks.register("lines", model=nn.Dense(1), loss_fn=lambda z, y: (z[:, 0] - y) ** 2)(
        read
    )
    return IMAGES.replace(task="lines", agents=3, algorithm="tree-all-reduce", lr=0.02, epochs=10)


def test_the_scores_of_a_task_equal_those_of_its_predictions(task):
    result = ccl_jax.train(task.replace(personalize=True), save=False)
    (x, y), clients = examples(1)
    is_own = clients == np.array(list(SIZES))[:, None]
    for prefix, run in (("own", result.run), ("personal", result.personal)):
        errors = np.stack([(run.predict(x, agent)[:, 0] - y) ** 2 for agent in range(3)])
        on_own, on_others = (np.average(errors, 1, where) for where in (is_own, ~is_own))
        expected = [errors[is_own].mean(), on_own.mean(), on_own.max(), on_others.mean()]
        found = [result[f"{prefix}_loss_{key}"] for key in ("pooled", "mean", "worst", "others")]
        np.testing.assert_allclose(found, expected, rtol=1e-3, atol=1e-6)
        key = "loss" if prefix == "own" else "personal_loss"
        by_client = [result["clients"][name][key] for name in SIZES]
        np.testing.assert_allclose(by_client, on_own, rtol=1e-3, atol=1e-6)
    assert result["personal_loss_pooled"] < 0.1 * result["own_loss_pooled"]
    assert result["personalization"]["fine_tuning"][2] == 0  # This client has five examples.
    with pytest.raises(ValueError, match="Pass an agent from 0 to 2"):
        result.personal.predict(x)


def test_the_choice_does_not_see_the_test_images():
    dataset = api.divide(IMAGES).dataset
    other = dataclasses.replace(dataset, test_labels=dataset.test_labels[::-1].copy())
    first, second = (ccl_jax.train(IMAGES.replace(personalize=True), x) for x in (dataset, other))
    jax.tree.map(np.testing.assert_array_equal, first.personal.agents, second.personal.agents)


@pytest.mark.slow
def test_a_finished_run_gets_the_same_personal_models_later(tmp_path, capsys):
    config = IMAGES.replace(workdir=str(tmp_path), feature_shift=("rotation:0.05",), devices=2)
    at_once = ccl_jax.train(config.replace(workdir=None, personalize=True), save=False)
    before = ccl_jax.train(config)
    with pytest.raises(ValueError, match="has no personal models"):
        ccl_jax.load_run(tmp_path, personal=True)
    later = ccl_jax.train(config.replace(resume=True, personalize=True))
    notes = capsys.readouterr().err
    assert "Adding personal models" in notes and "already finished" not in notes
    assert "weighted by the other agents' class frequencies" in describe([later])
    assert later["bytes_sent_per_agent"] == before["bytes_sent_per_agent"]
    run = ccl_jax.load_run(tmp_path, personal=True)
    jax.tree.map(np.testing.assert_array_equal, run.agents, at_once.personal.agents)
    jax.tree.map(
        np.testing.assert_array_equal, ccl_jax.load_run(tmp_path).agents, before.run.agents
    )

    data = api.divide(config)
    counts, labels = data.report["samples_by_agent_and_class"], data.dataset.test_labels
    is_right = [run.predict(data.dataset.test_images, k).argmax(1) == labels for k in range(4)]
    for key, frequencies in (("own_distribution", counts), ("others", counts.sum(0) - counts)):
        weights = frequencies[:, labels] / np.bincount(labels)[labels]
        expected = np.average(is_right, 1, weights).mean()
        assert later[f"personal_accuracy_{key}"] == pytest.approx(expected)

    assert predict.main(["predict", f"--run={tmp_path}", "--agent=personal:2"]) == 0
    assert (
        f"personal model of agent 2, step {run.step}: {is_right[2].sum()} of"
        in capsys.readouterr().out
    )
    assert predict.main(["predict", f"--run={tmp_path}", "--agent=personal"]) == 2

    assert "personalization" in ccl_jax.train(config.replace(resume=True, epochs=2))
    assert ccl_jax.load_run(tmp_path, personal=True).step == 2 * run.step
    with pytest.raises(ValueError, match=f"belong to step {2 * run.step}"):
        ccl_jax.load_run(tmp_path, run.step, personal=True)


def test_a_private_run_never_calls_a_personal_model_private(task, tmp_path, capsys):
    config = task.replace(dp_epsilon=3, dp_secret=True, epochs=1, workdir=str(tmp_path))
    result = ccl_jax.train(config.replace(personalize=True))
    assert "personal model is not differentially private" in capsys.readouterr().err
    assert result["personalization"]["private"] is False and result["privacy"]["private"]
    assert result.personal.privacy is None and result.run.privacy.private
    for agent, stem in (
        ("personal:0", "personal-agent-0"),
        ("personal:all", "personal-agents"),
        ("0", "agent-0"),
    ):
        assert export.main(["export", f"--run={tmp_path}", f"--agent={agent}", "--format=npz"]) == 0
        about = json.loads((tmp_path / f"export/{stem}.npz.json").read_text())
        assert about["privacy"]["private"] is (agent == "0")

    for start, is_personal in (
        ("export/personal-agent-0.npz", True),
        ("export/agent-0.npz", False),
        ("", False),  # The run directory provides its consensus model.
    ):
        second = config.replace(workdir=None, init_from=str(tmp_path / start))
        stated = ccl_jax.prepare(second).data.guarantee
        assert (stated.private, stated.epsilon) == ((False, 3) if is_personal else (True, 6))


def test_predict_explains_the_test_data_and_the_agents_of_clients(task, tmp_path, capsys):
    ccl_jax.train(task.replace(workdir=str(tmp_path), personalize=True, epochs=1))
    assert "memorized" not in capsys.readouterr().err
    for agent, code, message in (
        ("personal:1", 0, "cover the test data of all agents"),
        ("personal:b", 2, "a number from 0 to 2. The client b belongs to agent 1."),
        ("personal:x", 2, "their clients are: 0 (a), 1 (b), 2 (c)."),
    ):
        assert predict.main(["predict", f"--run={tmp_path}", f"--agent={agent}"]) == code
        assert message in capsys.readouterr().err


def test_a_run_notes_once_that_its_model_has_memorized(task, capsys):
    x, y = np.split(np.random.default_rng(0).normal(size=(60, 101)), [100], axis=1)
    data = ccl_jax.tasks.TaskData((x[:24], y[:24]), (x[24:], y[24:]))
    ccl_jax.tasks.register("noise", model=nn.Dense(1), loss_fn=lambda z, y: (z - y)[:, 0] ** 2)(
        lambda data_dir: data
    )
    ccl_jax.train(task.replace(task="noise", epochs=100, personalize=True), save=False)
    assert capsys.readouterr().err.count("has memorized its training examples") == 1


@pytest.mark.parametrize(
    "results",
    [
        {"train_loss": 0.1, "own_loss_pooled": 0.12, "local_loss_mean": 50.0},
        {"train_loss": -3.0, "local_loss_mean": 1.0},
        {"cross_entropy": 0.0},
    ],
    ids=["agents that differ", "a negative loss", "no test loss"],
)
def test_a_low_training_loss_alone_is_not_memorization(results, capsys):
    note_if_memorized(results)
    assert not capsys.readouterr().err


def test_the_table_explains_its_columns(task):
    result = dict(ccl_jax.train(task.replace(personalize=True, epochs=1), save=False))
    text = describe([result])
    assert "pooled over all clients" in text and "sample" not in text
    assert "Other data: all test examples except those of the agent's clients" in text
    sampled = result | {"agents": 40, "local_agents": list(range(8))}
    assert "a random sample of 8 of the 40 agents" in describe([sampled])

    mixed = ccl_jax.train(task.replace(personalize=True, epochs=1, partition="iid"), save=False)
    assert "requires a partition by client" in describe([mixed])
    assert "have no clients" not in describe([mixed])
    assert "personal_loss" not in mixed["clients"]["a"]


def test_each_model_is_counted_once():
    choices = {"shift": [1, 0, 0, 1, 1, 1], "fine_tuning": [0, 1, 0.5, 1, 1, 1]}
    assert describe_choices([choices]) == (
        "Of 6 models, class shift only: 1; fine-tuning only: 2; both: 3; unchanged: 0."
    )


def test_a_study_records_personal_models_and_requires_them_for_its_metric(task, tmp_path):
    plain, personal = (records.run(task.replace(personalize=x), tmp_path) for x in (False, True))
    assert plain["id"] != personal["id"] and "personal_loss_pooled" not in plain["summary"]
    assert personal["summary"]["personal_loss_pooled"] < personal["summary"]["own_loss_pooled"]
    plan = tmp_path / "plan.toml"
    plan.write_text(
        'seeds = [0]\nmetrics = ["personal_loss_pooled"]\n[settings]\ntask = "lines"\nagents = 3\n'
        '[methods]\nalone = { algorithm = "isolated" }\nmine = { personalize = true }\n'
    )
    with pytest.raises(ValueError, match="the method alone has no personal models"):
        catalogue.load(str(plan))
