"""The command that shows how a folder is read, and the privacy statement of runs on such folders."""

import json

import numpy as np
import pytest
from PIL import Image

import ccl_jax
from ccl_jax.data import datasets
from ccl_jax.runs import api
from ccl_jax.runs.adapters import images
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import protection
from experiments import export, manifest, predict
from tests.data import dicom_files

RAMP = np.arange(64, dtype=np.uint8).reshape(8, 8)


def write_scans(root, fields=lambda k: {"patient": f"MRN{k}/24"}):
    """Twelve patients with four grey images each."""
    for k in range(48):
        dicom_files.write(root / ("ill", "well")[k // 24] / f"IM{k}", RAMP + k, **fields(k // 4))
    return root


def test_the_command_writes_a_manifest_that_is_read_back(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(write_scans(tmp_path))
    dicom_files.write(tmp_path / "ill/IM0", 0 * RAMP, "MRN0/24")
    before = datasets.load("folder", ".")
    assert manifest.main(["manifest", "--data_dir=."]) == 0
    out, err = capsys.readouterr()
    assert "all all 40 8 12 0" in " ".join(out.split()) and "almost constant" in err
    assert "MRN" not in out + err + (tmp_path / "manifest.csv").read_text()
    with Image.open("manifest_contact_sheet.png") as sheet:
        assert (np.asarray(sheet.convert("L")) < 128).mean() > 0.5  # The images are dark.
    after = datasets.load("folder", ".")
    assert "from manifest.csv" in after.notes[0]
    np.testing.assert_array_equal(after.train_images, before.train_images)
    assert manifest.main(["manifest", "--data_dir=.", "--output=manifest.csv"]) == 2
    assert "may contain corrections" in capsys.readouterr().err


def test_a_private_split_hashes_whole_identifiers_and_not_their_pseudonyms(tmp_path):
    config = Config(dataset="folder", data_dir=str(tmp_path), image_size=8, dp_epsilon=3)

    def test_files():
        split = api.divide(config.replace(agents=1, partition="iid")).dataset
        assert "independently of the others. This gives" in split.notes[-1]
        return {file for file in split.test_origins.files if not file.endswith("new")}

    write_scans(tmp_path)
    before = test_files()
    dicom_files.write(tmp_path / "ill/new", RAMP + 100, "A/24")  # Changes all pseudonyms.
    assert test_files() == before


@pytest.mark.parametrize("known, unit", [(12, "patient"), (6, "patient or study"), (0, "study")])
def test_the_guarantee_has_the_true_unit_and_epsilon(known, unit, tmp_path):
    accounting = pytest.importorskip("dp_accounting")
    write_scans(
        tmp_path, lambda k: {"patient": f"M{k}" * (k < known), "StudyInstanceUID": f"1.{k}"}
    )
    config = Config(dataset="folder", data_dir=str(tmp_path), partition="iid", agents=2, epochs=2)
    config = config.replace(dp_epsilon=3, dp_unit="patient", dp_sample_rate=1)
    data = protection.protect(config, *images.divide(config))
    # Two agents with two full batches each are one Gaussian mechanism with half the noise.
    expected = accounting.get_epsilon_gaussian(data.privacy.noise_multiplier / 2, 1e-5)
    assert 2.99 < expected <= data.guarantee.epsilon == 3
    assert data.guarantee.unit == unit and f"for each {unit}." in data.guarantee.statement


@pytest.mark.slow
def test_terminal_summary_and_export_have_one_statement(tmp_path, capsys):
    root, run, model = write_scans(tmp_path / "data"), tmp_path / "run", tmp_path / "model.npz"
    config = Config(
        dataset="folder", data_dir=str(root), workdir=str(run), image_size=8, model="mlp"
    )
    config = config.replace(agents=2, partition="iid", epochs=2, figures=False)
    ccl_jax.train(config.replace(dp_epsilon=3, dp_unit="patient", dp_sample_rate=1, dp_delta=1e-5))
    terminal = capsys.readouterr().err
    assert export.main(["export", f"--run={run}", "--format=npz", f"--output={model}"]) == 0
    description = json.loads((tmp_path / "model.npz.json").read_text())
    stated = description["privacy"]
    assert stated["epsilon"] == 3 and stated["statement"] in terminal
    assert stated.items() <= json.loads((run / "summary.json").read_text())["privacy"].items()
    assert "window" in description["decoding"] and "IM1" not in str(description)
    assert predict.main(["predict", f"--run={run}", f"--images={root}"]) == 0
    assert "colour" not in capsys.readouterr().err
    (run / "privacy.json").unlink()  # Earlier releases did not write it.
    assert export.main(["export", f"--run={run}", "--format=npz"]) == 0
    assert "for each group of images at one agent" in capsys.readouterr().err
