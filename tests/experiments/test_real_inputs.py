"""Runs documented commands on the real datasets and models that other tests replace by stand-ins.

Training is shortened. `.ci/all` installs the solar cells and downloads the models.
"""

import csv
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from huggingface_hub import constants, try_to_load_from_cache

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
DINOV2 = "facebook/dinov2-small"
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")


def require_model(name):
    if not isinstance(try_to_load_from_cache(name, "model.safetensors"), str):
        pytest.skip(f"Tests do not download {name}. Run `hf download {name}`.")


def run(folder, *arguments):
    """Runs Python with a new data cache and a user's compiler settings; returns the output."""
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "XDG_CACHE_HOME": str(folder / "cache"),
        "HF_HUB_CACHE": constants.HF_HUB_CACHE,
        "HF_HUB_OFFLINE": "1",
        "JAX_DISABLE_MOST_OPTIMIZATIONS": "0",
        "XLA_FLAGS": "",
    }
    command = [sys.executable, *arguments]
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_solar_and_the_commands_for_own_images(tmp_path):
    pytest.importorskip("elpv_dataset")
    # The folders must be readable even where the backbone is unavailable.
    run(tmp_path, "-c", "from experiments import solar; solar._site_folders()")
    data = tmp_path / "cache/ccl_jax/data/solar"
    assert "plant-11" in run(tmp_path, "-m", "experiments.manifest", f"--data_dir={data}")

    require_model(DINOV2)
    short = ("--image_size=28", "--epochs=1")
    report = run(tmp_path, "-m", "experiments.solar", *short, "--workdir=report")
    assert re.search(r"plant-01 +240 .*plant-11 .*all sites +2,624 ", report, re.DOTALL)

    flags = (
        "--run=report",
        f"--images={data}/plant-01",
        "--agent=plant-01",
        "--output=classes.csv",
    )
    run(tmp_path, "-m", "experiments.predict", *flags)
    assert len([*csv.DictReader((tmp_path / "classes.csv").read_text().splitlines())]) == 240

    run(tmp_path, "-m", "experiments.site", f"--simulate={data}", *short)

    flags = (
        "--dataset=folder",
        f"--data_dir={data}/plant-01",
        f"--model=hub:{DINOV2}",
        "--agents=2",
    )
    flags += (
        "--train=last:1",
        "--lr=0.0001",
        "--algorithm=qg-dsgdm-n",
        "--lambda_m=0.1",
        "--lambda_d=0.1",
    )
    run(tmp_path, "-m", "experiments.digits", *flags, *short, "--workdir=tuned")
    run(tmp_path, "-m", "experiments.export", "--run=tuned", "--format=pretrained")


def test_the_elpv_dataset(tmp_path):
    pytest.importorskip("elpv_dataset")
    flags = ("--dataset=elpv", "--partition=users", "--algorithm=dsgd", "--epochs=1")
    run(tmp_path, "-m", "experiments.digits", *flags)


@pytest.mark.skipif(not FASHION_MNIST.exists(), reason="needs Debian's dataset-fashion-mnist")
def test_fashion_mnist(tmp_path):
    flags = ("--algorithm=qg-dsgdm-n", "--lambda_m=0.01", "--lambda_d=0.01", "--train_samples=2000")
    run(tmp_path, "-m", "experiments.fmnist", f"--data_dir={FASHION_MNIST}", *flags, "--epochs=1")


def test_the_lora_example(tmp_path):
    require_model("distilbert/distilgpt2")
    assert "together" in run(tmp_path, ROOT / "examples/lora_sites.py", "--steps=2")
