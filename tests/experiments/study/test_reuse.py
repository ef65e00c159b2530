"""A study and its report use only records with the same settings, data and code."""

import csv
import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from ccl_jax.runs.inputs import built_in_code
from experiments import extensions
from experiments.study import (
    catalogue,
    command,
    figures,
    inputs,
    plan,
    records,
    report,
    reuse,
    run_identity,
)
from tests.support.reported import made_up

PLAN = """
seeds = [0]
[methods]
plain = { algorithm = "dsgd" }
[data.digits.settings]
model = "one-layer"
dataset = "npz"
data_dir = "own.npz"
agents = 2
partition = "iid"
epochs = 1
batch_size = 8
devices = 1
"""
MODEL = """
from flax import linen as nn
from ccl_jax import models

@models.register("one-layer")
class OneLayer(nn.Module):
    num_classes: int
    dtype: object = None

    @nn.compact
    def __call__(self, images):
        x = images.reshape(len(images), -1)
        return x, nn.Dense(self.num_classes, kernel_init=nn.initializers.zeros)(x)
"""
FLAGS = ["--study=mine.toml", "--results=results", "--extension=one_layer.py"]
FOLDER = Path("results/mine-digits")


def save(path, flipped=False):
    """Saves dark and bright images. With flipped test labels, a trained model gets all wrong."""
    Path(path).parent.mkdir(exist_ok=True)
    y = np.arange(64) % 2
    x = np.random.default_rng(0).integers(0, 50, (64, 8, 8, 1)) + 200 * y[:, None, None, None]
    x = x.astype("uint8")
    train = {"train_images": x[:48], "train_labels": y[:48]}
    np.savez(path, **train, test_images=x[48:], test_labels=y[48:] ^ flipped)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, registries):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(figures, "of_page", lambda outcome: [])
    Path("mine.toml").write_text(PLAN)
    Path("one_layer.py").write_text(MODEL)
    save("own.npz")


@pytest.fixture
def train(capsys):
    def train(*flags, code=0):
        assert command.main(["study", *FLAGS, *flags]) == code
        return capsys.readouterr().err

    return train


def earlier_record(config):
    return made_up(plan.Job("plain", (), config))


@pytest.fixture
def made(made):
    made.record = lambda config: earlier_record(config) | {"inputs": inputs.of(config)}
    return made


def page(*flags):
    assert report.main(["report", *FLAGS, *flags]) == 0
    return (FOLDER / "results.md").read_text()


def reported_accuracy(*flags):
    page(*flags)
    return float(next(csv.DictReader((FOLDER / "table.csv").read_text().splitlines()))["mean"])


def test_changed_labels_are_trained_again_and_both_records_stay_usable(train):
    train()
    save("own.npz", flipped=True)
    assert "These inputs have changed: labels of data own.npz" in train()
    assert reported_accuracy() == 0

    save("copy/own.npz")
    assert "1 of 1 runs are already finished" in train("--data_dir=copy/own.npz")
    for folder in ("copy", "results/runs"):
        shutil.rmtree(folder)
    Path("own.npz").unlink()
    assert (reported_accuracy(), reported_accuracy("--data_dir=copy/own.npz")) == (0, 100)
    assert "cannot be read, so changes are not detected" in train()


def test_an_unfinished_run_starts_again_after_an_edit_of_the_step(train, monkeypatch, capsys):
    train()
    (directory,) = Path("results/runs").iterdir()
    for file in (directory / "record.json", FOLDER / "runs.jsonl"):
        file.unlink()
    monkeypatch.setattr(built_in_code, "shared_checksum", lambda: "edited")
    assert "starts again, because these inputs have changed: shared code of ccl_jax" in train()
    assert len(list(Path("results/runs").glob("*/config.json"))) == 2


def test_a_report_never_mixes_two_versions_of_the_code(train, made):
    train("--seeds=0")
    Path("one_layer.py").write_text(MODEL + "GAIN = 2")
    extensions.LOADED.clear()  # As in a new process.
    assert "This code has changed since the study ran: one_layer.py" in page()
    train("--seeds=1")
    text = page("--seeds=0,1")
    assert "for one seed (1)" in text and "have changed: one_layer.py of model one-layer" in text


def test_a_report_without_the_stored_plan_names_mixed_inputs(train, made):
    train("--seeds=0")
    save("own.npz", flipped=True)
    train("--seeds=1")
    (FOLDER / "plan.json").unlink()
    assert "different versions of these inputs: labels" in page("--seeds=0,1")


def test_earlier_records_are_reused_until_the_data_change(train, made):
    record = earlier_record(catalogue.load("mine.toml").jobs()[0].config)
    record["made_with"] |= {"ccl_jax": "0.5.0", "format": 5}
    records.write(FOLDER / "runs.jsonl", [record])
    notes = train()
    assert made.configs == [] and "ccl_jax 0.5.0 are reused" in notes and "assumed" in notes
    save("own.npz", flipped=True)
    train()
    assert len(made.configs) == 1 and record in records.read(FOLDER / "runs.jsonl")


def test_earlier_records_of_other_code_are_not_reused(train, made):
    record = earlier_record(catalogue.load("mine.toml").jobs()[0].config)
    record["made_with"]["own_code"] = {"one_layer.py": "0123456789ab"}
    records.write(FOLDER / "runs.jsonl", [record])
    assert "have changed: one_layer.py" in train() and len(made.configs) == 1


@pytest.mark.parametrize("has_run_directory", [False, True])
def test_earlier_records_belong_to_one_label_column(train, made, has_run_directory):
    Path("own.npz").unlink()  # The file has no columns, and the migration reads no data.
    config = catalogue.load("mine.toml").jobs()[0].config
    records.write(FOLDER / "runs.jsonl", [earlier_record(config)])
    if has_run_directory:
        directory = records.folder(run_identity.identity(config), FOLDER.parent)
        directory.mkdir(parents=True)
        (directory / "config.json").write_text(json.dumps(vars(config) | {"label_column": "kind"}))
    else:
        Path("mine.toml").write_text(PLAN + 'label_column = "kind"')
        train()
    for column in ("grade", "kind", None):
        study = catalogue.load("mine.toml", label_column=column)
        is_used = study.jobs()[0].identity in reuse.current(study, FOLDER.parent)
        assert is_used == (column == "kind")


def test_inputs_that_change_during_a_study_stop_it(train, made):
    made.record = lambda c: (
        earlier_record(c) | {"inputs": {"model one-layer": {"one_layer.py": "0"}}}
    )
    assert "changed while the study was running" in train(code=2)
    assert len(records.read(FOLDER / "runs.jsonl")) == 1


def test_data_that_have_become_invalid_stop_a_finished_study(train, made):
    train()
    Path("own.npz").write_text("damaged")
    assert "own.npz" in train(code=2)


def test_different_data_of_one_name_in_one_grid_are_refused(train, made):
    save("other/own.npz", flipped=True)
    Path("mine.toml").write_text(PLAN + '[axes.data]\na = {}\nb = { data_dir = "other/own.npz" }')
    assert "several paths whose contents differ" in train(code=2)


@pytest.mark.parametrize("change", ["settings", "labels"])
def test_a_finding_belongs_to_its_plan_and_its_inputs(train, made, change):
    train()
    (FOLDER / "finding.md").write_text("It helps.")
    if change == "settings":
        Path("mine.toml").write_text(PLAN + "lr = 0.5")
    else:
        save("own.npz", flipped=True)
    train()
    text = page()
    assert "It helps." not in text and f"written before these changed: {change}" in text
    (FOLDER / "finding.md").write_text("It still helps.")
    Path("mine.toml").write_text('title = "Renamed"' + Path("mine.toml").read_text())
    assert "**It still helps.**" in page()


def test_a_study_of_an_earlier_release_names_its_default_weights(train, made):
    on_star = PLAN.replace("agents = 2", 'agents = 4\ntopology = "star"')
    Path("mine.toml").write_text(on_star + 'weights = "uniform"')
    train()
    stored = json.loads((FOLDER / "plan.json").read_text())
    (FOLDER / "plan.json").write_text(json.dumps(stored | {"format": 8}))
    assert "1 of 1 runs are already finished" in train()
    Path("mine.toml").write_text(on_star)
    said = train()
    assert 'set weights = "uniform"' in said and "already finished" not in said
