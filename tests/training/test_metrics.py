"""Metrics of a user's own: what they are given, and where what they return is found."""

import csv
import json
import sys
from unittest import mock

import jax
import numpy as np
import pytest

from ccl_jax import models, trees
from ccl_jax.devices.parallel import Plan
from ccl_jax.training import metrics
from experiments import compare, extensions
from experiments.study import command, records
from tests.support import digits_of_sites, tiny_main
from tests.support.studies import SMALL
from tests.support.tiny import IMAGE, spread
from tests.training.evaluators import evaluation_of, evaluator_of
from tests.training.test_evaluation import MODEL, dataset

MINE = """
import numpy as np

from ccl_jax.training import metrics


@metrics.register("recall_of_0")
def recall_of_0(logits, labels):
    return (logits.argmax(axis=1) == 0)[labels == 0].mean()
"""

SHORT = ("--algorithm=dsgd", "--epochs=1", "--devices=1")


@pytest.fixture(autouse=True)
def registry(monkeypatch):
    """Empty, and as it was after the test."""
    monkeypatch.setattr(extensions, "LOADED", [])
    monkeypatch.setattr(sys, "path", sys.path[:])
    with mock.patch.dict(metrics.REGISTRY, clear=True):
        yield


def register_known():
    """Metrics that evaluations have anyway."""

    @metrics.register("hits")
    def hits(logits, labels):
        return (logits.argmax(axis=1) == labels).mean()

    @metrics.register("entropy")
    def entropy(logits, labels):
        logits = logits.astype(np.float64)
        return np.mean(np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(labels)), labels])


@pytest.mark.parametrize("plan", [Plan(8, batch_devices=2), Plan(1)], ids=["eight", "one"])
def test_they_are_given_every_test_image_once(plan):
    register_known()
    params = spread(trees.stack(models.init(MODEL, jax.random.key(0), IMAGE)[0], 8), scale=1.0)
    evaluator = evaluator_of(MODEL, dataset(), batch_size=5, plan=plan)
    summary = evaluation_of(evaluator, 8)((plan.put(params), {}))
    assert summary["local_accuracy_min"] < summary["local_accuracy_max"]
    for name, known in (("hits", "accuracy"), ("entropy", "loss")):
        assert summary[f"local_{name}_mean"] == pytest.approx(summary[f"local_{known}_mean"])
        assert summary[f"consensus_{name}"] == pytest.approx(summary[f"consensus_{known}"])
    for of in ("min", "max"):
        assert summary[f"local_hits_{of}"] == summary[f"local_accuracy_{of}"]


def test_sites_measure_on_their_own_images(tmp_path):
    register_known()
    (tmp_path / "data").mkdir()
    digits_of_sites.write(tmp_path / "data")
    flags = ("--algorithm=dsgd", "--epochs=1")
    assert digits_of_sites.simulate(tmp_path / "data", tmp_path / "run", *flags) == 0
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["local_hits_mean"] == pytest.approx(summary["local_accuracy_mean"])
    assert summary["consensus_entropy"] == pytest.approx(summary["consensus_loss"])


def test_a_study_compares_methods_by_one(tmp_path):
    """Two runs, whose last evaluation is in the study's record and in the files of `compare`."""
    (tmp_path / "mine.py").write_text(MINE)
    metric, plan = "local_recall_of_0_min", tmp_path / "small.toml"
    plan.write_text(SMALL.replace("[methods]", f'metrics = ["{metric}"]\n[methods]'))
    own = (f"--extension={tmp_path}/mine.py", f"--results={tmp_path}/results", "--seeds=0")
    assert command.main(["study", f"--study={plan}", "--only=plain", *own]) == 0
    (record,) = records.read(tmp_path / "results/small-digits/runs.jsonl")
    assert 0 <= record["summary"][metric] <= 1
    assert record["rows"][metric][-1] == record["summary"][metric]
    parts = {part for each in record["inputs"].values() for part in each}
    files = {part for part in parts if part.endswith(".py") and not part.startswith("ccl_jax/")}
    assert files == {"mine.py", "tiny_main.py"}


def test_compare_writes_them(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(MINE)
    monkeypatch.chdir(tmp_path)
    flags = ("--extension=mine.py", "--nofigures", "--quiet", *SHORT)
    assert tiny_main.main(["x", *flags, "--workdir=run"]) == 0
    assert compare.main(["compare", "run", "--output=all.csv"]) == 0
    (row,) = csv.DictReader((tmp_path / "all.csv").read_text().splitlines())
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert float(row["consensus_recall_of_0"]) == summary["consensus_recall_of_0"]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            '"recall_of_0"',
            '"accuracy"',
            "metric 'accuracy' is always recorded. Choose another name",
        ),
        (
            "logits, labels",
            "logits",
            "metric recall_of_0 must accept the arguments (logits, labels), but",
        ),
        (
            "labels == 0",
            "label == 0",
            "mine.py, line 9, in recall_of_0: NameError: name 'label' is",
        ),
    ],
)
def test_a_wrong_one_is_one_line(old, new, message, tmp_path, capsys):
    file = tmp_path / "mine.py"
    file.write_text(MINE.replace(old, new))
    flags = ("--nofigures", "--quiet", *SHORT)
    assert tiny_main.main(["x", f"--extension={file}", *flags, f"--workdir={tmp_path}/run"]) == 2
    assert message in capsys.readouterr().err


def test_what_is_no_number_is_refused():
    metrics.register("right")(lambda logits, labels: logits.argmax(axis=1) == labels)
    with pytest.raises(ValueError, match=r"right returns an array \[3\]; it must return a number"):
        metrics.measure("right", np.zeros((3, 2)), np.zeros(3, int))


def test_a_model_that_has_diverged_is_not_measured():
    metrics.register("fails")(lambda logits, labels: 1 / 0)
    assert np.isnan(metrics.measure("fails", np.full((3, 2), np.nan), np.zeros(3, int)))
