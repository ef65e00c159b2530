"""The start of `experiments.site`: sites that differ, and sites that correct their data."""

import re
import threading

import numpy as np
import pandas as pd
import pytest

from ccl_jax.sites.arrays._states import States
from ccl_jax.sites.driver.call import Call
from ccl_jax.sites.joint_run import training
from tests.sites.test_connections import wait_until
from tests.sites.test_sum_over_sites import begin, log_of, results
from tests.support import array_sites, digits_of_sites, real_sites
from tests.support.array_sites import Crash
from tests.support.real_sites import run_site, summary_of
from tests.tasks.test_tabular import hospitals

pytestmark = pytest.mark.usefixtures("promotion_in_threads", "quick_redial", "one_device")

SCHEMA = 'ill = ["no", "yes"]\nage = { min = 20, max = 100 }\n'
SECONDS = 300  # Three sites prepare and compile in one process.


def write_sites(kind, folder):
    """Returns the flags of three sites on a chain, in which a and c are not neighbours."""
    real_sites.write_site_file(folder, "abc", graph='topology = "chain"')
    (data := folder / "data").mkdir()
    if kind == "images":
        digits_of_sites.write(data)
        common, suffix = digits_of_sites.COMMON, ".npz"
    else:
        hospitals(data)
        (folder / "schema.toml").write_text(SCHEMA)
        common = ["--task=tabular", "--label_column=ill", f"--schema={folder}/schema.toml"]
        common, suffix = [*common, "--noalone"], ""
    return {
        name: [
            *(*common, "--epochs=1", "--trust_peers", f"--sites={folder}/sites.toml"),
            *(f"--name={name}", f"--data_dir={data / name}{suffix}", f"--workdir={folder / name}"),
        ]
        for name in "abc"
    }


def assert_one_complete_run(folder, commands):
    for command in commands:
        command.result(SECONDS)
    summaries = [summary_of(folder / name) for name in "abc"]
    assert all(x["complete"] and x["run_id"] == summaries[0]["run_id"] for x in summaries)


@pytest.mark.parametrize("action", ["--nocheck", "--check"])
@pytest.mark.parametrize("kind", ["table", "images"])
def test_all_sites_exit_with_all_differences(kind, action, tmp_path, capsys):
    flags = write_sites(kind, tmp_path)
    flags["a"].append("--seed=7")
    flags["c"] += ["--class_weights=balanced", "--early_stopping=3", "--batch_size=16"]
    commands = [[*own, action, "--patience=inf"] for own in flags.values()]
    assert real_sites.exit_codes_in_threads(commands) == [2, 2, 2]
    difference = real_sites.common_difference(capsys.readouterr().err, sites=3)
    assert "--seed is 7 at a and 0 at b, c" in difference
    assert "--early_stopping is None at a, b and 3 at c" in difference
    assert re.search("--class_weights is [^;]* at a, b and 'balanced' at c", difference)
    assert re.search("--batch_size is [^;]* at a, b and 16 at c", difference)
    assert not [*tmp_path.glob("*/site.json"), *tmp_path.glob("*/sum-*")]


def test_the_message_omits_what_follows_from_a_differing_flag(tmp_path, capsys):
    flags = write_sites("table", tmp_path)
    flags["c"].append("--dp_epsilon=3")
    assert real_sites.exit_codes_in_threads(list(flags.values())) == [2, 2, 2]
    difference = real_sites.common_difference(capsys.readouterr().err, sites=3)
    assert "--dp_epsilon is None at a, b and 3.0 at c" in difference
    assert all(phrase.startswith("--") for phrase in difference.split(": ")[-1].split("; "))


def test_the_others_wait_for_a_site_that_corrects_a_cell(tmp_path):
    flags, file = write_sites("table", tmp_path), tmp_path / "data/c/t.csv"
    correct = file.read_text()
    table = pd.read_csv(file, dtype=str)
    table.loc[3, "age"] = "unknown to Smith"
    table.to_csv(file, index=False)
    others = [begin(run_site, [*flags[name], "--patience=0.5"]) for name in "ab"]
    wait_until(lambda: "Connected to a" in log_of(tmp_path, "b"))
    with pytest.raises(ValueError, match="unknown to Smith"):
        run_site(flags["c"])
    file.write_text(correct)
    assert_one_complete_run(tmp_path, [*others, begin(run_site, flags["c"])])
    assert "Smith" not in log_of(tmp_path, "b")


def remove_examples(kind, data):
    if kind == "table":
        pd.read_csv(data / "c/t.csv")[10:].to_csv(data / "c/t.csv", index=False)
        return
    arrays = dict(np.load(data / "c.npz"))
    np.savez(data / "c.npz", **{k: x[3:] if "train" in k else x for k, x in arrays.items()})


@pytest.mark.parametrize("kind", [pytest.param("table", marks=pytest.mark.slow), "images"])
def test_the_others_prepare_again_for_a_site_that_returns_with_other_data(
    kind, tmp_path, monkeypatch, capsys
):
    flags, train, sizes = write_sites(kind, tmp_path), training.train, {x: [] for x in "abc"}

    def crash_once_at_c(run, setup, connection, arguments):
        name = connection.names[connection.site]
        sizes[name].append(list(run.data.partition.sizes))
        if name == "c" and len(sizes[name]) == 1:
            raise Crash
        return train(run, setup, connection, arguments)

    monkeypatch.setattr(training, "train", crash_once_at_c)
    a, b, c = (begin(run_site, own) for own in flags.values())
    assert isinstance(c.exception(SECONDS), Crash)
    real_sites.forget_calls(tmp_path / "sites.toml", "c")
    remove_examples(kind, tmp_path / "data")
    assert_one_complete_run(tmp_path, [a, b, begin(run_site, flags["c"])])

    before, after = sizes["c"]
    assert after[2] < before[2]
    # A slow site offers the old sums until it is told, so its neighbour may prepare more than twice.
    assert all(sizes[name][0] == before and sizes[name][-1] == after for name in "ab")
    assert capsys.readouterr().err.count("note: c has returned with other data") >= 3


def test_a_site_with_another_directory_is_told_so(tmp_path, monkeypatch):
    flags, advance, may_advance = write_sites("images", tmp_path), States.advance, threading.Event()

    def crash_or_pause(states, *arguments):
        if not may_advance.is_set():
            if threading.current_thread().name == "c":
                raise Crash
            may_advance.wait(SECONDS)
        advance(states, *arguments)

    def run_c():
        threading.current_thread().name = "c"
        run_site(flags["c"])

    monkeypatch.setattr(States, "advance", crash_or_pause)
    others = [begin(run_site, [*flags[name], "--patience=inf"]) for name in "ab"]
    assert isinstance(begin(run_c).exception(SECONDS), Crash)
    real_sites.forget_calls(tmp_path / "sites.toml", "c")
    may_advance.set()
    with pytest.raises(ValueError, match=r"differ: a is in the run .* original `workdir`"):
        run_site([*flags["c"], f"--workdir={tmp_path / 'other'}"])
    assert_one_complete_run(tmp_path, [*others, begin(run_site, flags["c"])])


@pytest.mark.parametrize("noticing", ["abc", "c"])
def test_sites_of_different_runs_do_not_work_together(folder, monkeypatch, noticing):
    program, review = array_sites.classifier(), Call._review_differences
    monkeypatch.setattr(Call, "_review_differences", lambda x: x.name in noticing and review(x))

    def start(name, run, steps):
        return begin(array_sites.train, program, folder, name, steps=steps, workdir=run / name)

    pilot, study = folder / "pilot", folder / "study"
    for run in (pilot, study):
        results([start(name, run, steps=2) for name in "abc"])
    for extension in [start(name, pilot if name == "c" else study, steps=4) for name in "abc"]:
        with pytest.raises(ValueError, match=r"c is in the run \w+\. Pass the .* of the same run"):
            extension.result(SECONDS)
    assert summary_of(study / "a")["steps"] == 2
