"""Real sites train image classifiers with `train_at_site`, and get the models of the simulation."""

import shutil
from unittest import mock

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import ledger
from ccl_jax.sites.joint_run import training
from experiments import export, predict, site
from tests.support import digits_of_sites, real_sites
from tests.support.digits_of_sites import CLASSES, COMMON, GOSSIP, assert_same_run, simulate

pytestmark = pytest.mark.usefixtures("promotion_in_threads", "quick_redial", "one_device")

TRUSTING = (*COMMON, "--trust_peers")
slow = pytest.mark.slow


def run_again(names, data, folder, *flags):
    real_sites.run_in_threads([[*flags, *real_sites.flags_of(x, data, folder)] for x in names])


def error_of(flags, capsys):
    capsys.readouterr()
    assert site.main(["site", *flags]) == 2
    return capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    "names, flags",
    [
        ("abc", ["--class_weights=balanced", "--augment=flip-crop-2"]),
        pytest.param("abc", [GOSSIP, "--lambda_m=0.1", "--lambda_d=0.1"], marks=slow),
        pytest.param("abc", [GOSSIP, "--final_merge"], marks=slow),
        pytest.param("abc", ["--model={backbone}", "--augment=flip-turn"], marks=slow),
        pytest.param("ab", ["--model=resnet8", "--norm=batch"], marks=slow),
        ("ab", ["--model={backbone}", "--train=last:1"]),
        pytest.param("ab", ["--model={backbone}", "--train=lora:2"], marks=slow),
    ],
    ids=str,
)
def test_real_sites_train_the_models_of_the_simulation(names, flags, digits, tmp_path):
    if "--model={backbone}" in flags:
        backbone = digits_of_sites.save_network(tmp_path / "network", seed=1)
        flags = [flag.format(backbone=backbone) for flag in flags]
    data = digits(names)
    assert simulate(data, tmp_path / "simulated", "--epochs=2", *flags) == 0
    real_sites.train(names, data, tmp_path, *TRUSTING, "--epochs=2", *flags)
    assert_same_run(tmp_path / "simulated", tmp_path, names)
    assert "local_accuracy_site_0" not in real_sites.summary_of(tmp_path / "b")
    assert predict.main(["predict", f"--run={tmp_path / 'b'}", "--agent=b"]) == 0


@pytest.mark.slow
def test_a_finished_run_is_extended_personalized_exported_and_reused(digits, tmp_path, capsys):
    data = digits("ab")
    real_sites.train("ab", data, tmp_path, *TRUSTING, "--epochs=1")
    resumed = [[f"--workdir={tmp_path / name}", "--resume"] for name in "ab"]
    assert "lr was 0.05, now 0.5" in error_of([*resumed[0], "--lr=0.5"], capsys)
    changed = [*resumed[0], f"--data_dir={data / 'b.npz'}"]
    assert "examples or labels have changed" in error_of(changed, capsys)

    real_sites.run_in_threads([[*flags, "--epochs=2"] for flags in resumed])
    real_sites.run_in_threads([[*resumed[0], "--personalize"]])
    summary = real_sites.summary_of(tmp_path / "a")
    assert summary["steps"] == 8 and 0 <= summary["personal_accuracy_site_0"] <= 1
    assert ccl_jax.load_run(tmp_path / "a", personal=True).step == 8
    assert export.main(["export", f"--run={tmp_path / 'a'}", "--format=npz"]) == 0

    flags = ["--epochs=1", "--lr=1e-9", f"--init_from={tmp_path / 'a'}"]
    real_sites.train("ab", data, tmp_path / "new", *TRUSTING, *flags)
    old, new = (ccl_jax.load_run(x / "b").consensus for x in (tmp_path, tmp_path / "new"))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), old, new)

    shutil.rmtree(tmp_path / "b/result")  # As before the end of the run.
    assert ccl_jax.load_run(tmp_path / "b").model_name() == "site 1"


@slow
def test_early_stopping_ends_the_run(digits, tmp_path):
    flags = ["--schedule=constant", "--lr=0.5", "--epochs=50", "--early_stopping=1"]
    real_sites.train("ab", digits("ab"), tmp_path, *TRUSTING, *flags)
    summary = real_sites.summary_of(tmp_path / "a")
    assert summary["end_reason"] == "early_stopping"
    assert summary["step"] == summary["best_validation"]["step"] < summary["planned_steps"]


def test_early_stopping_holds_out_the_validation_images_of_the_simulation(digits, tmp_path):
    data, flags = digits("ab"), ["--validation=0.3", "--epochs=2"]
    real_sites.train("ab", data, tmp_path, *TRUSTING, *flags, "--early_stopping=5")
    summary = real_sites.summary_of(tmp_path / "a")
    assert (summary["epoch"], summary["test_examples"]) == (2, digits_of_sites.TESTS)
    assert predict.main(["predict", f"--run={tmp_path / 'a'}"]) == 0

    assert simulate(data, tmp_path / "simulated", *flags) == 0
    real, simulated = (ccl_jax.load_run(tmp_path / x).consensus for x in ("a", "simulated"))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=2e-5), real, simulated)
    wanted = real_sites.summary_of(tmp_path / "simulated")["consensus_accuracy_site_0"]
    assert summary["validation"]["local"]["accuracy"] == pytest.approx(wanted)


@pytest.mark.parametrize("weights", [[], pytest.param(["--class_weights=balanced"], marks=slow)])
def test_a_restart_releases_no_noisy_statistics_again(weights, digits, tmp_path, monkeypatch):
    pytest.importorskip("dp_accounting")
    data, model = digits("abc"), digits_of_sites.save_network(tmp_path / "network", seed=1)
    flags = [*COMMON, CLASSES, f"--model={model}", "--epochs=2", "--dp_epsilon=20", *weights]
    flags += ["--dp_centring=0.5", "--dp_noise=shared"]
    real_sites.write_site_file(tmp_path, "abc")

    def crash(*_):
        raise RuntimeError("crash")

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="crash"):
        patch.setattr(training, "train", crash)
        run_again("abc", data, tmp_path, *flags)
    directory = RunDirectory(tmp_path / "b")
    released = directory.read_json("feature_sum.json")
    for _ in range(2):  # The second command finds a finished run.
        run_again("abc", data, tmp_path, *flags)
    assert directory.read_json("feature_sum.json") == released
    (total,) = ledger.balance(ledger.read(ledger.path_of("b", None))).totals
    assert total.runs == 1 and total.epsilon == pytest.approx(20, rel=0.01)
    centres = [Checkpoints(tmp_path / x / "checkpoints").arrays(2)[".kept['centre']"] for x in "ab"]
    assert centres[0].any()
    np.testing.assert_array_equal(*centres)


@slow
def test_two_sites_finish_without_the_third_which_then_fetches_the_result(digits, tmp_path):
    data, flags = digits("abc"), [*TRUSTING, "--epochs=2", "--min_sites=2", "--patience=3"]
    real_sites.write_site_file(tmp_path, "abc")
    train_at_site = training.train_at_site

    def crash(state, _):
        if state.step == 2:
            raise RuntimeError("crash")

    def crashing_at_c(*arguments, name, **options):
        return train_at_site(
            *arguments, name=name, on_step=crash if name == "c" else None, **options
        )

    with (
        mock.patch.object(training, "train_at_site", crashing_at_c),
        pytest.raises(RuntimeError, match="crash"),
    ):
        run_again("abc", data, tmp_path, *flags)
    summary = real_sites.summary_of(tmp_path / "a")
    assert not summary["complete"] and "local_accuracy_site_0" in summary
    with real_sites.serving(tmp_path / "a"):
        run_again("c", data, tmp_path, *flags)
    served, fetched = (ccl_jax.load_run(tmp_path / name).consensus for name in "ac")
    jax.tree.map(np.testing.assert_array_equal, served, fetched)


@pytest.mark.parametrize("has_data", [True, False])
def test_a_check_leaves_no_run(has_data, digits, tmp_path, capsys):
    real_sites.write_site_file(tmp_path, "ab")
    every = [real_sites.trusting_flags_of(name, digits("ab"), tmp_path) for name in "ab"]
    kept = [[x for x in flags if has_data or not x.startswith("--data_dir")] for flags in every]
    real_sites.run_in_threads([[*COMMON, *flags, "--check"] for flags in kept])
    printed = capsys.readouterr().out
    assert "All neighbours are reachable" in printed and "class names (consent" in printed
    assert ("would then state" in printed) == has_data and not (tmp_path / "a").exists()


@pytest.mark.parametrize(
    "flag, message",
    [
        ("--agents=2", "Omit it. Do not run several sites"),
        ("--on_divergence=rollback", "--on_divergence=rollback is not supported at real sites"),
        ("--on_divergence=skip", "--on_divergence=skip is not supported at real sites"),
        ("--serve", "--serve requires a finished run"),
    ],
)
def test_refused_before_connecting(flag, message, digits, tmp_path, capsys):
    real_sites.write_site_file(tmp_path, "ab")
    flags = real_sites.flags_of("a", digits("ab"), tmp_path)
    assert message in error_of([*TRUSTING, *flags, flag], capsys)
    assert not (tmp_path / "a").exists()
