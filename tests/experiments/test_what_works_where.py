"""Runs every cell of the manual's table "What works where"."""

import re

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from experiments import cli, export, predict, train
from tests.support import real_sites, tiny_main  # noqa: F401 (registers the model mlp)

SECTION = (real_sites.ROOT / "docs/running.md").read_text().partition("## What works where")[2]
HEADER, _, *ROWS = (
    line.strip("| ").split(" | ")
    for line in re.search(r"(^\|.*\n)+", SECTION, re.M)[0].splitlines()
)
COLUMNS = [tuple(title.replace("`", "").split(", ")) for title in HEADER[2:]]
CELLS = [
    pytest.param(*column, flag.strip("`"), cell, id=f"{'-'.join(column)}{flag.strip('`')}")
    for _, flag, *cells in ROWS
    for column, cell in zip(COLUMNS, cells, strict=True)
]
PRIVATE = "--dp_epsilon=3"


def read(file):
    arrays = np.load(file)
    return ccl_jax.tasks.TaskData((arrays["x_train"].mean(axis=1) / 255, arrays["y_train"]))


@pytest.fixture
def run(tmp_path, registries):
    """Returns a function that trains in a new folder, and returns the exit codes and a run directory."""
    ccl_jax.tasks.register("rows", model=nn.Dense(2))(read)
    real_sites.write_site_file(tmp_path, "ab")
    for name in "ab":
        images = np.random.default_rng(ord(name)).integers(256, size=(40, 8, 8), dtype=np.uint8)
        np.savez(tmp_path / f"{name}.npz", x_train=images, y_train=np.arange(40) % 2)

    def run(command, data, folder, *flags):
        of_data = ["--task=rows"] if data == "task" else ["--dataset=npz", "--model=mlp"]
        flags = [command, *of_data, "--epochs=1", "--batch_size=8", "--nofigures", *flags]

        def of_site(name):
            return [
                *flags,
                f"--data_dir={tmp_path / name}.npz",
                f"--workdir={tmp_path / folder / name}",
            ]

        if command == "train":
            argv = [*of_site("a"), "--agents=2", "--devices=1", "--partition=iid"]
            return {cli.run_main(train.main, train.DEFAULTS, None, argv)}, tmp_path / folder / "a"
        # Sites need consent, unless the run is private.
        connection = [f"--sites={tmp_path}/sites.toml", f"--trust_peers={PRIVATE not in flags}"]
        connection += ["--noalone", *["--class_names=0,1"] * (data != "task")]
        sites = [[*of_site(x)[1:], *connection, f"--name={x}"] for x in "ab"]
        return set(real_sites.exit_codes_in_threads(sites)), tmp_path / folder / "a"

    return run


@pytest.mark.parametrize("command, data, flag, cell", CELLS)
def test_a_cell_is_true(command, data, flag, cell, run):
    if flag.endswith("=DIR"):
        _, earlier = run(command, data, "earlier")
        assert predict.main(["predict", f"--run={earlier}"]) == 0
        assert export.main(["export", f"--run={earlier}", "--format=npz"]) == 0
        flag = flag.replace("DIR", str(earlier))
    assert run(command, data, "run", flag)[0] == {{"yes": 0, "no": 2}[cell]}
