"""Exports predict in the real transformers and timm what `experiments.predict` predicts.

`CCL_TORCH_PYTHON` names a Python that has these libraries; it does not need JAX. The default is the
Python of the tests, in which case a test is skipped if its library is missing.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from PIL import Image

import ccl_jax
from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.models import hub
from ccl_jax.models.preprocessing import Preprocessing
from ccl_jax.models.resnet import ResNet, imagenet_resnet
from ccl_jax.models.vit import ViT
from experiments import export, shown
from tests.support import saved_run
from tests.support.tiny import drawn, drawn_variables

PYTHON = os.environ.get("CCL_TORCH_PYTHON")
SIDE = 32


@pytest.fixture(scope="module")
def photos(tmp_path_factory):
    """Smooth random images in the shapes and pixel formats that cameras and scanners produce."""
    folder, rng = tmp_path_factory.mktemp("photos"), np.random.default_rng(0)

    def photo(width, height, bands=3):
        coarse = Image.fromarray(rng.integers(0, 256, (6, 6, bands), np.uint8))
        return coarse.resize((width, height), Image.Resampling.BICUBIC)

    for width, height in ((160, 90), (90, 120), (64, 64), (20, 30)):
        photo(width, height).save(folder / f"rgb-{width}x{height}.png")
        photo(width, height).convert("L").save(folder / f"grey-{width}x{height}.jpg")
    photo(78, 64).save(folder / "margin-of-7.png")
    photo(80, 60, bands=4).save(folder / "transparent.png")
    photo(80, 60).convert("P").save(folder / "palette.png")
    photo(80, 60).convert("CMYK").save(folder / "cmyk.jpg")
    deep = np.asarray(photo(80, 60).convert("L"), np.uint16) * 257
    Image.fromarray(deep).save(folder / "16-bit.png")
    exif = Image.Exif()
    exif[0x0112] = 6  # The camera was held upright.
    photo(80, 60).save(folder / "rotated.jpg", exif=exif)
    return folder


def facts(shape=(SIDE, SIDE, 3), side=SIDE, name="folder"):
    channels = shape[2]
    names = ("cat", "dog", "kůň")
    return DatasetInfo(name, names, shape, side, (0.0,) * channels, (1.0,) * channels, 255.0)


def read(photos, info):
    """The paths of the photographs, and their pixels as `experiments.predict` reads them."""
    images = shown.given(photos, info)
    return [photos / name for name in images.names], images.read(np.arange(len(images.names)))


@pytest.mark.parametrize(
    "info",
    [
        facts(),
        facts()._replace(round_crop_down=True),
        facts(side=38),
        facts((28, 28, 1), 28, "mnist"),
        facts((28, 28, 1), 28, "mnist + usps"),
        facts((60, 80, 3), 80, "npz"),
    ],
    ids=["folder", "round down", "margin", "grey", "domains", "not square"],
)
def test_the_pillow_code_reads_images_as_predict_does(photos, info):
    scope = {}
    exec(Preprocessing.of(info).pillow_code(), scope)
    files, pixels = read(photos, info)
    margin = (pixels.shape[1] - info.image_shape[0]) // 2
    for file, expected in zip(files, pixels, strict=True):
        expected = expected[margin:-margin, margin:-margin] if margin else expected
        with Image.open(file) as image:
            np.testing.assert_array_equal(scope["prepare"](image), expected, err_msg=file.name)


def exported(folder, module, library, channels, train, info, photos, capsys):
    """Exports a run of a small model. Returns the job for PyTorch and the run's probabilities."""
    variables = drawn_variables(module, jnp.zeros((1, SIDE, SIDE, channels)))
    if "batch_stats" in variables:
        statistics = jax.tree.map(lambda x: np.abs(x) / 10, variables["batch_stats"])
        variables["batch_stats"] = jax.tree_util.tree_map_with_path(
            lambda path, x: x + (path[-1].key == "var"), statistics
        )
    variables["params"] = drawn(module, (SIDE, SIDE, channels))
    mean, std = (0.5, 0.4, 0.3)[:channels], (0.2, 0.25, 0.3)[:channels]
    hub.save(
        folder / "base", module, variables, mean=mean, std=std, image_size=SIDE, library=library
    )
    config = ccl_jax.Config(model=f"hub:{folder}/base", train=train, agents=2, algorithm="dsgd")
    saved_run.save(folder / "run", config, info)
    assert export.main(["export", f"--run={folder}/run", "--format=pretrained"]) == 0
    *_, load, _, predict = capsys.readouterr().out.splitlines()
    files, pixels = read(photos, info)
    expected = np.asarray(ccl_jax.load_run(folder / "run").predict(pixels))
    return {"load": load, "predict": predict, "files": [*map(str, files)]}, expected


VIT = ViT(0, patch_size=8, width=16, depth=2, heads=2, hidden=32)
RESNET = ResNet(0, blocks=(1, 1, 1, 1), width=4, imagenet_stem=True, norm="batch")
RESNET18 = imagenet_resnet(18)(num_classes=0, norm="batch")
# By library: the model, its channels, what is trained, and the dataset.
CASES = {
    "transformers": [
        (VIT, 3, "lora:2", facts()._replace(round_crop_down=True)),
        (VIT, 1, "head", facts()),
        (VIT.clone(dinov2=True), 3, "last:1", facts(side=36)),
        (RESNET, 3, "all", facts()),
        (VIT, 3, "head", facts((20, 20, 1), 20, "mnist")),
    ],
    "timm": [(RESNET18, 3, "head", facts(side=36)), (RESNET18, 1, "head", facts())],
}


@pytest.mark.slow
@pytest.mark.parametrize("library", CASES)
def test_the_library_predicts_the_same(library, photos, tmp_path, capsys):
    if PYTHON is None:
        pytest.importorskip(library)
    jobs, expected = [], []
    for index, (module, channels, train, info) in enumerate(CASES[library]):
        folder = tmp_path / str(index)
        job, probabilities = exported(
            folder, module, library, channels, train, info, photos, capsys
        )
        jobs.append(job)
        expected.append(probabilities)
    (tmp_path / "jobs.json").write_text(json.dumps(jobs))
    script = Path(__file__).parents[1] / "support" / "torch_side.py"
    command = [PYTHON or sys.executable, "-P", script, "jobs.json", "results.json"]
    environment = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    results = json.loads((tmp_path / "results.json").read_text())
    for case, job, ours, theirs in zip(CASES[library], jobs, expected, results, strict=True):
        assert np.ptp(ours, axis=0).max() > 0.02, "the images must make a difference"
        np.testing.assert_allclose(theirs["printed"], ours, atol=1e-3)
        np.testing.assert_array_equal(np.argmax(theirs["printed"], axis=1), ours.argmax(axis=1))
        if case[3].name != "folder":  # Resized twice, which only prepare.py does.
            continue
        # Without prepare.py: ordinary images whose crop both libraries round as training does.
        kinds = ("grey", "rgb") if case[1] == 3 else ("grey",)
        if case[3].round_crop_down:
            kinds += ("margin-of-7",)
        plain = [Path(file).name.startswith(kinds) for file in job["files"]]
        np.testing.assert_allclose(np.array(theirs["library"])[plain], ours[plain], atol=1e-3)
