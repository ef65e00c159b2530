"""`--model=FILE.py:NAME` with Flax models, and the rules that hold for any framework."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import ccl_jax
from ccl_jax.models import model_files
from ccl_jax.runs.adapters.images import make_model
from ccl_jax.sites.images import description
from experiments import export, predict, site
from experiments.site_report import command as site_report
from experiments.study import command as study
from tests.support.model_files import command, train, write  # noqa: F401 (a fixture)

# ruff: noqa: F811

NET = """
import pathlib

from flax import linen as nn
from flax import nnx

from activations import activation

pathlib.Path("imported").touch()


class Linen(nn.Module):
    num_classes: int

    @nn.compact
    def __call__(self, x):
        features = activation(nn.Dense(6)(x.reshape(len(x), -1)))
        return features, nn.Dense(self.num_classes)(features)


class Nnx(nnx.Module):
    def __init__(self, num_classes, rngs):
        self.head = nnx.Linear(64, num_classes, rngs=rngs)

    def __call__(self, x):
        return x.reshape(len(x), -1), self.head(x.reshape(len(x), -1))


class Misspelled(Linen):
    def __call__(self, x):
        return x.flaten()


def three_classes():
    return Linen(3)


def fixed_weights(num_classes):
    return Nnx(num_classes, nnx.Rngs(0))


def with_depth(depth):
    return Linen(depth)


def nothing():
    pass


instance = Linen(10)
"""
TANH = "from jax.numpy import tanh as activation\n"
SINE = "from jax.numpy import sin as activation\n"
MODEL = "--model=own/net.py:Linen"


@pytest.fixture(autouse=True)
def project(command):
    write({"own/net.py": NET, "own/activations.py": TANH})


def test_a_stored_run_needs_its_file_again_and_notices_edits(command):
    printed = command(train, MODEL, "--workdir=run", "--lambda_m=0.1")
    assert f"predict --run=run {MODEL}" in printed
    resume, load = ("--workdir=run", "--resume", "--epochs=2"), "--run=run"

    Path("imported").unlink()
    for main, *flags in [
        (train, *resume),
        (train, "--init_from=run"),
        (site.main, "--workdir=run", "--resume"),
        (predict.main, load),
        (export.main, load, "--format=npz"),
    ]:
        assert f"If you trust that file, pass {MODEL}" in command(main, *flags, code=2)
    with pytest.raises(ValueError, match=r'model="own/net\.py:Linen"'):
        ccl_jax.load_run("run")
    assert not Path("imported").exists()

    write({"own/activations.py": SINE})
    assert "code of the model file has changed" in command(train, *resume, MODEL, code=2)
    assert "has been edited" in command(predict.main, load, MODEL, code=2)

    shutil.move("own", "moved")
    write({"moved/activations.py": TANH + "# Comments do not count.\n"})
    moved = "--model=moved/net.py:Linen"
    command(train, *resume, moved)
    accuracy = json.loads(Path("run/summary.json").read_text())["consensus_accuracy"]
    assert f"correctly, {accuracy:.2%}" in command(predict.main, load, moved)
    assert "Starting from" in command(train, moved, "--init_from=run")
    assert "only a PyTorch" in command(export.main, load, moved, "--format=torch", code=2)
    assert "paper's models" in command(export.main, load, moved, "--format=pytorch", code=2)


def test_the_code_that_export_prints_gives_the_logits_of_an_nnx_model(command):
    command(train, "--model=own/net.py:Nnx", "--workdir=run")
    printed = command(export.main, "--run=run", "--model=own/net.py:Nnx", "--format=npz")
    scope = {"pixels": np.arange(128.0).reshape(2, 8, 8, 1) % 16}
    exec("\n".join(printed.splitlines()[-3::2]), scope)
    run = ccl_jax.load_run("run", model="own/net.py:Nnx")
    np.testing.assert_allclose(scope["logits"], run.logits(scope["pixels"]), atol=1e-5)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--model=own/none.py:Net", "own/none.py does not exist"),
        ("--model=own/net.py", "The file defines: Linen, Nnx"),
        ("--model=own/net.py:Net", "names no class or function"),
        ("--model=own/net.py:instance", "is an instance of Linen"),
        ("--model=own/net.py:with_depth", "requires the argument depth"),
        ("--model=own/net.py:nothing", "returns a NoneType"),
        ("--model=own/net.py:fixed_weights", "an argument rngs"),
        ("--model=own/net.py:three_classes", "3 logits, but the data have 10 classes"),
        ("--model=own/net.py:Misspelled", "net.py, line 31, in __call__: AttributeError"),
        ("--model=broken.py:Net", "broken.py, line 1: ModuleNotFoundError"),
        (f"{MODEL} --norm=group", "Remove --norm"),
        (f"{MODEL} --dtype=bfloat16", "Remove --dtype"),
        (f"{MODEL} --train=head", "Remove --train"),
    ],
)
def test_a_mistake_gets_one_message(command, flags, message):
    write({"broken.py": "import not_installed_anywhere"})
    assert message in command(train, *flags.split(), code=2)


def test_files_in_two_packages_of_one_name_each_import_their_own_modules():
    source = NET.replace("from activations", "from .activations")
    for folder, activation in (("a", TANH), ("b", SINE)):
        files = {"__init__.py": "from .net import Linen", "net.py": source}
        files["activations.py"] = activation
        write({f"{folder}/nets/{name}": text for name, text in files.items()})
    built = [model_files.builder(f"{folder}/nets/net.py:activation") for folder in "ab"]
    assert [function.__name__ for function in built] == ["tanh", "sin"]


def test_an_edit_after_the_import_causes_a_warning():
    config = ccl_jax.Config(model="own/net.py:Linen")
    make_model(config, 10)
    write({"own/activations.py": SINE})
    with pytest.warns(UserWarning, match="until you restart Python"):
        make_model(config, 10)


def test_sites_agree_on_the_code_and_not_on_the_path():
    write({"b/copy.py": NET, "b/activations.py": TANH, "c/net.py": NET, "c/activations.py": SINE})
    names = ("own/net.py:Linen", "b/copy.py:Linen", "c/net.py:Linen", "own/net.py:Nnx")
    first, *others = (description.must_agree(ccl_jax.Config(model=x), None) for x in names)
    assert [other == first for other in others] == [True, False, False]


@pytest.mark.slow
def test_a_site_report_trains_and_loads_the_model(command):
    images = np.random.default_rng(0).integers(0, 256, (2, 2, 10, 8, 8), np.uint8)
    for owner, label, number in np.ndindex(images.shape[:3]):
        file = Path(f"data/site{owner}/class{label}/{number}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(images[owner, label, number]).save(file)
    flags = ("--data_dir=data", "--image_size=8", "--epochs=1", "--workdir=report")
    assert f"--run=report {MODEL}" in command(site_report.main, *flags, MODEL)
    assert "If you trust" in command(site_report.main, "--workdir=report", "--resume", code=2)
    assert "written" in command(export.main, "--run=report", "--format=npz", MODEL)


def test_a_study_finds_the_file_next_to_its_plan_and_repeats_runs_after_an_edit(command):
    settings = 'model = "net.py:Linen"\nagents = 2\nalpha = 1.0\nepochs = 1\ndevices = 1'
    methods = '[methods]\nplain = { algorithm = "dsgd" }'
    write({"own/plan.toml": f"seeds = [0]\n{methods}\n[data.digits.settings]\n{settings}"})

    def count_runs():
        assert "warning" not in command(study.main, "--study=own/plan.toml", "--results=results")
        return len(next(Path("results").glob("*/runs.jsonl")).read_text().splitlines())

    assert (count_runs(), count_runs()) == (1, 1)
    write({"own/activations.py": SINE})
    assert count_runs() == 2
