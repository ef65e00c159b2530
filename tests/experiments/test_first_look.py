"""The comparison that `python3 run.py` shows, and the evidence for what it points out."""

from pathlib import Path

import numpy as np
import pytest

from experiments import cli, first_look
from experiments.study import catalogue, records, tuning

RESULTS = Path(__file__).parents[2] / "experiments/results/first_look-digits"
STUDY = catalogue.load("first_look")


def known(file):
    return {record["id"]: record for record in records.read(RESULTS / file)}


def check_findings(alone, dsgd, quasi_global, ccl, exact):
    """The arguments are the local accuracies in percent, in the order of the methods."""
    assert np.all(alone + 50 < np.minimum(dsgd, exact))
    assert np.all(quasi_global > np.maximum(dsgd, exact))
    assert np.all(abs(ccl - quasi_global) < 0.5)


def test_the_learning_rates_are_the_tuned_ones():
    runs = known("runs.jsonl")
    tuning.extend_grids(STUDY, runs)
    chosen = {method: x["lr"] for (method, _), x in tuning.choices(STUDY, runs).items()}
    assert chosen == {method: settings["lr"] for method, settings in STUDY.methods.items()}


@pytest.mark.parametrize(
    ("file", "xla_flags"), [("runs.jsonl", ""), ("sse4_2.jsonl", "--xla_cpu_max_isa=SSE4_2")]
)
def test_the_findings_hold_for_every_recorded_seed(file, xla_flags):
    runs = [known(file)[job.identity] for job in STUDY.jobs()]
    assert {run["made_with"]["xla_flags"] for run in runs} == {xla_flags}
    accuracies = [100 * run["summary"]["local_accuracy_mean"] for run in runs]
    check_findings(*np.reshape(accuracies, (5, len(STUDY.methods))).T)
    assert [run["summary"]["communication_rounds"] for run in runs[:5]] == [0, 270, 270, 540, 240]


@pytest.mark.slow
def test_the_command_prints_a_table_that_agrees_with_its_findings(tmp_path, capsys):
    argv = ["first_look", f"--workdir={tmp_path}/run", "--nofigures"]
    assert cli.run_main(first_look.main, first_look.DEFAULTS, "", argv) == 0
    out, err = capsys.readouterr()
    assert "note:" not in err
    rows = out.splitlines()[2:7]
    assert all(map(str.startswith, rows, STUDY.methods)) and out.endswith(
        first_look.FINDINGS + "\n"
    )
    check_findings(*(float(row.partition("%")[0].split()[-1]) for row in rows))


def test_a_setting_of_single_methods_is_refused(capsys):
    assert cli.run_main(first_look.main, first_look.DEFAULTS, "", ["first_look", "--lr=0.5"]) == 2
    assert "--lr cannot be set" in capsys.readouterr().err
