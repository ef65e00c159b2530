"""A source of pretrained networks of a user's own."""

import json
import sys

import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax.data import datasets
from ccl_jax.models import finetuning, pretrained
from experiments import extensions
from tests.support import tiny_main

MINE = """
import jax
import jax.numpy as jnp
from flax import linen as nn

from ccl_jax.models import pretrained


class Net(nn.Module):
    num_classes: int
    dtype: jnp.dtype = jnp.float32

    @nn.compact
    def __call__(self, images):
        x = nn.tanh(nn.Dense(5, name="body")(images.reshape(len(images), -1)))
        return x, nn.Dense(self.num_classes, name="head")(x)


@pretrained.register("zoo")
def read(name):
    net, images = Net(3), jnp.zeros((1, 8, 8, 1))
    variables = net.init(jax.random.key(int(name)), images)
    return pretrained.Checkpoint(net, variables, image_size=8, mean=(0.3,), std=(0.4,))
"""
FLAGS = ("--algorithm=dsgd", "--epochs=1", "--devices=1", "--nofigures", "--quiet")
FLAGS += ("--compile_cache=none",)


@pytest.fixture
def mine(tmp_path, monkeypatch):
    """The file; what it registers is gone after the test."""
    monkeypatch.setattr(extensions, "LOADED", [])
    monkeypatch.setattr(sys, "path", sys.path[:])
    file = tmp_path / "mine.py"
    file.write_text(MINE)
    yield file
    pretrained.REGISTRY.pop("zoo", None)


@pytest.mark.parametrize("train", ["head", "all"])
def test_its_networks_are_trained_and_loaded(train, mine, tmp_path):
    workdir = tmp_path / "run"
    flags = (f"--extension={mine}", "--model=zoo:7", f"--train={train}", f"--workdir={workdir}")
    assert tiny_main.main(["x", *flags, *FLAGS]) == 0
    run, digits = ccl_jax.load_run(workdir), datasets.load("digits")
    body = pretrained.load("zoo:7").variables["params"]["body"]["kernel"]
    if train == "head":
        assert run.agents["params"].keys() == {"head"}
        np.testing.assert_array_equal(run.model.frozen["params"]["body"]["kernel"], body)
    else:
        assert 0 < np.abs(run.consensus["params"]["body"]["kernel"] - body).max() < 0.5
    summary = json.loads((workdir / "summary.json").read_text())
    right = run.predict(digits.test_images).argmax(-1) == digits.test_labels
    assert right.mean() == pytest.approx(summary["consensus_accuracy"])
    made_with = json.loads((workdir / "config.json").read_text())["made_with"]
    assert "mine.py" in made_with["inputs"]["model source zoo"]
    assert len(made_with["inputs"]["pretrained"]["weights"]) == 12
    del pretrained.REGISTRY["zoo"]
    with pytest.raises(ValueError, match="unknown model 'zoo:7'"):
        ccl_jax.load_run(workdir)


@pytest.mark.parametrize(
    ("old", "new", "flags", "message"),
    [
        ('name="head"', 'name="last"', (), "last/bias is (3,) in the weights and (10,)"),
        ("dtype: jnp", "type: jnp", (), "The model of zoo:7 has no field dtype. Add it"),
        (
            "return pretrained.Checkpoint(",
            "return tuple(",
            (),
            "mine.py, line 23, in read: TypeErr",
        ),
        (
            "return pretrained.",
            "pretrained.",
            (),
            "Source zoo returned None, but it must return a Checkpoint",
        ),
        ("", "", ("--train=last:1",), "which Net lacks. Use --train=head or --train=all"),
        ("", "", ("--model=zo:7",), "unknown model 'zo:7'"),
    ],
)
def test_a_wrong_one_is_one_line(old, new, flags, message, mine, tmp_path, capsys):
    mine.write_text(MINE.replace(old, new))
    argv = ("x", f"--extension={mine}", f"--workdir={tmp_path}/run", "--model=zoo:7", *FLAGS)
    assert tiny_main.main([*argv, *flags]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (tmp_path / "run").exists()


def test_networks_see_as_many_channels_as_they_have_means():
    grey, coloured = jnp.full((1, 2, 2, 1), 0.5), jnp.full((1, 2, 2, 3), jnp.array([0.0, 0.5, 1.0]))
    of_grey, of_colours = (finetuning.Pixels(2, (0.5,) * n, (1.0,) * n) for n in (1, 3))
    assert of_grey.prepare(grey).shape == (1, 2, 2, 1)
    assert of_colours.prepare(grey).shape == (1, 2, 2, 3)
    np.testing.assert_array_equal(of_grey.prepare(coloured), np.zeros((1, 2, 2, 1)))
