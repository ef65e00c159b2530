"""Checksums of a user's code, and the refusal to resume a run whose method was edited."""

import importlib
import linecache
import sys
import types

import pytest

import ccl_jax
from ccl_jax import algorithms, models
from ccl_jax._core import syntax
from ccl_jax.runs import trainer
from ccl_jax.runs.config import Config
from ccl_jax.runs.inputs import built_in_code, changes, code
from ccl_jax.runs.preparation import run_inputs
from experiments import extensions

METHOD = """
from ccl_jax import algorithms
algorithms.register("mine", summary="-", reference="-")(lambda: algorithms.create("dsgd"))
"""
LOSS = """
from ccl_jax import losses
losses.register("mine", summary="-", reference="-")(lambda own, heard, distance: 0.0)
"""


def users_files(config):
    return code.users_files(run_inputs.of_code(config))


def test_what_is_ours_has_none():
    assert users_files(Config(topology="alternating:ring+star", lambda_m=0.1)) == {}


def test_two_files_of_one_name(tmp_path, monkeypatch, registries):
    monkeypatch.setattr(extensions, "LOADED", [])
    monkeypatch.delitem(sys.modules, "mine", raising=False)  # Other tests load files of this name.
    for folder, text in (("a", METHOD), ("b", LOSS)):
        (tmp_path / folder).mkdir()
        file = tmp_path / folder / "mine.py"
        file.write_text(text)
        extensions.load(str(file))
    config = Config(algorithm="mine", feature_loss=("mine:1",))
    assert users_files(config) == {
        "mine.py of algorithm mine": syntax.checksum(METHOD.encode()),
        "mine.py of loss mine": syntax.checksum(LOSS.encode()),
    }
    assert users_files(config.replace(feature_loss=())).keys() == {"mine.py of algorithm mine"}


CELL = """
import flax.linen as nn
from ccl_jax import models
import types
WIDTH, EPOCHS = 4, 1
FLAGS = types.SimpleNamespace(gain=3, resume=False)
def activation(x):
    return nn.relu(x) * FLAGS.gain
class Net(nn.Module):
    classes: int
    scale: float = 1.0
    @nn.compact
    def __call__(self, x):
        features = activation(nn.Dense(WIDTH)(x))
        return features, nn.Dense(self.classes)(features) * self.scale
@models.register("mine")
def mine(num_classes, **options):
    return Net(num_classes)
"""


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("4, 1", "4, 2", True),
        ("nn.relu(x) * FLAGS.gain", "(nn.relu( x )) * FLAGS.gain  # A comment.", True),
        ("resume=False", "resume=True", True),
        ("gain=3", "gain=4", False),
        ("4, 1", "5, 1", False),
        ("nn.relu", "nn.gelu", False),
        ("1.0", "2.0", False),
        ("* self.scale", "/ self.scale", False),
    ],
)
def test_only_the_used_definitions_of_a_notebook_count(old, new, is_same, monkeypatch):
    def run_cell(text):
        notebook, name = types.ModuleType("__main__"), f"<cell {hash(text)}>"
        monkeypatch.setitem(sys.modules, "__main__", notebook)
        monkeypatch.setitem(models.MODELS, "mine", None)
        del models.MODELS["mine"]
        monkeypatch.setitem(linecache.cache, name, (len(text), None, text.splitlines(True), name))
        exec(compile(text, name, "exec"), vars(notebook))
        return code.of(["model mine"])

    assert (run_cell(CELL) == run_cell(CELL.replace(old, new))) == is_same


def test_moving_a_component_from_a_notebook_to_a_file_is_no_edit(tmp_path, monkeypatch, registries):
    monkeypatch.setitem(sys.modules, "__main__", notebook := types.ModuleType("__main__"))
    exec(CELL, vars(notebook))
    before = code.of(["model mine"])
    del models.MODELS["mine"]
    (tmp_path / "moved.py").write_text(CELL)
    extensions.load(str(tmp_path / "moved.py"))
    found = changes(before, code.of(["model mine"]))
    assert found and not any(change.is_edit for change in found)


def test_a_run_resumes_after_a_comment_but_not_after_an_edit(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    config = Config(algorithm="mine", agents=2, partition="iid", workdir=str(tmp_path / "run"))
    builtin = dict(algorithms.REGISTRY)

    def prepare(helper, resume):
        (tmp_path / "base_method.py").write_text(helper)
        text = METHOD.replace('"dsgd"', "NAME").replace("\n", "\nfrom base_method import NAME\n", 1)
        (tmp_path / "own_method.py").write_text(text)
        monkeypatch.setattr(algorithms.base, "REGISTRY", dict(builtin))
        for name in ("base_method", "own_method"):
            monkeypatch.delitem(sys.modules, name, raising=False)
        importlib.import_module("own_method")
        return ccl_jax.prepare(config.replace(resume=resume))

    run = prepare('NAME = "dsgd"', resume=False)
    run.directory.create(trainer.settings_to_store(run))
    run_inputs.check_resumed(prepare("NAME = 'dsgd'  # The simplest.", resume=True))
    edited = prepare('NAME = "dsgdm"', resume=True)
    with pytest.raises(ValueError, match=r"code of the algorithm mine has changed.*--init_from"):
        run_inputs.check_resumed(edited)


def test_the_argument_of_a_factory_and_a_reloaded_helper_count(tmp_path, monkeypatch, registries):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "sizes_of_factory.py").write_text("WIDTH = 1")
    text = "import sizes_of_factory\ndef make(scale):\n    return lambda num_classes: scale"
    (tmp_path / "own_factory.py").write_text(text)
    factory = importlib.import_module("own_factory")
    models.MODELS["a"], models.MODELS["b"] = factory.make(1.0), factory.make(5.0)
    first, second = code.of(["model a", "model b"]).values()
    assert first["definition"] == second["definition"] and first["values"] != second["values"]

    (tmp_path / "sizes_of_factory.py").write_text("WIDTH = 20")
    assert code.of(["model a"])["model a"] == first
    importlib.reload(factory.sizes_of_factory)
    assert code.of(["model a"])["model a"]["definition"] != first["definition"]


def test_resuming_names_an_edited_built_in_method(tmp_path, monkeypatch, capsys):
    config = Config(algorithm="dsgd", agents=2, partition="iid", workdir=str(tmp_path))
    run = ccl_jax.prepare(config)
    run.directory.create(trainer.settings_to_store(run))
    file = "ccl_jax/algorithms/dsgd.py"
    monkeypatch.setitem(built_in_code._SOURCES, file, built_in_code._SOURCES[file] + b"RATE = 2")
    run_inputs.check_resumed(ccl_jax.prepare(config.replace(resume=True)))
    assert f"was started: {file} of algorithm dsgd" in capsys.readouterr().err


EDITABLE = """
import flax.linen as nn
import numpy as np
import ccl_jax

class Net(nn.Module):
    num_classes: int
    dtype: object = None

    @nn.compact
    def __call__(self, x):
        features = nn.relu(nn.Dense(4)(x.reshape(len(x), -1)))
        return features, nn.Dense(self.num_classes)(features)

ccl_jax.models.register("editable")(Net)

@ccl_jax.tasks.register("editable", model=Net(2))
def read(data_dir):
    return ccl_jax.tasks.TaskData((np.arange(120.0).reshape(40, 3) / 120, np.arange(40) % 2))
"""


@pytest.mark.parametrize("subject", ["model", "task"])
def test_an_edited_model_can_start_a_run_but_cannot_predict(
    subject, tmp_path, monkeypatch, registries
):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def define(text):
        (tmp_path / "editable.py").write_text(text)
        monkeypatch.delitem(sys.modules, "editable", raising=False)
        importlib.import_module("editable")

    config = Config(agents=2, partition="iid", epochs=1, devices=1, quiet=True, figures=False)
    config, workdir = config.replace(**{subject: "editable"}), str(tmp_path / "run")
    define(EDITABLE)
    steps = ccl_jax.train(config.replace(workdir=workdir))["steps"]

    define(EDITABLE + "UNRELATED = 1")
    assert ccl_jax.load_run(workdir).step == steps

    define(EDITABLE.replace("nn.relu", "nn.tanh"))
    with pytest.raises(ValueError, match="The model has been edited"):
        ccl_jax.load_run(workdir)
    monkeypatch.setattr(run_inputs, "__version__", "9")  # An upgrade does not hide the edit.
    with pytest.raises(ValueError, match="The model has been edited"):
        ccl_jax.load_run(workdir)
    with pytest.raises(ValueError, match=r"model editable has changed|another model"):
        ccl_jax.train(config.replace(workdir=workdir, resume=True, epochs=2))
    assert ccl_jax.train(config.replace(init_from=workdir), save=False)["steps"] == steps
