"""One comparison has one interval, whichever command shows it."""

import re

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.runs.reporting import comparison, statistics
from ccl_jax.training.metrics import ACCURACY
from experiments import compare
from experiments.study import catalogue, command, records
from experiments.study.outcome import Outcome

PLAN = """
seeds = [0, 1, 2]
metrics = ["local_accuracy_mean"]
[methods]
slow = { lr = 0.02 }
fast = { lr = 0.1 }
[data.digits.settings]
agents = 2
epochs = 2
devices = 1
partition = "iid"
"""


@pytest.mark.slow
def test_a_study_the_runs_and_their_examples_give_the_same_interval(tmp_path, capsys):
    (tmp_path / "plan.toml").write_text(PLAN)
    study = catalogue.load(str(tmp_path / "plan.toml"))
    command.run(study, tmp_path)
    outcome = Outcome(study, command.collect(study, tmp_path))
    found = outcome.difference((), "fast", outcome.metric)
    assert found.basis == "" and found.low < found.mean < found.high

    folders = {
        method: [records.folder(x["id"], tmp_path) for x in outcome.runs((), method).values()]
        for method in study.methods
    }
    by_example = {
        method: np.stack([np.load(x / "test_examples.npz")["local_accuracy_mean"] for x in runs])
        for method, runs in folders.items()
    }
    of_examples = statistics.paired_difference(by_example["fast"], by_example["slow"])
    assert of_examples[:5] == pytest.approx(found[:5], abs=1e-5)

    def printed(*runs):
        assert compare.main(["compare", *map(str, runs), f"--output={tmp_path}/all.csv"]) == 0
        return re.sub(r" +", " ", capsys.readouterr().out)

    assert f" {found.text()} " in printed(*folders["slow"], *folders["fast"])
    one_pair = statistics.paired_difference(by_example["fast"][:1], by_example["slow"][:1])
    assert one_pair.basis == statistics.TWO_MODELS
    assert f" {one_pair.text()} cannot tell" in printed(folders["slow"][0], folders["fast"][0])


def test_a_site_has_the_same_interval_among_other_sites_as_on_its_own(registries):
    rng = np.random.default_rng(0)
    x, clients = rng.normal(size=(700, 2)), np.repeat([0, 1], [303, 397])
    y = (x[:, 0] + rng.normal(size=700) > 0).astype(int)
    models = [({"kernel": w, "bias": np.zeros(2, "f")}, {}) for w in rng.random((2, 2, 2), "f")]

    def interval(rows):
        data = ccl_jax.tasks.TaskData((-x, y), (x[rows], y[rows]), clients, clients[rows])
        ccl_jax.tasks.register("signs", model=nn.Dense(2))(lambda data_dir: data)
        run = ccl_jax.prepare(ccl_jax.Config(task="signs", agents=2, devices=1))
        subsets = list(run.problem.test.by_client().values())
        tests = comparison.TestSets(run, subsets)
        measured = (tests.measure(model, [[len(subsets) - 1]])[0]["accuracy"] for model in models)
        return comparison.compare(ACCURACY, *measured).difference

    is_second = clients == 1
    before, after = ((x @ model["kernel"]).argmax(axis=1) == y for model, _ in models)
    expected = statistics.paired_difference(after[None, is_second], before[None, is_second])
    for rows in (np.arange(700), is_second):
        assert interval(rows)[:5] == pytest.approx(expected[:5])
