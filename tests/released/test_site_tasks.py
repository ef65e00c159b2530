"""Tasks that ccb07e04 left at real sites after three steps, without consent, continue with it."""

import json

import jax
import pytest

import ccl_jax
from ccl_jax.sites.arrays import _devices
from ccl_jax.tasks import heart
from experiments import cli, predict, train
from tests.sites.test_heart_example import write_hospitals
from tests.support import real_sites
from tests.tasks.test_tabular import hospitals

pytestmark = pytest.mark.filterwarnings("ignore:Package versions have changed")


def unpack(name, sites, write_data, folder, monkeypatch):
    """The archives have relative paths, and neither data nor keys."""
    real_sites.unpack(f"ccb07e04/{name}", folder)
    (folder / name / "data").mkdir()
    write_data(folder / name / "data")
    real_sites.write_site_file(folder / name, sites)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(_devices, "_choose_devices", lambda *_: jax.local_devices()[:1])


def resume(name, sites, *flags):
    commands = [[f"--workdir={name}/{site}", "--resume", *flags] for site in sites]
    return set(real_sites.exit_codes_in_threads(commands))


def test_a_table_keeps_its_preprocessing(tmp_path, monkeypatch, capsys):
    """That release did not use the column `rare`, which only one site has."""
    unpack("table", "abcd", hospitals, tmp_path, monkeypatch)
    assert resume("table", "abcd") == {2}
    assert "To continue this run, accept this risk with --trust_peers" in capsys.readouterr().err
    assert resume("table", "abcd", "--trust_peers") == {0}
    argv = ["train", "--workdir=table/all", "--resume", "--epochs=2"]
    assert cli.run_main(train.main, train.DEFAULTS, None, argv) == 0
    for name in ("a", "all"):
        assert ccl_jax.load_run(f"table/{name}").step == 8
        stored = json.loads((tmp_path / "table" / name / "task.json").read_text())
        assert "rare" in stored["preprocessing"]["unused"]


@pytest.mark.slow
def test_a_private_heart_task_keeps_its_exact_statistics(tmp_path, monkeypatch):
    unpack("heart", heart.HOSPITALS, write_hospitals, tmp_path, monkeypatch)
    assert resume("heart", heart.HOSPITALS) == {2}
    assert resume("heart", heart.HOSPITALS, "--trust_peers") == {0}
    assert "exact statistics" in ccl_jax.load_run("heart/va").privacy.statement
    assert predict.main(["predict", "--run=heart/va"]) == 0
