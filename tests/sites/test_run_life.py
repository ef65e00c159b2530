"""Whole runs of real sites on 127.0.0.1: changed data, local checks, and the end."""

import datetime
import json
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites.driver import outcomes
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.images import site_runs
from experiments import export, predict, site
from tests.support import digits_of_sites, real_sites
from tests.support.digits_of_sites import COMMON, GOSSIP, simulate
from tests.support.real_sites import summary_of, trusting_flags_of

pytestmark = pytest.mark.usefixtures("quick_redial")

SHORT = (*COMMON, GOSSIP, "--epochs=2", "--batch_size=20")
CHAIN = 'edges = [["a", "b"], ["b", "c"]]'


def correct_one_label(file):
    """Changes none of the numbers that sites tell each other, so that only the digest can tell."""
    arrays = dict(np.load(file))
    arrays["train_labels"][0] = 1 if arrays["train_labels"][0] == 0 else 0
    np.savez(file, **arrays)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A finished run on the chain a - b - c, in which c could not write its result."""
    folder = tmp_path_factory.mktemp("finished")
    (folder / "data").mkdir()
    digits_of_sites.write(folder / "data", "abc")
    real_sites.write_site_file(folder, "abc", graph=CHAIN, days=1)
    write_state = SiteCheckpoints._write_state

    def fail_at_c(self, place, arrays):
        if self.path.parent.name == "c" and self._consensus is not None:
            raise OSError(28, "No space left on device")
        write_state(self, place, arrays)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(OSError, match="No space left"):
        patch.setattr(SiteCheckpoints, "_write_state", fail_at_c)
        patch.chdir(folder)
        real_sites.run_in_threads([command(name, "--patience=1") for name in "abc"])
    return folder


@pytest.fixture
def folder(original, tmp_path, monkeypatch):
    """A copy of that run, which is the current directory of new processes."""
    monkeypatch.setattr(outcomes, "_outcomes", {})
    monkeypatch.chdir(shutil.copytree(original, tmp_path / "copy"))
    return tmp_path / "copy"


def command(name, *flags):
    """The paths are relative, because a site rejoins only with its original --workdir."""
    return [*SHORT, *trusting_flags_of(name, Path("data"), Path()), *flags]


@pytest.mark.parametrize("loses_directory", [False, True])
def test_a_site_that_missed_the_end_fetches_the_consensus_model(loses_directory, folder, capsys):
    assert summary_of(folder / "b")["unconfirmed_neighbors"] == ["c"]
    assert summary_of(folder / "a")["unconfirmed_neighbors"] == []
    assert summary_of(folder / "c") is None
    own_model = ccl_jax.load_run(folder / "c").variables(0)
    if loses_directory:
        shutil.rmtree(folder / "c")
    real_sites.run_in_threads([["--workdir=b", "--resume", "--serve"], command("c")])
    assert ("missed the end" in capsys.readouterr().out) == loses_directory

    fetched, served = summary_of(folder / "c"), summary_of(folder / "b")
    assert fetched["result_from"] == ("b" if loses_directory else None)
    assert served["unconfirmed_neighbors"] == []
    for key in ("run_id", "steps", "consensus_distance"):
        assert fetched[key] == served[key]
    here, there = ccl_jax.load_run(folder / "c"), ccl_jax.load_run(folder / "a")
    jax.tree.map(np.testing.assert_array_equal, here.consensus, there.consensus)
    wanted = there.consensus if loses_directory else own_model
    jax.tree.map(np.testing.assert_array_equal, here.variables(0), wanted)
    assert predict.main(["predict", "--run=c", "--data_dir=data/c.npz"]) == 0


def test_exports_are_named_for_the_model_that_they_hold(folder):
    def exported(name, stem, *flags):
        assert export.main(["export", f"--run={folder / name}", "--format=npz", *flags]) == 0
        about = json.loads((folder / name / f"export/{stem}.npz.json").read_text())
        assert about["whose"] == stem
        assert about["metrics"] == {} and str(folder) not in json.dumps(about)
        return np.load(folder / name / f"export/{stem}.npz")["params/Dense_0/kernel"]

    sites_file = f"--sites={folder / 'sites.toml'}"
    flags = (GOSSIP, "--epochs=2", "--batch_size=20", sites_file)
    assert simulate(folder / "data", folder / "all", *flags) == 0
    kernels = Checkpoints(folder / "all/checkpoints").arrays(10)[".params['Dense_0']['kernel']"]
    np.testing.assert_array_equal(exported("a", "consensus"), exported("b", "consensus"))
    # The order of the sum differs.
    np.testing.assert_allclose(exported("a", "consensus"), kernels.mean(axis=0), rtol=0, atol=1e-6)
    np.testing.assert_allclose(exported("b", "site-1", "--agent=0"), kernels[1], rtol=0, atol=1e-6)
    # This site has no consensus model.
    np.testing.assert_allclose(exported("c", "site-2"), kernels[2], rtol=0, atol=1e-6)


def test_the_log_has_times_connections_and_fingerprints(original):
    lines = (original / "b/site.log").read_text().splitlines()
    times = [datetime.datetime.fromisoformat(line.split()[0]) for line in lines]
    assert all(time.tzinfo for time in times)
    fingerprint = RunDirectory(original / "a").read_json("site.json")["roster"][0]["certificate"]
    assert [line for line in lines if "Connected to a" in line and fingerprint in line]
    text = "\n".join(lines)
    assert summary_of(original / "b")["run_id"] in text and "Disconnected from c" in text
    assert "The certificate of a expires on" in text  # It is valid for one day.
    assert "No space left" in (original / "c/site.log").read_text()


def test_a_site_with_changed_labels_cannot_join_the_old_run(folder):
    correct_one_label(folder / "data/c.npz")
    shutil.rmtree(folder / "c")
    with real_sites.serving("b"), pytest.raises(ValueError, match="labels have changed"):
        real_sites.run_site(command("c"))
    assert not (folder / "c/site.json").exists()


def other_checkpoints(folder):
    record = RunDirectory(folder / "c").read_json("site.json")
    record["roster"][0]["salt"] = "of another run"
    RunDirectory(folder / "c").write_json("site.json", record)


LOCAL_PROBLEMS = {
    "labels have changed": (lambda folder: correct_one_label(folder / "data/c.npz"), []),
    "belongs to another run": (other_checkpoints, []),
    "but no site.json": (lambda folder: (folder / "c/site.json").unlink(), []),
    "no site_task.json": (lambda folder: (folder / "c/site_task.json").unlink(), []),
    "not a writable directory": (str, ["--workdir=sites.toml/c"]),
    "cannot read images": (str, ["--workdir=new", "--model=vgg11"]),
}


@pytest.mark.parametrize("action", [[], ["--check"]], ids=["train", "check"])
@pytest.mark.parametrize("message", LOCAL_PROBLEMS)
def test_a_local_problem_is_found_before_connecting(message, action, folder, monkeypatch, capsys):
    damage, flags = LOCAL_PROBLEMS[message]
    damage(folder)
    monkeypatch.setattr(Node, "__enter__", lambda _: pytest.fail("The site has connected."))
    assert site.main(["site", *command("c", *flags, *action)]) == 2
    assert message in capsys.readouterr().err
    assert not (folder / "new").exists()


def test_only_a_finished_run_is_served(folder, capsys):
    assert site.main(["site", *command("c", "--serve")]) == 2
    assert "no finished run" in capsys.readouterr().err


@pytest.mark.parametrize("mistake", ["spelling", "epochs"])
def test_the_check_finds_what_only_the_start_would(mistake, digits, tmp_path):
    data = digits("ab")
    real_sites.write_site_file(tmp_path, "ab")
    flags = {x: [*COMMON, "--check", *trusting_flags_of(x, data, tmp_path)] for x in "ab"}
    if mistake == "spelling":
        arrays = dict(np.load(data / "b.npz"))
        np.savez(data / "b.npz", **arrays | {"class_names": np.char.upper(arrays["class_names"])})
    else:
        flags["b"].append("--epochs=3")
    expected = "differ only in case" if mistake == "spelling" else "is 'auto' at a and 3 at b"
    with pytest.raises(ValueError, match=expected):
        real_sites.run_in_threads(list(flags.values()))
    assert not (tmp_path / "a").exists()


def test_a_local_copy_of_the_default_backbone_gets_the_same_defaults(tmp_path):
    small = {"model_type": "dinov2", "hidden_size": 384, "num_hidden_layers": 12, "patch_size": 14}
    local = site.USUAL.replace(model=f"hub:{tmp_path}")
    (tmp_path / "config.json").write_text(json.dumps(small))
    default = site_runs.with_defaults(site.USUAL, given=())
    assert site_runs.with_defaults(local, given=["model"]) == default.replace(model=local.model)
    (tmp_path / "config.json").write_text(json.dumps(small | {"hidden_size": 768}))
    assert site_runs.with_defaults(local, given=["model"]).image_size is None


@pytest.mark.slow
def test_fewer_sites_start_a_new_run_from_the_earlier_model(folder):
    real_sites.write_site_file(folder, "ab")
    new = {
        x: [f"--init_from={folder / x}", f"--workdir={folder}/new-{x}", "--lr=1e-9"] for x in "ab"
    }
    real_sites.run_in_threads([command(name, *new[name]) for name in "ab"])
    earlier, later = (ccl_jax.load_run(folder / name).consensus for name in ("a", "new-b"))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), earlier, later)
