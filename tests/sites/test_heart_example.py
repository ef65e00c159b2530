"""examples/heart_sites.py: four hospitals as processes on 127.0.0.1."""

import json
import os
import re
import subprocess
import sys

import numpy as np
import pytest

from ccl_jax.tasks import heart
from tests.support.real_sites import ROOT

EXAMPLE = ROOT / "examples/heart_sites.py"


def write_hospitals(folder):
    """The age separates the patients, and each hospital has another share of ill ones."""
    random = np.random.default_rng(0)
    for number, name in enumerate(heart.HOSPITALS):
        table = random.integers(0, 5, (60 + 20 * number, 14)).astype(float)
        is_ill = np.arange(len(table)) % 5 <= number
        table[:, 0] = random.normal(np.where(is_ill, 70, 40), 3)
        table[:, 13] = is_ill
        np.savetxt(folder / f"processed.{name}.data", table, delimiter=",")


def run(folder):
    command = [sys.executable, EXAMPLE, f"--data_dir={folder}"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280
    )


def test_the_page_of_sites_quotes_the_example():
    (block,) = re.findall(r"```py\n(.*?)```", (ROOT / "docs/sites.md").read_text(), re.DOTALL)
    assert [line for line in block.splitlines() if line not in EXAMPLE.read_text()] == []


@pytest.mark.slow
def test_a_missing_file_is_reported_before_any_site_starts(tmp_path):
    result = run(tmp_path)
    assert result.returncode == 2 and "processed.cleveland.data does not exist" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_four_hospitals_learn_with_the_statistics_of_the_pooled_rows(tmp_path):
    write_hospitals(tmp_path)
    result = run(tmp_path)
    assert result.returncode == 0, result.stderr
    accuracies = dict(re.findall(r"(\w+) +test accuracy ([\d.]+)%", result.stdout))
    assert sorted(accuracies) == list(heart.HOSPITALS)
    assert min(map(float, accuracies.values())) > 90

    pooled = np.concatenate([heart.read_hospital(tmp_path, x)[0][0] for x in heart.HOSPITALS])
    stored = json.loads((tmp_path / "runs/heart_sites/va/sum-variance.json").read_text())
    (squares,) = stored["shared"]["sums"]
    # Only the order of the additions differs.
    np.testing.assert_allclose(np.divide(squares, len(pooled) - 1), pooled.var(0, ddof=1), 1e-12)
