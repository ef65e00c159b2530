"""elpv on a small package of the true format: its 2,624 rows in order, with images of one pixel.

A pixel is 100 for polycrystalline cells, else 0, and 10, 20 or 30 more for a probability of 1/3, 2/3, 1.
"""

import sys

import numpy as np
import pytest
from PIL import Image

from ccl_jax.data import datasets, partition

# So many rows of one type follow each other in labels.csv.
RUNS = (60, 300, 180, 360, 714, 530, 72, 180, 48, 180)

PROBABILITIES = ("0.0", "0.3333333333333333", "0.6666666666666666", "1.0")


@pytest.fixture
def package(tmp_path, monkeypatch):
    folder = tmp_path / "elpv_dataset" / "data"
    (folder / "images").mkdir(parents=True)
    (tmp_path / "elpv_dataset" / "__init__.py").touch()
    rows = []
    for row, cell in enumerate(np.repeat(["mono", "poly"] * 5, RUNS)):
        image = folder / "images" / f"{cell}{row % 4}.png"
        if not image.exists():
            Image.new("L", (1, 1), 100 * (cell == "poly") + 10 * (row % 4)).save(image)
        rows += [f"images/{image.name}  {PROBABILITIES[row % 4]:19} {cell}\n"]
    (folder / "labels.csv").write_text("".join(rows))
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("elpv_dataset", None)


def test_elpv_is_tested_on_modules_that_no_agent_holds(package):
    cells = datasets.load("elpv", image_size=1)
    train, test = cells.train_images[:, 0, 0, 0], cells.test_images[:, 0, 0, 0]
    assert (len(train), len(test)) == (1964, 660)
    modules, sizes = np.unique(cells.users, return_counts=True)
    assert {*modules} == {*range(44)} - {*range(3, 44, 4)}
    assert {m: n for m, n in zip(modules, sizes, strict=True) if n != 60} == {
        20: 54,
        29: 50,
        36: 72,
        40: 48,
    }
    # A module has cells of one type, and both types are tested: 4 and 7 modules.
    for module in modules:
        assert len(np.unique(train[cells.users == module] >= 100)) == 1
    assert np.bincount(test >= 100).tolist() == [240, 420]
    held = partition.by_user(cells.train_labels, 11, cells.users, seed=0)
    assert [len(np.unique(cells.users[indices])) for indices in held.indices] == [3] * 11
    # What is more likely defective than not, is.
    assert cells.class_names == ("functional", "defective")
    np.testing.assert_array_equal(cells.train_labels, train % 100 >= 20)


def test_elpv_random_has_the_usual_sizes_and_all_modules(package):
    cells = datasets.load("elpv-random", image_size=1)
    assert (len(cells.train_labels), len(cells.test_labels)) == (1968, 656)
    assert len(np.unique(cells.users)) == 44


def test_elpv_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "elpv_dataset", None)
    with pytest.raises(
        ValueError, match=r"elpv requires the package elpv-dataset .*`pip install elpv-dataset`"
    ):
        datasets.load("elpv")
