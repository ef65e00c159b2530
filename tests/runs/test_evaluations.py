"""When a run is evaluated: as asked for, or no more often than a reader needs."""

import dataclasses
import json

import jax
import pytest

import ccl_jax
from ccl_jax.runs.config import Config
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.storage.directory import RunDirectory
from tests.support import tiny_main

# An epoch is 6 steps of 8 agents with 32 samples, and the test set has 360 images, shown to 9 models.
# A gradient is worth three forward passes, so an evaluation costs under a tenth of 10 epochs, not of 5.


def interval(**settings) -> int:
    config = Config(model="mlp", lr=0.1, devices=1, algorithm="qg-dsgdm-n", **settings)
    run = ccl_jax.prepare(config.replace(agents=8, batch_size=32))
    return Fitter(run).options.eval_every


@pytest.mark.parametrize(
    "settings, expected",
    [
        ({}, 10),
        ({"lambda_m": 0.1, "sam_rho": 0.05}, 10),
        ({"topology": "full", "lambda_m": 0.1, "lambda_d": 0.1}, 10),
        ({"eval_every": 3}, 3),
        ({"eval_every": "7"}, 7),
    ],
)
def test_all_methods_are_evaluated_at_the_same_epochs(settings, expected):
    assert interval(**settings) == expected


@pytest.mark.parametrize("model, steps", [("digits-cnn", 50), ("resnet20", 1)])
def test_small_steps_run_together(model, steps):
    run = ccl_jax.prepare(Config(model=model, agents=8, devices=1))
    assert Fitter(run).chunk_steps() == steps


@pytest.mark.parametrize("steps, chunk", [(98, 49), (150, 50), (182, 26), (101, 50), (6, 50)])
def test_one_program_is_compiled_for_an_epoch_where_its_steps_allow(steps, chunk, monkeypatch):
    run = ccl_jax.prepare(Config(model="resnet20", agents=8, devices=1, epochs=3))
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    assert Fitter(dataclasses.replace(run, steps=3 * steps)).chunk_steps() == chunk


def train(folder, *flags) -> int:
    """The exit code of twelve epochs of 15 steps."""
    flags = ("--epochs=12", "--eval_every=auto", "--devices=1", "--chunk_steps=1", *flags)
    flags = ("--algorithm=dsgd", *flags)
    return tiny_main.main(["x", *flags, "--nofigures", "--noprogress", f"--workdir={folder}"])


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """The directory of an uninterrupted run."""
    folder = tmp_path_factory.mktemp("whole")
    assert train(folder) == 0
    return folder


def test_the_first_and_the_last_epoch_are_always_evaluated(whole):
    rows = RunDirectory(whole).read_metrics()
    evaluated = [row["epoch"] for row in rows if "consensus_accuracy" in row]
    assert evaluated == [1, 5, 10, 12]
    assert json.loads((whole / "config.json").read_text())["eval_every"] == "auto"


@pytest.mark.slow
def test_long_runs_evaluate_each_of_their_last_five_epochs(tmp_path):
    slowly = ("--lr=0.001", "--schedule=constant")  # So that accuracies differ.
    assert train(tmp_path, "--epochs=50", "--eval_every=30", *slowly) == 0
    rows = [row for row in RunDirectory(tmp_path).read_metrics() if "local_accuracy_mean" in row]
    assert [row["epoch"] for row in rows] == [30, 46, 47, 48, 49, 50]
    last_five = [row["local_accuracy_mean"] for row in rows[1:]]
    summary = RunDirectory(tmp_path).summary()
    assert summary["local_accuracy_last5"] == pytest.approx(sum(last_five) / 5)
    assert len(set(last_five)) > 1


def test_further_gossip_is_for_methods_that_gossip(whole, tmp_path):
    assert RunDirectory(whole).summary()["local_accuracy_after_gossip"] > 0
    assert train(tmp_path, "--algorithm=isolated", "--epochs=1") == 0
    summary = RunDirectory(tmp_path).summary()
    assert "local_accuracy_after_gossip" not in summary
    assert summary["local_accuracy_own_distribution"] > summary["local_accuracy_mean"]


@pytest.mark.parametrize("value", [0, "0", "often", 1.5, True])
def test_other_values_are_refused(value):
    with pytest.raises(ValueError, match=f"eval_every is {value}; it must be auto or a whole"):
        Config(eval_every=value)
