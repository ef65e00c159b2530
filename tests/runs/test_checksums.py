"""A run goes on with what it was started with: its split, its graph, its images."""

import json

import numpy as np
import pytest

from ccl_jax.devices import hosts
from tests.support import tiny_main
from tests.support.messages import assert_mentions

RNG = np.random.default_rng(0)
IMAGES = RNG.integers(0, 256, (40, 4, 4, 1), dtype=np.uint8)
LABELS, USERS = np.arange(40) % 4, np.arange(40) // 10
FLAGS = ("--dataset=npz", "--model=mlp", "--algorithm=dsgd", "--agents=4", "--batch_size=4")
QUIET = ("--partition=users", "--nofigures", "--noprogress", "--eval_every=9", "--devices=1")


@pytest.fixture(scope="module")
def begun(tmp_path_factory):
    """A run of one epoch that is to have two, its data and its graph; and how to go on with others."""
    folder = tmp_path_factory.mktemp("begun")

    def train(*flags, images=IMAGES, labels=LABELS, users=USERS, graph="0 1\n1 2\n2 3\n3 0\n"):
        arrays = {"train_images": images, "train_labels": labels, "users": users}
        np.savez(folder / "set.npz", **arrays, test_images=~IMAGES[:8], test_labels=LABELS[:8])
        (folder / "graph.txt").write_text(graph)
        places = (f"--data_dir={folder}/set.npz", f"--topology=file:{folder}/graph.txt")
        return tiny_main.main(["x", *FLAGS, *QUIET, *places, f"--workdir={folder}/run", *flags])

    assert train("--epochs=1") == 0
    return folder / "run", lambda **others: train("--epochs=2", "--resume", **others)


OTHERS = {
    "labels": ({"labels": np.roll(LABELS, 1)}, "another split (labels or partition)"),
    "holders": ({"users": np.roll(USERS, 1)}, "another split (labels or partition)"),
    "more images": (
        {
            "images": np.concatenate([IMAGES, IMAGES]),
            "labels": np.tile(LABELS, 2),
            "users": np.tile(USERS, 2),
        },
        "another split (labels or partition)",
    ),
    "pixels": ({"images": IMAGES ^ 1}, "another set of inputs"),
    "graph": ({"graph": "0 1\n1 2\n2 3\n"}, "another graph (or other weights)"),
}


@pytest.mark.parametrize("case", OTHERS)
def test_others_are_refused_and_nothing_is_written(case, begun, capsys):
    run, resume = begun
    before = {file: file.read_bytes() for file in run.rglob("*") if file.is_file()}
    others, says = OTHERS[case]
    assert resume(**others) == 2
    line = capsys.readouterr().err.splitlines()[-1]
    assert_mentions(line, "error:", run, says, "Restore the original inputs", "--init_from")
    assert before == {file: file.read_bytes() for file in run.rglob("*") if file.is_file()}


def test_a_finished_run_returns_its_result_only_for_the_same_images(begun, capsys, monkeypatch):
    run, resume = begun
    agreed = []
    monkeypatch.setattr(hosts, "agree", agreed.append)
    started = json.loads((run / "config.json").read_text())["made_with"]["inputs"]["data"]
    assert set(started) == {"split", "graph", "images"}
    other = IMAGES.copy()
    other[0, 0, 0] ^= 1
    assert resume() == 0
    # What several processes would compare: the run, and the checkpoint that each goes on from.
    settings, checkpoint = agreed
    assert settings["lr"] == 0.05 and settings["split"] == started["split"]
    assert "quiet" not in settings and "data_dir" not in settings
    assert list(checkpoint.values()) == [3]
    assert resume(images=other) == 2
    assert "another set of inputs" in capsys.readouterr().err
    assert resume() == 0
    assert "has already finished" in capsys.readouterr().err


def test_finished_seeds_return_their_results_only_for_the_same_images(tmp_path, capsys):
    def train(images, *flags):
        arrays = {"train_images": images, "train_labels": LABELS, "users": USERS}
        np.savez(tmp_path / "set.npz", **arrays, test_images=IMAGES[:8], test_labels=LABELS[:8])
        places = (f"--data_dir={tmp_path}/set.npz", f"--workdir={tmp_path}/run")
        return tiny_main.main(["x", *FLAGS, *QUIET, *places, "--epochs=1", "--seeds=2", *flags])

    assert train(IMAGES) == train(IMAGES, "--resume") == 0
    assert train(IMAGES ^ 1, "--resume") == 2
    assert "another set of inputs" in capsys.readouterr().err
