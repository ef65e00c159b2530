"""Privacy for patients in folders of DICOM files: the site report, simulations and real sites."""

import json
import re

import numpy as np
import pytest

from ccl_jax.runs import trainer
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.images import site_images, site_runs
from experiments import export, site
from experiments.site_report import command as site_report
from tests.data import dicom_files
from tests.support import digits_of_sites, real_sites

pytest.importorskip("dp_accounting")

PATIENTS = {"a": 15, "b": 10, "c": 10}
IMAGES_PER_PATIENT = 3


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder, rng = tmp_path_factory.mktemp("dicom"), np.random.default_rng(0)
    for name, patients in PATIENTS.items():
        for number in range(patients * IMAGES_PER_PATIENT):
            patient = number // IMAGES_PER_PATIENT
            pixels = rng.normal(100 + 20 * (patient % 2), 40, (8, 8)).clip(0, 255).astype(np.uint8)
            file = folder / name / ("healthy", "ill")[patient % 2] / f"IM{number}"
            dicom_files.write(file, pixels, f"{name}{patient}")
    return folder


def simulation(data, tmp_path, **settings):
    settings |= {"model": "mlp", "image_size": 8, "dp_epsilon": 3, "dp_sample_rate": 1, "epochs": 4}
    config = site.USUAL.replace(data_dir=str(data), workdir=str(tmp_path / "run"), **settings)
    own = site_images.read_folder(config)
    return site_runs.build(config, list(own.values()), list(own), choose_epochs=False)


def test_a_guarantee_per_image_comes_with_the_epsilon_of_the_largest_patient(data, tmp_path):
    *_, warning = trainer.notes(simulation(data, tmp_path, dp_unit="image"))
    # One Gaussian mechanism with a third of the noise multiplier 1.391 has epsilon 11.
    assert "(3), epsilon is about 11." in warning and "--dp_unit=patient" in warning


def test_a_batch_of_patients_has_one_patient_in_each_group_of_rows(data, tmp_path):
    run = simulation(data, tmp_path, dp_unit="patient", dp_group_size=2)
    patients = [len(set(run.data.groups[shard])) for shard in run.data.partition.indices]
    assert run.privacy.dataset_size == max(patients) == 12
    assert "for each patient" in trainer.notes(run)[-1]
    positions = next(Fitter(run).feed.epoch(1)).data
    mask = positions >= 0
    assert mask.sum(axis=1).tolist() == [2 * count for count in patients]
    first, second = run.data.groups[positions[mask]].reshape(-1, 2).T
    assert (first == second).all() and len(set(first)) == sum(patients)


def test_images_without_patients_are_refused(digits, tmp_path, capsys):
    flags = ("--dp_epsilon=3", "--dp_unit=patient")
    assert digits_of_sites.simulate(digits("ab"), tmp_path / "run", *flags) == 2
    assert "has no patient identifiers" in capsys.readouterr().err


def test_real_sites_protect_patients_and_their_exports_say_so(data, tmp_path, capsys):
    real_sites.write_site_file(tmp_path, "ab")
    shared = ["--model=mlp", "--image_size=8", "--noprogress", "--nofigures", "--epochs=3"]
    shared += ["--dp_epsilon=3", "--dp_sample_rate=1", "--class_names=healthy,ill"]
    shared += [f"--sites={tmp_path / 'sites.toml'}"]
    real_sites.run_in_threads(
        [
            [*shared, f"--name={name}", f"--data_dir={data / name}", f"--workdir={tmp_path / name}"]
            for name in "ab"
        ]
    )
    reported = RunDirectory(tmp_path / "b").summary()["privacy"]
    assert (reported["dataset_size"], reported["group_size"], reported["secret"]) == (12, 8, True)
    output = tmp_path / "model.npz"
    assert (
        export.main(["export", f"--run={tmp_path / 'b'}", "--format=npz", f"--output={output}"])
        == 0
    )
    description = (tmp_path / "model.npz.json").read_text()
    privacy = json.loads(description)["privacy"]
    assert (privacy["private"], privacy["epsilon"], privacy["unit"]) == (True, 3, "patient")
    assert str(tmp_path) not in description


@pytest.mark.slow
def test_the_report_states_a_guarantee_per_patient(data, tmp_path, capsys):
    model = digits_of_sites.save_network(tmp_path / "network", seed=1)
    flags = [
        f"--data_dir={data}",
        f"--workdir={tmp_path / 'report'}",
        f"--model={model}",
        "--epochs=5",
    ]
    flags += ["--dp_epsilon=3", "--nodp_secret", "--draws=1", "--nofigures"]
    assert site_report.main(["report", *flags]) == 0
    report = " ".join(capsys.readouterr().out.split())
    assert re.search(r"epsilon (3|2\.99\d?) and delta 1e-05 for each patient", report)
    assert export.main(["export", f"--run={tmp_path / 'report'}", "--format=npz"]) == 0
    assert "The model is not private" in capsys.readouterr().err
