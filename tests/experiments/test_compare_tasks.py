"""Comparisons of runs of tasks that are not registered."""

import dataclasses

import numpy as np

from ccl_jax.runs.config import Config
from ccl_jax.runs.storage import task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training.metrics import LOSS, Metric
from experiments import compare
from tests.support.messages import assert_mentions

ERROR = Metric("error", higher_is_better=False, unit="days")


def make(path, value, metric=ERROR, **settings):
    """Writes a run of one epoch in which all metrics have a value. With None, the run has diverged."""
    directory = RunDirectory(path)
    directory.create(dataclasses.asdict(Config(task="unregistered", epochs=1, **settings)))
    keys = (*metric.keys, *LOSS.keys)
    stored = task_file.TaskFile((metric, LOSS), dict.fromkeys(keys, 10.0), np.zeros((1, 1)))
    task_file.write(directory, stored)
    results = {"diverged": "too large"} if value is None else dict.fromkeys(keys, value)
    directory.replace_metrics([{"epoch": 1, "step": 5} | results])
    if value is not None:
        summary = {"seed": settings.get("seed"), "on_test_parts": {keys[1]: [value] * 10}}
        directory.write_json("summary.json", {"epochs": 1} | summary)
    return str(path)


def test_runs_are_compared_by_the_direction_and_unit_of_their_metric(tmp_path, capsys):
    runs = [
        make(tmp_path / f"{name}-{seed}", value, seed=seed, lr=lr)
        for name, lr, values in (("slow", 0.1, (3.0, 4.0, 5.0)), ("fast", 0.2, (1.0, 2.1, 2.9)))
        for seed, value in enumerate(values)
    ]
    assert compare.main(["compare", *runs, f"--output={tmp_path}/all.csv"]) == 0
    out, err = capsys.readouterr()
    assert_mentions(
        " ".join(out.split()),
        "own mean own worst own pooled",
        "slow 4.000 ± 1.000",
        "fast against slow −2.000 [−2.248, −1.752] better",
        "Metric: error (days); lower is better.",
        "all test examples of unregistered",
    )
    assert "accuracy" not in out and "images" not in out and not err
    assert (tmp_path / "all.png").exists()


def test_a_diverged_run_is_not_ahead_of_a_finished_one(tmp_path):
    diverged = make(tmp_path / "diverged", None, lr=1.0)
    for value, level in ((2.0, "10.00"), (30.0, "30.00")):
        runs = compare.read([diverged, make(tmp_path / f"finished{value}", value)])
        assert f"diverged {level} " in " ".join(compare.table(runs).split())


def test_different_metrics_are_refused(tmp_path, capsys):
    runs = make(tmp_path / "a", 1.0), make(tmp_path / "b", 1.0, Metric("r", higher_is_better=True))
    assert compare.main(["compare", *runs, f"--output={tmp_path}/all.csv"]) == 2
    assert_mentions(capsys.readouterr().err, "different metrics", "a has error (days)", "b has r")
    assert not (tmp_path / "all.csv").exists()
