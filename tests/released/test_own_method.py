"""A run and a study that ccb07e04 made with a user's method still notice an edit, and only that."""

import sys
from pathlib import Path

import pytest

import ccl_jax
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import run_inputs
from ccl_jax.runs.storage.directory import RunDirectory
from experiments import extensions
from experiments.study import catalogue, command, reuse
from tests.released.test_runs import unpack

FILE = Path("my_method.py")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, registries):
    monkeypatch.chdir(unpack("ccb07e04/own_method", tmp_path))
    monkeypatch.setattr(extensions, "LOADED", [])
    monkeypatch.delitem(sys.modules, "my_method", raising=False)


def load(appended=""):
    FILE.write_text(FILE.read_text() + appended)
    extensions.load(str(FILE))


def test_the_run_resumes_until_its_method_is_edited(capsys):
    def resume():
        stored = RunDirectory("run").settings()
        del stored["made_with"]
        config = Config(**stored).replace(workdir="run", resume=True, epochs=2)
        run_inputs.check_resumed(ccl_jax.prepare(config))

    load()
    resume()
    assert FILE.name not in capsys.readouterr().err
    load("# A comment.\n")
    resume()
    load("RATE = 2\n")
    with pytest.raises(ValueError, match="code of the algorithm mine has changed"):
        resume()


def test_the_study_keeps_the_run_that_the_user_has_kept(capsys):
    flags = ["--study=small.toml", "--results=results", f"--extension={FILE}"]
    assert command.main(["study", *flags]) == 0
    notes = capsys.readouterr().err
    assert "1 of 1 runs are already finished" in notes and "because --keep_runs" in notes
    study = catalogue.load("small.toml")
    assert len(reuse.preview(study, Path("results"))) == 1
    load("RATE = 2\n")
    assert reuse.preview(study, Path("results")) == {}
