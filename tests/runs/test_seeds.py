"""Several seeds: runs as if each were alone, and their table."""

import dataclasses
import json
import os
import signal

import numpy as np
import pytest

import ccl_jax
from ccl_jax.data import datasets
from ccl_jax.runs import sweep
from ccl_jax.runs.adapters.images.figures import guessing_since
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.runs.summary import seeds_table
from ccl_jax.training.divergence import Diverged
from experiments import compare
from tests.support import tiny_main
from tests.support.small_run import same_rows, without_seconds

# Twelve steps an epoch for every seed.
FLAGS = (
    "--algorithm=qg-dsgdm-n",
    "--lambda_m=0.1",
    "--lambda_d=0.1",
    "--agents=4",
    "--partition=iid",
    "--epochs=2",
    "--eval_every=1",
    "--nofigures",
)


def run(path, *flags):
    """The exit code."""
    return tiny_main.main(["digits", f"--workdir={path}", *FLAGS, "--seed=2", *flags])


def rows_of(path):
    return without_seconds(RunDirectory(path).read_metrics())


def files(path):
    """All but what orbax names at random."""
    saved = (path / "checkpoints").glob("*")
    return {file.name for file in (*path.iterdir(), *saved)}


@pytest.mark.slow
def test_a_seed_is_what_it_is_alone(tmp_path, capsys):
    """The results are bitwise equal."""
    assert run(tmp_path / "all", "--seeds=2", "--devices=1") == 0
    assert "mean ± standard deviation" in capsys.readouterr().out
    assert {path.name for path in (tmp_path / "all").iterdir()} == {
        "seed-2",
        "seed-3",
        "sweep.json",
    }
    assert run(tmp_path / "alone", "--seed=3", "--devices=1") == 0
    own, other = tmp_path / "all" / "seed-3", tmp_path / "alone"
    assert files(own) == files(other)
    same_rows(rows_of(own), rows_of(other))
    settings, wanted = (RunDirectory(path).settings() for path in (own, other))
    differ = {name for name in wanted if settings[name] != wanted[name]}
    assert differ == {"workdir"}
    assert RunDirectory(own).summary()["seed"] == ccl_jax.load_run(own).config.seed == 3


@pytest.mark.slow
def test_a_signal_while_one_seed_ends_is_for_all(tmp_path, monkeypatch, capsys):
    write = RunDirectory.write_json

    def write_json(self, name, *rest):
        write(self, name, *rest)
        if name == "summary.json":
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(RunDirectory, "write_json", write_json)
    assert run(tmp_path, "--seeds=2", "--devices=1") == 128 + signal.SIGTERM
    assert f"--workdir={tmp_path} --resume\n" in capsys.readouterr().err
    assert RunDirectory(tmp_path / "seed-2").summary()
    assert not (tmp_path / "seed-3").exists()
    monkeypatch.undo()
    assert run(tmp_path, "--seeds=2", "--devices=1", "--resume") == 0
    assert RunDirectory(tmp_path / "seed-3").summary()


@pytest.mark.slow
def test_a_summary_that_a_power_cut_has_emptied_is_named_and_made_again(tmp_path, capsys):
    assert run(tmp_path, "--devices=1") == 0
    file = tmp_path / "summary.json"
    before = json.loads(file.read_text())
    file.write_text("")
    capsys.readouterr()
    assert run(tmp_path, "--devices=1", "--resume") == 2
    assert f"{file} is damaged: Expecting" in capsys.readouterr().err
    file.unlink()
    assert run(tmp_path, "--devices=1", "--resume") == 0
    after = json.loads(file.read_text())
    assert after["consensus_accuracy"] == before["consensus_accuracy"]


@pytest.mark.slow
def test_seeds_that_have_ended_are_left_and_others_go_on_or_start(tmp_path, capsys):
    assert run(tmp_path / "run", "--seeds=2", "--devices=1") == 0
    before = rows_of(tmp_path / "run" / "seed-2")
    (tmp_path / "run" / "seed-3" / "summary.json").unlink()
    capsys.readouterr()
    assert run(tmp_path / "run", "--seeds=3", "--resume", "--devices=1") == 0
    out, err = capsys.readouterr()
    assert "seed-2 has already finished" in err and "seed-3 after step 24" in err
    assert rows_of(tmp_path / "run" / "seed-2") == before
    assert out.count("CCL + qg-dsgdm-n, seed") == 3


@pytest.mark.slow
def test_one_that_diverges_says_so_and_the_others_end_well(tmp_path, capsys):
    config = tiny_main.DEFAULTS.replace(dataset="digits", epochs=1, devices=1, figures=False)
    config = config.replace(workdir=str(tmp_path / "one"), algorithm="dsgd")
    methods = {"good": config, "wild": config.replace(method_name="wild", lr=1e30)}
    with pytest.raises(Diverged, match="1 of 2 runs diverged"):
        sweep.finish(config, *sweep.compare(config, methods))
    out, err = capsys.readouterr()
    assert "wild, seed 0: the " in err and " is no longer finite at step" in err
    assert f"--run={tmp_path}/one/good" in out and "wild (diverged)" in out
    assert "diverged" in rows_of(tmp_path / "one/wild")[-1]
    assert [path.parent.name for path in tmp_path.glob("one/*/summary.json")] == ["good"]
    # Where all have, there is nothing to go on with.
    assert run(tmp_path / "all", "--seeds=2", "--epochs=1", "--devices=1", "--lr=1e30") == 1
    out, err = capsys.readouterr()
    assert err.splitlines()[-1].startswith("error: 2 of 2 runs diverged") and out == ""


@pytest.mark.slow
def test_a_comparison_has_its_seeds_by_method(tmp_path, capsys):
    flags = ("--agents=3", "--seeds=2", "--epochs=1", "--devices=1", "--nofigures")
    assert tiny_main.main(["digits", f"--workdir={tmp_path / 'c'}", *flags]) == 0
    out = capsys.readouterr().out
    for method in ("dsgdm-n", "qg-dsgdm-n", "ccl"):
        for seed in (0, 1):
            assert RunDirectory(tmp_path / "c" / method / f"seed-{seed}").summary()["seed"] == seed
    assert out.count(", seed 1 ") == 3 and " 2 " in out
    assert f"python -m experiments.compare {tmp_path / 'c'}\n" in out
    names = [
        f"{method}/seed-{seed}" for method in ("dsgdm-n", "qg-dsgdm-n", "ccl") for seed in (0, 1)
    ]
    assert [run.name for run in compare.read([tmp_path / "c"])] == names


def test_a_table_of_means_and_standard_deviations():
    def summary(mean):
        names = ("local_accuracy_mean", "local_accuracy_min", "local_accuracy_max")
        values = dict.fromkeys((*names, "consensus_accuracy"), mean)
        return values | {"label": "ccl", "bytes_sent_per_agent": 2_000_000}

    # The root of (0.1^2 + 0.1^2) / (2 - 1).
    (row,) = seeds_table([[summary(0.5), summary(0.7)]]).splitlines()[2:]
    assert row.split("  ")[:1] == ["ccl"]
    assert row.count("60.00 ± 14.14%") == 4 and row.split()[-2] == "2.00" and " 2 " in row
    (row,) = seeds_table([[summary(0.5)]]).splitlines()[2:]
    assert row.count("50.00%") == 4 and "±" not in row


def test_the_figure_of_several_seeds_shows_all(tmp_path, monkeypatch, capsys):
    """Two that trained to the end, and one that diverged; evaluated at epochs 1 and 2, or 2 alone."""
    drawn = {}
    keep = lambda curves, path, *rest: (drawn.update(curves), path.touch())
    monkeypatch.setattr(sweep.plots, "accuracy_curves", keep)
    names = ("local_accuracy_mean", "local_accuracy_min", "local_accuracy_max")
    row = lambda epoch, value: {
        "epoch": epoch,
        "step": epoch,
        **dict.fromkeys([*names, "consensus_accuracy"], value),
    }
    kinds = {
        "a": [
            [row(1, 0.1), row(2, 0.5)],
            [row(1, 0.2), row(2, 0.7)],
            [{"epoch": 1, "diverged": "x"}],
        ],
        "b": [[{"epoch": 1, "step": 1}, row(2, 0.4)]],
    }
    runs = []
    for name, seeds in kinds.items():
        for seed, rows in enumerate(seeds):
            workdir = str(tmp_path / name / str(seed))
            config = ccl_jax.Config(seed=seed, method_name=name, workdir=workdir)
            directory = RunDirectory(config.workdir)
            directory.create({})
            directory.replace_metrics(rows)
            runs.append(sweep.Ended(config, Diverged("x") if "diverged" in rows[-1] else {}))
    sweep.draw(RunDirectory(tmp_path), runs)
    assert f"accuracy against epochs: {tmp_path}/figures/accuracy.png" in capsys.readouterr().out
    last = drawn["a (1 diverged: chance)"][-1]
    assert [last[name] for name in names] == pytest.approx([1.3 / 3, 0.1, 0.7])
    assert last["consensus_accuracy_max"] == 0.7
    assert [[row["epoch"] for row in rows] for rows in drawn.values()] == [[1, 2], [2]]


def test_the_tables_of_seeds_count_a_diverged_run_as_chance(tmp_path, capsys):
    config = ccl_jax.Config(seeds=2, figures=False, workdir=str(tmp_path))
    RunDirectory(tmp_path).write_json("dataset.json", {"class_names": list("abcd")})
    ended = []
    for name, seed in (("a", 0), ("a", 1), ("b", 0), ("b", 1)):
        summary = {"label": name, "seed": seed, "local_accuracy_mean": 0.75}
        result = Diverged("x") if (name, seed) == ("b", 1) else summary
        ended.append(sweep.Ended(config.replace(method_name=name, seed=seed), result))
    sweep._show(config, RunDirectory(tmp_path), ended)
    out = " ".join(capsys.readouterr().out.split())
    assert "b, seed 1 (diverged) 25.00%" in out and "b 2, 1 diverged 50.00 ± 35.36%" in out
    assert "b against a −25.00" in out and "count as chance accuracy" in out


def test_a_seed_with_an_undefined_metric_is_omitted(tmp_path, capsys):
    config = ccl_jax.Config(seeds=3, figures=False, quiet=True, workdir=str(tmp_path))
    ended = []
    for name, values in {"a": (0.5, 0.5, 0.5), "b": (0.6, None, 0.8)}.items():
        for seed, value in enumerate(values):
            summary = {"label": name, "seed": seed, "local_accuracy_mean": value}
            ended.append(sweep.Ended(config.replace(method_name=name, seed=seed), summary))
    sweep._show(config, RunDirectory(tmp_path), ended)
    sweep.finish(config, RunDirectory(tmp_path), ended)
    assert "b against a +20.00" in " ".join(capsys.readouterr().out.split())


def test_a_network_that_falls_to_one_answer_is_noticed():
    """As QG-DSGDm at alpha 0.01: 61% in epoch 20, 10% from epoch 25 on."""
    labels = np.repeat(np.arange(10), 100)
    row = lambda epoch, mean, best: {
        "epoch": epoch,
        "local_accuracy_mean": mean,
        "local_accuracy_max": best,
    }
    rows = [row(20, 0.61, 0.78), {"epoch": 21}, row(25, 0.1, 0.1), row(30, 0.1, 0.104)]
    assert guessing_since(rows, labels) == 25
    assert guessing_since(rows[:3], labels) is None  # It may come back.
    assert guessing_since(rows[2:], labels) is None  # It has not begun to learn.
    assert guessing_since([*rows, row(35, 0.3, 0.5)], labels) is None


@pytest.mark.slow
def test_notes_on_the_data_are_printed_once(tmp_path, capsys):
    dataset = dataclasses.replace(datasets.load("digits"), notes=("a fifth is held out.",))
    config = tiny_main.DEFAULTS.replace(
        dataset="digits", workdir=str(tmp_path / "c"), devices=1, epochs=1, figures=False
    )
    members = {name: config.replace(algorithm=name, batch_size=0) for name in ("dsgd", "dsgdm-n")}
    sweep.train_all(config, members, dataset)
    notes = [line for line in capsys.readouterr().err.splitlines() if line.startswith("note: ")]
    assert notes[0] == "note: a fifth is held out." and len(set(notes)) == len(notes)


def test_all_runs_are_checked_before_the_first_one_trains(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    good = tiny_main.DEFAULTS.replace(dataset="digits")
    with pytest.raises(ValueError, match="d2: the algorithm needs"):
        sweep.train_all(
            good,
            {"good": good, "bad": good.replace(algorithm="d2", topology="star", weights="uniform")},
        )
    with pytest.raises(ValueError, match="nowhere"):
        sweep.train_all(own := good.replace(dataset="folder", data_dir="nowhere"), {"a": own})
    assert os.listdir() == []


@pytest.mark.slow
def test_in_code(tmp_path, monkeypatch):
    config = tiny_main.DEFAULTS.replace(epochs=1, figures=False, partition="iid", devices=1)
    monkeypatch.chdir(tmp_path)
    results = ccl_jax.train_seeds(config, np.array([7, 1]))
    assert [summary["seed"] for summary in results.values()] == list(results) == [7, 1]
    (folder,) = (tmp_path / "runs").iterdir()
    assert {path.name for path in folder.iterdir()} == {"seed-7", "seed-1"}
    with pytest.raises(ValueError, match=r"Use ccl_jax\.train_seeds"):
        ccl_jax.train(config.replace(seeds=2))
    with pytest.raises(ValueError, match="each seed only once"):
        ccl_jax.train_seeds(config, (1, 1))


@pytest.mark.slow
def test_nothing_to_go_on_with_is_refused(tmp_path, capsys):
    assert run(tmp_path / "run", "--seeds=2", "--resume") == 2
    assert "holds none of these runs" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()
    assert run(tmp_path / "run", "--seeds=2", "--epochs=1") == 0
    assert run(tmp_path / "run", "--seeds=2") == 2
    assert "already holds a run" in capsys.readouterr().err
    # Nor is one sent to and fro between --resume and none.
    for place, flags, said in (
        ("run", ("--seeds=2", "--seed=7"), "it holds the runs seed-2, seed-3; pass the flags that"),
        ("run/seed-2", ("--seeds=2",), "it holds a single run"),
    ):
        assert run(tmp_path / place, *flags, "--resume") == 2
        assert said in capsys.readouterr().err
    assert run(tmp_path / "run", "--resume", "--epochs=1") == 0  # The number of seeds is saved.
    assert "seed-3 has already finished" in capsys.readouterr().err
    assert json.loads((tmp_path / "run" / "seed-2" / "config.json").read_text())["seeds"] == 1
