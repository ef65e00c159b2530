"""Runs that earlier releases left after one of two epochs open whole, and continue."""

import hashlib
import json
import tarfile
from pathlib import Path

import numpy as np
import pytest

import ccl_jax
from ccl_jax.data import datasets
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory
from experiments import cli, compare, digits, predict
from tests.released import repeated_task

HERE = Path(__file__).parent

# What the release itself came to after the second epoch: cross-entropy, loss on the test set, bytes.
ENDS = {
    "2e3e69d/compressed": (2.17613, 2.27142, 210_048),
    "66217f7/moon": (2.26973, 2.27579, 492_000),
    "26427b1/ccl": (2.09225, 2.08388, 1_038_600),
    "a927f09/smoothed": (2.13312, 2.11671, 1_046_400),
}


@pytest.fixture(params=ENDS)
def stored(request, tmp_path):
    """A run directory, and how it ended."""
    return unpack(request.param, tmp_path), ENDS[request.param]


def unpack(name: str, folder: Path) -> Path:
    with tarfile.open(HERE / f"{name}.tar.xz") as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", lambda member, _: member)
        tar.extractall(folder)
    return folder / Path(name).name


def test_a_finished_run_of_49ae896d_is_read_and_extended(tmp_path, capsys):
    folder = unpack("49ae896d/ccl", tmp_path)
    run, data = ccl_jax.load_run(folder), datasets.load("digits")
    right = run.predict(data.test_images).argmax(axis=-1) == data.test_labels
    assert (run.step, float(np.mean(right))) == (36, pytest.approx(run.row["consensus_accuracy"]))
    resume = ["digits", f"--workdir={folder}", "--resume", "--quiet"]
    assert cli.run_main(digits.main, digits.DEFAULTS, "", [*resume, "--epochs=4"]) == 0
    summary = RunDirectory(folder).summary()
    # Format 2 has the bytes of the first three epochs, but not their rounds.
    assert (summary["bytes_sent_per_agent"], summary["communication_rounds"]) == (4_185_600, None)
    assert "4.19" in capsys.readouterr().out


@pytest.mark.slow_except("gossip-muon-2.294428")
@pytest.mark.parametrize(
    ("name", "cross_entropy"),
    [("gossip-muon", 2.294428), ("tree-muon", 2.229890), ("ccl", 1.822649)],
)
def test_unequal_agents_of_e3ae6277_continue_with_their_muon(name, cross_entropy, tmp_path):
    """That release reached these values in one further epoch, with another order of the samples."""
    stored = ccl_jax.load_run(unpack(f"e3ae6277/{name}", tmp_path)).config
    hparam = [text for text in stored.hparam if text != "matrix_axes=flatten"]
    config = stored.replace(resume=True, quiet=True, epochs=stored.epochs + 1, hparam=hparam)
    ended = ccl_jax.train(config.replace(batch_size=0))
    assert ended["cross_entropy"] == pytest.approx(cross_entropy, rel=0.02)


@pytest.mark.parametrize("release", ["753723fb", "f8f7ed5c", "689b4683"])
def test_a_finished_run_is_read_and_extended(release, tmp_path):
    """The expected values are those of one further epoch with that release."""
    run, data = ccl_jax.load_run(unpack(f"{release}/ccl", tmp_path)), datasets.load("digits")
    right = run.predict(data.test_images).argmax(axis=-1) == data.test_labels
    assert (run.step, float(np.mean(right))) == (42, pytest.approx(run.row["consensus_accuracy"]))
    ended = ccl_jax.train(run.config.replace(resume=True, quiet=True, epochs=4))
    assert ended["cross_entropy"] == pytest.approx(1.727203, rel=1e-4)
    assert ended["local_loss_mean"] == pytest.approx(1.733136, rel=1e-4)
    assert (ended["bytes_sent_per_agent"], ended["communication_rounds"]) == (4_883_200, 112)


def test_a_finished_run_of_ad3ce27e_is_extended_with_its_clock(tmp_path):
    """The expected values are those of one further epoch with that release."""
    run, data = ccl_jax.load_run(unpack("ad3ce27e/ccl", tmp_path)), datasets.load("digits")
    right = run.predict(data.test_images).argmax(axis=-1) == data.test_labels
    assert (run.step, float(np.mean(right))) == (36, pytest.approx(run.row["consensus_accuracy"]))
    ended = ccl_jax.train(run.config.replace(resume=True, quiet=True, epochs=4))
    assert ended["cross_entropy"] == pytest.approx(1.859769, rel=1e-4)
    assert ended["local_loss_mean"] == pytest.approx(1.858670, rel=1e-4)
    assert (ended["bytes_sent_per_agent"], ended["communication_rounds"]) == (4_185_600, 96)
    assert ended["modelled_seconds"] == pytest.approx(2.15424)


def checksums(folder: Path) -> dict[str, str]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@pytest.mark.slow
def test_a_task_of_ccb07e04_keeps_the_split_that_ignored_copies(tmp_path, capsys):
    """The expected loss is that of one further epoch with that release."""
    repeated_task.register()
    stored = ccl_jax.load_run(unpack("ccb07e04/repeated", tmp_path)).config
    resumed = stored.replace(resume=True, epochs=2)
    assert ccl_jax.train(resumed)["consensus_loss"] == pytest.approx(0.382229, rel=1e-4)

    def shared_rows(config):
        problem = ccl_jax.prepare(config).problem
        return set(problem.train.rows % 30) & set(problem.test.rows % 30)

    assert shared_rows(resumed)
    assert "the scores are too high" in capsys.readouterr().err
    assert not shared_rows(stored.replace(workdir=None))


def test_it_is_read_and_left_as_it_is(stored, monkeypatch):
    folder, _ = stored
    monkeypatch.chdir(folder.parent)
    before = checksums(folder)
    run = ccl_jax.load_run(folder)
    data = datasets.load("digits")
    right = run.predict(data.test_images).argmax(axis=-1) == data.test_labels
    assert (run.step, float(np.mean(right))) == (12, pytest.approx(run.row["consensus_accuracy"]))
    assert predict.main(["predict", f"--run={folder}", "--output=table.csv"]) == 0
    (read,) = compare.read([folder])
    assert read.status == "1 of 2 epochs" and read.settings["lambda_m"] == run.config.lambda_m
    assert checksums(folder) == before


@pytest.mark.slow
def test_it_goes_on_as_it_would_have_and_then_longer(stored):
    folder, (cross_entropy, loss, sent) = stored
    config = ccl_jax.load_run(folder).config.replace(resume=True, quiet=True)
    ended = ccl_jax.train(config)
    # Rounding decides which entries top-k sends.
    assert ended["cross_entropy"] == pytest.approx(cross_entropy, rel=2e-3)
    assert ended["local_loss_mean"] == pytest.approx(loss, rel=2e-3)
    assert ended["bytes_sent_per_agent"] == sent
    assert ccl_jax.train(config.replace(epochs=3))["steps"] == 36
    assert [row["epoch"] for row in RunDirectory(folder).read_metrics()] == [1, 2, 3]


@pytest.mark.slow
def test_the_same_command_goes_on_although_defaults_have_changed(stored):
    """As fmnist's epochs did, 100 in 2e3e69d and then 200, and the epochs between evaluations."""
    folder, _ = stored
    settings = json.loads((folder / "config.json").read_text())
    changed = ("--epochs=", "--eval_every=", "--workdir=")
    typed = [flag for flag in settings["made_with"]["command"] if not flag.startswith(changed)]
    argv = [*typed, f"--workdir={folder}", "--resume"]
    assert cli.run_main(digits.main, digits.DEFAULTS, "", argv) == 0
    assert [row["epoch"] for row in RunDirectory(folder).read_metrics()] == [1, 2]


def test_it_does_not_go_on_with_another_split(tmp_path):
    """Format 1 has no checksums of its data, but says who held how many images of each class."""
    file = unpack("2e3e69d/compressed", tmp_path) / "partition.json"
    split = json.loads(file.read_text())
    split["samples_by_agent_and_class"][0][0] += 1
    file.write_text(json.dumps(split))
    config = ccl_jax.load_run(file.parent).config.replace(resume=True, quiet=True)
    with pytest.raises(ValueError, match="was started with another split"):
        ccl_jax.train(config)


def test_d2_goes_on_with_the_correction_of_its_last_step():
    """x' = x - eta (u - c): from x = 3, u = 2 and eta = 0.5 to x' = 4 by c = 4."""
    one = lambda value: np.full((2, 1), value, np.float32)
    found = {
        ".step": np.int32(7),
        ".params['w']": one(4),
        ".algorithm.previous['w']": one(3),
        ".algorithm.gradient['w']": one(2),
        ".algorithm.lr": np.float32(0.5),
    }
    kept = {name: found[name] for name in (".step", ".params['w']", ".algorithm.lr")}
    wanted = kept | {".algorithm.correction['w']": one(0), ".memory.fresh": np.array(False)}
    new = formats.arrays(found, wanted)
    assert new.keys() == wanted.keys() and not new[".memory.fresh"]
    assert new[".algorithm.correction['w']"].tolist() == [[4], [4]]


def test_asynchronous_times_of_format_7_gain_their_laps():
    times = {".algorithm.agenda.gradient_at": np.array([10, 10**8], np.int32)}
    laps = ".algorithm.agenda.laps['gradient_at']"
    migrated = formats.arrays(times, times | {laps: np.array([0, 3000], np.int32)})
    np.testing.assert_equal(migrated, times | {laps: [0, 0]})


def test_a_later_format_is_refused_by_name(tmp_path):
    folder = unpack("26427b1/ccl", tmp_path)
    settings = json.loads((folder / "config.json").read_text())
    settings["made_with"] |= {"format": formats.FORMAT + 1, "ccl_jax": "9.0"}
    (folder / "config.json").write_text(json.dumps(settings))
    expected = (
        rf"format is {formats.FORMAT + 1}.* up to {formats.FORMAT}; use version 9\.0 or later"
    )
    with pytest.raises(ValueError, match=expected):
        ccl_jax.load_run(folder)
