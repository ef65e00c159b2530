"""A stored run is resumed or tested only with the test images that it has not been trained on."""

import json
import shutil
import stat

import numpy as np
import pytest
from PIL import Image

import ccl_jax
from ccl_jax.runs import results, trainer
from ccl_jax.runs.adapters import images
from ccl_jax.runs.adapters.images import stored_data
from ccl_jax.runs.preparation import run_inputs
from experiments import predict

PLAIN = [f"{'ab'[k % 2]}/{k:02}.png" for k in range(20)]
PATIENTS = [f"{'ab'[k % 2]}/patient_{k % 10}/{k:02}.png" for k in range(20)]
GIVEN = [f"{'test' if k % 10 < 2 else 'train'}/{name}" for k, name in enumerate(PATIENTS)]


@pytest.fixture
def start(tmp_path):
    """Stores the files with which a run on these images begins, in a format, and returns the run."""

    def start(names, dataset="folder-full", format=9, **settings):
        for k, name in enumerate(names):
            (tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
            pixels = np.random.default_rng(k).integers(0, 255, (8, 8, 3), np.uint8)
            Image.fromarray(pixels).save(tmp_path / "data" / name)
        paths = {"data_dir": str(tmp_path / "data"), "workdir": str(tmp_path / "run")}
        small = {"agents": 2, "partition": "iid", "image_size": 8, "model": "resnet8", "epochs": 1}
        config = ccl_jax.Config(dataset=dataset, figures=False, **paths, **small, **settings)
        run = ccl_jax.prepare(config)
        made_with = trainer.settings_to_store(run)["made_with"] | {"format": format}
        made_with["data"] = dict(made_with.pop("inputs")["data"])
        if format < 9:
            made_with["data"].pop("sampled_images", None)
        run.directory.create(vars(run.config) | {"made_with": made_with})
        if format == 9:
            results.write_data(run)
        return run

    return start


def resume(run, **changes):
    run_inputs.check_resumed(ccl_jax.prepare(run.config.replace(resume=True, **changes)))


def check_test_set(run):
    problem, data = images.divide(run.config)
    has_same_split = run_inputs.has_same_split(run.directory, problem, data)
    stored_data.check_test_set(run.config, run.directory, data.dataset, has_same_split)


@pytest.mark.parametrize("dataset", ["folder", "folder-full"])
def test_the_manifest_has_the_split_of_each_file_and_is_private(dataset, start, tmp_path):
    run = start(GIVEN, dataset)
    file = tmp_path / "run/manifest.json"
    assert json.loads(file.read_text()) == {
        split: {name: name.split("/")[1] for name in GIVEN if name.startswith(split)}
        for split in ("train", "test")
    }
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    resume(run, data_dir=str((tmp_path / "data").rename(tmp_path / "moved")))


@pytest.mark.parametrize("use", [resume, check_test_set])
def test_the_manifest_finds_a_moved_file_that_the_checksums_miss(use, start, tmp_path, monkeypatch):
    monkeypatch.setattr(stored_data, "_of_sample", lambda store: ())
    run = start(PLAIN)
    use(run)
    # With a new first file and without its last one, a class has other files at the drawn positions.
    (tmp_path / "data/a/18.png").rename(tmp_path / "data/a/0.png")
    with pytest.raises(ValueError, match=r"trained on a/.*now a test image.*--init_from"):
        use(run)


@pytest.mark.parametrize("use", [resume, check_test_set])
@pytest.mark.parametrize(
    ("names", "dataset", "format", "is_proven"),
    [
        (PATIENTS, "folder-full", 5, False),
        (PATIENTS, "folder-full", 6, True),
        (PATIENTS, "folder", 3, True),
        (PLAIN, "folder-full", 3, True),
        (GIVEN, "folder-full", 3, True),
    ],
)
def test_an_earlier_run_needs_proof_of_its_split(use, names, dataset, format, is_proven, start):
    run = start(names, dataset, format)
    if is_proven:
        use(run)
    else:
        with pytest.raises(ValueError, match=r"did not record its test images.*--init_from"):
            use(run)


def test_a_streamed_image_may_be_repaired_but_not_replaced(start, tmp_path):
    (tmp_path / "data/train/a").mkdir(parents=True)
    damaged = tmp_path / "data/train/a/damaged.png"
    damaged.write_bytes(b"\x89PNG")
    run = start(GIVEN, group_column="none")
    Image.new("RGB", (8, 8)).save(damaged)
    resume(run)
    shutil.copy(damaged, tmp_path / "data" / GIVEN[2])
    with pytest.raises(ValueError, match="another set of images"):
        resume(run)


def test_an_earlier_run_with_a_folder_that_is_now_refused_names_the_way_out(start, tmp_path):
    run = start(PLAIN, format=3)
    (tmp_path / "data/labels.csv").write_text("image,label\na/00.png,\na/02.png,b\n")
    with pytest.raises(ValueError, match=r"labels\.csv.*init_from"):
        resume(run)


def test_with_another_split_the_models_still_predict(start, tmp_path, capsys):
    run = start(PLAIN, "folder", 8)
    ccl_jax.train(run.config.replace(resume=True, quiet=True))
    assert capsys.readouterr().err.count("continues under the current rules") == 1
    command = ["predict", f"--run={tmp_path / 'run'}"]
    assert predict.main(command) == 0
    shutil.move(tmp_path / "data/a/18.png", tmp_path / "data/a/0.png")
    assert predict.main(command) == 2 and "--init_from" in capsys.readouterr().err
    with pytest.raises(ValueError, match=r"another set of inputs.*--init_from"):
        resume(run)
    assert predict.main([*command, f"--images={tmp_path / 'data'}"]) == 0


def test_an_earlier_private_run_keeps_its_noise_and_its_true_epsilon(start):
    """Both agents have images of one patient, and each spent the whole budget in format 8."""
    pytest.importorskip("dp_accounting")
    private = {"dp_epsilon": 2, "dp_unit": "patient", "dp_delta": 1e-5, "norm": "group"}
    new = start(GIVEN, "folder", 8, **private)
    resumed = ccl_jax.prepare(new.config.replace(resume=True))
    assert new.data.guarantee.epsilon == 2 and resumed.data.guarantee.epsilon > 2.5
    assert resumed.privacy.epsilon() == pytest.approx(2, abs=0.02)
