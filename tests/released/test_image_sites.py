"""The image runs of real sites from earlier releases open, but only a new run continues them."""

import json

import jax
import numpy as np
import pytest

import ccl_jax
from experiments import compare, export, predict, site
from tests.support import digits_of_sites, real_sites

INTERRUPTED, FINISHED = "a927f09/sites", "a31f5fa8/coordinator"


@pytest.fixture
def data(tmp_path):
    (tmp_path / "data").mkdir()
    digits_of_sites.write(tmp_path / "data")
    return tmp_path / "data"


def unpack(archive, tmp_path):
    real_sites.unpack(archive, tmp_path)
    return tmp_path / "sites"


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize(
    "archive, model", [(INTERRUPTED, "site 1"), (FINISHED, "consensus model")], ids=str
)
def test_a_stored_run_opens(archive, model, data, tmp_path):
    run = unpack(archive, tmp_path) / "b"
    assert ccl_jax.load_run(run).model_name() == model
    assert predict.main(["predict", f"--run={run}", f"--data_dir={data}/b.npz"]) == 0
    assert export.main(["export", f"--run={run}", "--format=npz"]) == 0
    assert compare.read([run])[0].rows


@pytest.mark.parametrize("archive", [INTERRUPTED, FINISHED])
def test_a_stored_run_is_not_continued_and_stays_unchanged(archive, data, tmp_path, capsys):
    folder = unpack(archive, tmp_path)
    real_sites.write_site_file(folder, "abc")
    before = contents(folder)
    assert site.main(["site", *real_sites.trusting_flags_of("a", data, folder), "--epochs=9"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert f"--init_from={folder / 'a'}" in line and contents(folder) == before


def test_a_new_run_starts_from_a_stored_one(data, tmp_path):
    old, new = unpack(FINISHED, tmp_path) / "b", tmp_path / "new"
    assert digits_of_sites.simulate(data, new, f"--init_from={old}", "--epochs=1", "--lr=1e-9") == 0
    models = [ccl_jax.load_run(x).consensus for x in (old, new)]
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), *models)


def test_a_simulation_with_several_agents_per_site_is_not_continued(data, tmp_path, capsys):
    run = tmp_path / "run"
    assert digits_of_sites.simulate(data, run, "--epochs=1") == 0
    partition = json.loads((run / "partition.json").read_text())
    (run / "partition.json").write_text(json.dumps(partition | {"agents": list(range(6))}))
    assert site.main(["site", f"--workdir={run}", "--resume", "--epochs=2"]) == 2
    assert f"--init_from={run}" in capsys.readouterr().err
