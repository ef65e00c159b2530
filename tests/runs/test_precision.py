"""What `--precision` does to the products of a run, and which it leaves alone."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax import Batch, algorithms, graphs, models, training
from ccl_jax.data import datasets
from ccl_jax.devices import parallel
from ccl_jax.network import Network
from ccl_jax.runs import trainer
from ccl_jax.runs.config import Config
from ccl_jax.training import Objective
from tests.support import tiny_main

RUN = Config(model="digits-cnn", agents=3, epochs=1, progress=False, figures=False)


def precisions() -> list[str]:
    """Those of all products of CCL's step, as it is traced now."""
    model, image = models.make("digits-cnn", 10), (8, 8, 1)
    parts = (algorithms.create("dsgd"), Network(graphs.make("ring", 3)), Objective(10, 0.1, 0.1))
    state = training.init_state(model, *parts, image, jax.random.key(0))
    step = training.make_step(model, *parts, lambda t: jnp.float32(0.1))
    batch = Batch(jnp.zeros((3, 2, *image)), jnp.zeros((3, 2), jnp.int32), jnp.ones((3, 2), bool))
    text = jax.jit(step).lower(state, batch).as_text()
    lines = re.findall(r"= stablehlo\.(?:convolution|dot_general).*", text)
    both = [re.findall(r"\b(?:DEFAULT|HIGH|HIGHEST)\b", line) for line in lines]
    assert all(len(each) == 2 and each[0] == each[1] for each in both)
    return [first for first, _ in both]


@pytest.mark.parametrize("precision, expected", [("default", None), ("highest", "highest")])
def test_a_run_is_traced_with_its_precision(precision, expected, monkeypatch, tmp_path):
    seen = []
    look = lambda *_: seen.append(jax.config.jax_default_matmul_precision) or {}
    monkeypatch.setattr(trainer, "_train", look)
    ccl_jax.train(RUN.replace(workdir=str(tmp_path / "run"), precision=precision))
    assert seen == [expected]
    assert jax.config.jax_default_matmul_precision is None


@pytest.mark.slow
def test_runs_are_in_float32_where_a_user_has_allowed_float64(float64, tmp_path):
    config = tiny_main.DEFAULTS.replace(epochs=1, figures=False, devices=1)
    with jax.numpy_dtype_promotion("standard"):  # As users have it.
        summary = ccl_jax.train(config.replace(workdir=str(tmp_path / "run")))
        run, digits = ccl_jax.load_run(tmp_path / "run"), datasets.load("digits")
        found = run.predict(digits.test_images.astype(float))
    assert found.dtype == jnp.float32
    right = (np.asarray(found).argmax(axis=-1) == digits.test_labels).sum()
    assert right == round(360 * summary["consensus_accuracy"])
    assert jnp.ones(1).dtype == jnp.float64  # What the user computes stays as it was.


@pytest.mark.slow
def test_highest_is_for_all_products_and_gossip_has_it_anyway():
    usual = precisions()
    # Six arrays of parameters are mixed, and sums of classes made.
    assert 6 < usual.count("HIGHEST") < len(usual) == 21
    assert set(usual) == {"DEFAULT", "HIGHEST"}
    with jax.default_matmul_precision("highest"):
        assert precisions() == ["HIGHEST"] * 21


def test_what_needs_float64_is_refused_on_a_tpu(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(parallel.Plan, "platform", "tpu")
    argv = ["tiny_main", "--algorithm=cga", f"--workdir={tmp_path / 'run'}"]
    assert tiny_main.main(argv) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: cga needs float64, which TPUs do not support")
    assert not (tmp_path / "run").exists()
