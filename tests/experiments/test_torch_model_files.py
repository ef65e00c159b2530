"""`--model=FILE.py:NAME` with PyTorch models."""

import dataclasses
import runpy

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax import models
from ccl_jax.runs import preparation, warm_start
from ccl_jax.runs.adapters.images import _earlier_model, make_model
from ccl_jax.training.library import torch_models
from experiments import export, predict
from tests.support.model_files import command, train, write  # noqa: F401 (a fixture)

# ruff: noqa: F811

pytest.importorskip("torchax")
torch = pytest.importorskip("torch")

NET = """
import torch
from torch import nn


class Net(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(1, 2, (3, 5)), nn.BatchNorm2d(2), nn.Flatten())
        self.frozen = nn.Linear(48, 5).requires_grad_(False)
        self.frozen.bias.copy_(torch.load("bias.pt"))
        self.head = nn.LazyLinear(num_classes)

    def forward(self, x):
        return self.head(self.frozen(self.body(x)).tanh()).log_softmax(1).squeeze()


class Pair(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        return x, super().forward(x.flatten(1))


class Triple(Pair):
    def forward(self, x):
        return x, *super().forward(x)


def convolutional(**options):
    return nn.Sequential(nn.Conv2d(1, options["num_classes"], 8), nn.Flatten())


class Colour(nn.Conv2d):
    def __init__(self):
        super().__init__(3, 10, 8)


def perceptron(num_classes):
    return nn.Sequential(nn.Linear(4, 3), nn.Dropout(), nn.Linear(3, num_classes))
"""
MODEL = "--model=net.py:Net"
CONFIG = ccl_jax.Config(model="net.py:Pair", agents=2, partition="iid", devices=1, quiet=True)
PIXELS = np.random.default_rng(0).integers(0, 17, (3, 8, 8, 1))


@pytest.fixture(autouse=True)
def project(command):
    write({"net.py": NET})
    torch.save(torch.zeros(5), "bias.pt")


def test_a_model_of_logits_trains_with_ccl_resumes_and_returns_to_pytorch(command):
    flags = (MODEL, "--workdir=run", "--lambda_m=0.1", "--lambda_d=0.1", "--augment=flip-crop")
    assert "features are the input of its layer 'head'" in command(train, *flags)
    command(train, *flags, "--resume", "--epochs=2")
    assert "classified correctly" in command(predict.main, "--run=run", MODEL)
    command(export.main, "--run=run", MODEL, "--format=torch")

    module = runpy.run_path("net.py")["Net"](10).eval()
    module.load_state_dict(torch.load("run/export/consensus.pt"), strict=True)
    run = ccl_jax.load_run("run", model="net.py:Net")
    images = (PIXELS / run.dataset.scale - run.dataset.mean) / run.dataset.std
    expected = module(torch.tensor(images).float().permute(0, 3, 1, 2)).detach()
    np.testing.assert_allclose(run.logits(PIXELS), expected, atol=1e-5)
    assert run.predictor.apply(run.consensus, PIXELS)[0].shape == (3, 5)
    assert module.body[1].num_batches_tracked == 4

    for form in ("onnx", "pytorch", "pretrained"):
        with pytest.raises(ValueError, match="Use --format=torch"):
            export.export(run, form)
    with pytest.raises(ValueError, match="exports one model"):
        export.export(run, "torch", "all")

    torch.save(torch.ones(5), "bias.pt")
    assert "frozen weights" in command(train, *flags, "--resume", "--epochs=3", code=2)
    assert "frozen weights" in command(predict.main, "--run=run", MODEL, code=2)


def test_each_seed_has_its_own_weights_and_the_global_generator_is_untouched():
    run, before = ccl_jax.prepare(CONFIG), torch.get_rng_state()
    runs = [
        preparation.rebuild(run, run.config.replace(seed=k), run.problem, run.data) for k in (0, 1)
    ]
    weights = [run.problem.start(each).variables[0]["weight"] for each in runs]
    other, _ = models.init(make_model(CONFIG.replace(seed=1), 10), jax.random.key(0), (8, 8, 1))
    assert torch.equal(before, torch.get_rng_state())
    np.testing.assert_array_equal(other["weight"], weights[1])
    for seed, weight in enumerate(weights):
        torch.manual_seed(seed)
        np.testing.assert_array_equal(weight, torch.nn.Linear(64, 10).weight.detach())


def test_the_conversion_is_compared_once_on_prepared_images(monkeypatch):
    compared, from_torch = [], torch_models.from_torch

    def convert(*arguments):
        model, *variables = from_torch(*arguments)
        return dataclasses.replace(model, check=compared.append), *variables

    monkeypatch.setattr(torch_models, "from_torch", convert)
    data = ccl_jax.prepare(CONFIG).dataset
    expected = (data.train_images[:4] / data.scale - data.mean) / data.std
    np.testing.assert_allclose(compared, [expected.transpose(0, 3, 1, 2)], atol=1e-5)


def test_init_from_matches_the_rows_of_the_head_by_class():
    rows = np.arange(4.0).reshape(2, 2)
    earlier = warm_start.EarlierModel("run", {"params/head.weight": rows}, {"classes": ["a", "b"]})
    drawn = {"params": {"head.weight": np.full((3, 2), 9, np.float32)}}
    loaded = _earlier_model.load(earlier, drawn, ["b", "new", "a"])
    np.testing.assert_array_equal(loaded["params"]["head.weight"], [[2, 3], [9, 9], [0, 1]])


def test_vectors_in_memory_reach_the_model_as_they_are():
    x = np.random.default_rng(0).normal(size=(80, 4))
    config = CONFIG.replace(model="net.py:perceptron", epochs=1, batch_size=8)
    assert ccl_jax.train(config, (x, x[:, 0] > 0)).predict(x).shape == (80, 2)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("Triple", "Return logits [batch, classes], or (features, logits)"),
        ("convolutional", "feature losses need features"),
        ("Colour", "fails in PyTorch on inputs of shape [2, 1, 8, 8]"),
    ],
)
def test_a_mistake_gets_one_message(command, name, message):
    assert message in command(train, f"--model=net.py:{name}", "--lambda_m=0.1", code=2)


@pytest.mark.parametrize("name", ["Net", "lambda num_classes, dtype: Pair()"])
def test_a_registered_pytorch_model_is_refused_with_the_flag_that_works(command, name):
    write({"mine.py": f"{NET}\nimport ccl_jax\nccl_jax.models.register('mine')({name})"})
    printed = command(train, "--extension=mine.py", "--model=mine", code=2)
    assert "is a PyTorch module" in printed and "--model=FILE.py:" in printed
