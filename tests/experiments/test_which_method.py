"""`python -m experiments.which_method`, and the presets of the benchmark."""

import json
from pathlib import Path

import pytest

from experiments import cifar10, cli, which_method
from experiments._support import tuned_presets
from experiments.study import catalogue, command, records, tuning
from experiments.study.scores import merit

RESULTS = Path(__file__).parents[2] / "experiments/results"
ON_DIGITS = (
    *("--dataset=digits", "--model=digits-cnn", "--augment=none", "--agents=4"),
    *("--train_samples=640", "--epochs=2", "--devices=1", "--nofigures"),
)


def run(*flags):
    argv = ["which_method", *ON_DIGITS, *flags]
    defaults = which_method.DEFAULTS.replace(image_size=None)
    return cli.run_main(which_method.main, defaults, None, argv)


def test_the_default_methods_are_the_presets():
    methods = which_method.contestants(which_method.DEFAULTS, 390, 3120)
    assert list(methods) == ["qg-dsgdm-n", "ccl", "tree-all-reduce"]
    presets = ("qg-dsgdm-n", "ccl", "tree-all-reduce-soap")
    for name, config in zip(presets, methods.values(), strict=True):
        preset = cifar10.DEFAULTS.replace(**tuned_presets.get(f"small/{name}"))
        assert config == preset.replace(eval_every=1)


@pytest.mark.slow
def test_the_tree_needs_no_more_rounds_or_bytes_than_gossip(tmp_path, capsys, monkeypatch):
    assert run(f"--workdir={tmp_path}") == 0
    gossip, ccl, tree = (
        json.loads((tmp_path / name / "summary.json").read_text())
        for name in ("qg-dsgdm-n", "ccl", "tree-all-reduce")
    )
    # Gossip takes 20 steps per epoch, and a step of the tree takes 4 rounds on a ring of 4.
    assert [each["steps"] for each in (gossip, ccl, tree)] == [40, 40, 10]
    assert [each["communication_rounds"] for each in (gossip, ccl, tree)] == [40, 80, 40]
    assert tree["bytes_sent_per_agent_max"] < gossip["bytes_sent_per_agent_max"]

    def table():
        lines = capsys.readouterr().out.splitlines()
        return [line for line in lines if "%" in line and "95% interval" not in line]

    first = table()
    assert len(first) == 3
    monkeypatch.setitem(which_method._METHODS, "tree-all-reduce", "tree-all-reduce-adam")
    assert run(f"--workdir={tmp_path}", "--resume") == 0
    assert table() == first


@pytest.mark.parametrize(
    "flag, advice",
    [("--lr=0.1", "--preset=small/METHOD"), ("--batch_size=80", "smaller --batch_size")],
)
def test_settings_that_would_make_the_comparison_unfair_are_refused(flag, advice, tmp_path, capsys):
    assert run(flag, f"--workdir={tmp_path / 'run'}") == 2
    assert advice in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_the_presets_have_the_best_learning_rates_on_validation_data():
    study = catalogue.load("which_method", "cifar10")
    known = {run["id"]: run for run in records.read(command.folder(study, RESULTS) / "runs.jsonl")}
    tuning.extend_grids(study, known)
    best, presets = {}, {}
    for method, cell in study.tuning_pairs():
        jobs = [study.tuning_job(method, cell, x, 100) for x in study.candidates(method, cell)]
        scores = {
            job.config.lr: merit(known[job.identity], study.quantity("local_accuracy_mean"))
            for job in jobs
            if job.identity in known
        }
        if len(scores) >= 3:  # Otherwise, the first grid is not complete.
            best[method] = max(scores, key=scores.get)
            presets[method] = tuned_presets.get(f"small/{study.methods[method]['preset']}")["lr"]
    assert len(best) >= 3 and presets == best


def test_the_time_per_step_is_estimated_before_training(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(which_method.sweep, "compare", lambda *_: ())
    monkeypatch.setattr(which_method.sweep, "finish", lambda *_: None)
    assert run("--latency_ms=100", "--seconds_per_step=0.03,0.03,0.03,0.03", "--partition=iid") == 0
    output = capsys.readouterr().out
    assert "--preset=recommended --site_batch_size=auto" in output
    rows = [line.rsplit(maxsplit=4) for line in output.splitlines()[2:7]]
    # CCL has five forward passes instead of three. The tree has four rounds and four times the batch.
    assert {name: float(seconds) for name, _, seconds, *_ in rows} == {
        "qg-dsgdm-n": 0.13,
        "ccl": 0.25,
        "tree-all-reduce": 0.52,
        "tree-all-reduce, int4": 0.52,
        "diloco, 16 local steps": 0.055,
    }
