"""Near-duplicates in the features of a frozen backbone."""

import numpy as np
from PIL import Image

import ccl_jax
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import near_duplicates
from experiments.site_report import _leakage
from experiments.site_report._images import Images
from experiments.site_report._predictions import Repetition
from tests.support import digits_of_sites


def features_with_copies():
    """Independent features with a large common component; 1 copies 0, and 3 copies 2."""
    rng = np.random.default_rng(0)
    features = 50 + rng.normal(size=(100, 64))
    features[[1, 3]] = features[[0, 2]] + 0.2 * rng.normal(size=(2, 64))
    return features


def test_only_copies_on_another_side_are_found(monkeypatch):
    monkeypatch.setattr(near_duplicates, "_DISTANCES_PER_BLOCK", 300)
    sides = np.r_[0, 1, 0, 0, np.arange(96) % 2]
    found = near_duplicates.find(features_with_copies(), sides, np.arange(100)[::-1])
    assert found == [(1, 0), (0, 1)]


def test_the_report_finds_copies_that_any_draw_separates():
    pixels = np.random.default_rng(0).integers(0, 255, (100, 2, 2, 3), np.uint8)
    files, zeros = np.array([f"{k}.png" for k in range(100)]), np.zeros(100, int)
    repetitions = [
        Repetition(0, draw, Images(("x",), ("c",), pixels, files, zeros, zeros, None, folds, files))
        for draw, folds in enumerate([np.arange(100) // 20, np.r_[0, 0, 0, np.arange(97) % 4 + 1]])
    ]
    copies = _leakage.find_copies(repetitions, features_with_copies())
    assert copies == ([], [(2, 3), (3, 2)])
    (warning,) = _leakage.warnings(repetitions[0].images, copies)
    assert "2 of the 100 test images" in warning and "2.png resembles 3.png" in warning


def test_a_run_warns_of_an_edited_copy_of_a_training_image(tmp_path, capsys):
    images = np.random.default_rng(0).integers(0, 250, (21, 8, 8, 3), np.uint8)
    images[20] = images[6] + 1
    for number, image in enumerate(images):
        path = tmp_path / f"data/{'train' if number < 20 else 'test'}/{number % 2}/{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(path)
    digits_of_sites.save_network(tmp_path / "network", seed=1)
    config = Config(
        dataset="folder",
        data_dir=str(tmp_path / "data"),
        model=f"hub:{tmp_path / 'network'}",
        train="head",
        agents=1,
        partition="iid",
        batch_size=4,
        compile_cache="none",
    )
    assert len(ccl_jax.prepare(config).problem.seen.dataset.test_labels) == 1
    warning = capsys.readouterr().err
    assert "near-duplicate" in warning and "20.png resembles" in warning and "0/6.png" in warning
