"""Figures in the background, in programs of their own: here JAX has started, so nothing may fork."""

import os
import subprocess
import sys

import pytest

from ccl_jax.runs.reporting import drawing

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="other systems draw at once")

START = """
import multiprocessing, os, signal, time
from pathlib import Path
from ccl_jax.runs.reporting import drawing

def plot(path):
    time.sleep(0.1)
    path.write_text(str(os.getpid()))

def drawn_here(name):
    return Path(name).read_text() == str(os.getpid())
"""


def python(folder, *words):
    """Returns when all processes have ended that share its output."""
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=200)


@on_linux
def test_figures_outlast_a_failure_a_signal_and_either_process(tmp_path):
    program = """
with drawing.in_background():
    drawing.draw(Path("missing/a"), plot)
    multiprocessing.active_children()[0].terminate()
    drawing.draw(Path("b"), plot)
assert not drawn_here("b") and not signal.pthread_sigmask(signal.SIG_BLOCK, [])

with drawing.in_background():
    (process,) = multiprocessing.active_children()
    process.kill()
    process.join()
    drawing.draw(Path("c"), plot)
assert drawn_here("c")

with drawing.in_background():
    drawing.draw(Path("d"), plot)
    os.kill(os.getpid(), signal.SIGKILL)
"""
    ended = python(tmp_path, "-W", "ignore", "-c", START + program)
    assert ended.returncode == -9, ended.stderr
    failed, killed = ended.stderr.splitlines()
    assert failed.startswith("warning: the figure missing/a could not be drawn")
    assert "was killed" in killed
    assert (tmp_path / "d").exists()


def test_figures_are_drawn_at_once_where_jax_has_started(tmp_path):
    with drawing.in_background():
        drawing.draw(tmp_path / "a", lambda path: path.write_text(str(os.getpid())))
        assert (tmp_path / "a").read_text() == str(os.getpid())


@pytest.mark.slow
@on_linux
def test_a_comparison_has_all_figures_without_drawing_any_itself(tmp_path):
    program = """
import sys
from experiments import digits
digits.main(digits.DEFAULTS.replace(agents=2, devices=1, epochs=1, workdir="run"))
assert "matplotlib" not in sys.modules
"""
    ended = python(tmp_path, "-c", program)
    assert ended.returncode == 0 and "warning" not in ended.stderr, ended.stderr
    assert "run/figures/accuracy.png" in ended.stdout and "partition.png" in ended.stdout
    found = sorted(file.stem for file in tmp_path.rglob("*.png"))
    assert found == 4 * ["accuracy"] + ["features"] + 3 * ["partition"]


@on_linux
def test_predict_imports_no_scikit_learn_and_a_run_no_matplotlib(tmp_path):
    program = """
import sys
import numpy as np
from ccl_jax.runs import sweep
from ccl_jax.tasks.heart import HOSPITALS
from experiments import heart
import experiments.predict, experiments._support.table_predictions
assert not {"sklearn", "scipy.stats"} & set(sys.modules)
for name in HOSPITALS:
    np.savetxt(f"processed.{name}.data", np.random.default_rng(0).normal(size=(30, 14)), "%f", ",")
sweep.main(heart.DEFAULTS.replace(data_dir=".", epochs=2, workdir="run"))
assert "matplotlib" not in sys.modules
"""
    ended = python(tmp_path, "-c", program)
    assert ended.returncode == 0 and "warning" not in ended.stderr, ended.stderr
    assert sorted(file.stem for file in tmp_path.rglob("*.png")) == ["accuracy", "partition"]
