"""Studies of earlier releases go on, and are reported, with the records that are there."""

import json
import shutil
from pathlib import Path

import pytest

from experiments.study import command as study
from experiments.study import records, report

STUDY = """
title = "Small"
seeds = [0, 1]
[methods]
"QG-DSGDm-N" = { algorithm = "qg-dsgdm-n" }
"CCL" = { algorithm = "qg-dsgdm-n", lambda_m = 0.1, lambda_d = 0.1 }
[data.digits.settings]
agents = 2
epochs = 2
batch_size = 64
devices = 1
"""


@pytest.fixture
def results(tmp_path, monkeypatch):
    """What 2e3e69d left of this study, when it evaluated digits every second epoch by default."""
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(STUDY)
    folder = Path("results/small-digits")
    folder.mkdir(parents=True)
    shutil.copy(Path(__file__).parent / "2e3e69d/runs.jsonl", folder)
    return folder


def test_they_are_reported_as_there(results, capsys):
    (results / "finding.md").write_text("**Found.** Nothing.\n")
    assert study.main(["study", "--study=small.toml", "--results=results", "--list"]) == 0
    assert capsys.readouterr().out.count("  done ") == 4
    assert report.main(["report", "--study=small.toml", "--results=results"]) == 0
    text = (results / "results.md").read_text()
    # Rows of the page that 2e3e69d made itself.
    assert "| QG-DSGDm-N | 2 | 39.44 ± 16.50 | 39.58 ± 16.50 | 39.03 ± 16.30 |" in text
    assert "| 39.72 ± 16.11 | 39.65 ± 16.40 | 39.03 ± 16.30 | +0.28 [" in text
    assert "] bound | ±3.53 |" in text  # Its interval [−3.25, +3.81] covered only the seeds.
    assert "\n\n**Found.** Nothing.\n\n" in text and "****" not in text


def test_one_of_a_later_format_is_refused(results):
    record = json.loads((results / "runs.jsonl").read_text().splitlines()[0])
    record["made_with"] |= {"format": 99, "ccl_jax": "9.0"}
    (results / "runs.jsonl").write_text(json.dumps(record) + "\n")
    with pytest.raises(ValueError, match=r"its format is 99, .* use version 9\.0 or later"):
        records.known(results.parent)
