"""Solar cells from 44 photovoltaic modules, functional or defective, of the package elpv-dataset.

Electroluminescence images of Buerhop-Lutz et al., "A Benchmark for Visual Identification of Defective
Solar Cells in Electroluminescence Imagery", EU PVSEC 2018, and Deitsch et al., "Automatic classification
of defective photovoltaic module cells in electroluminescence images", Solar Energy 185, 2019; licensed
CC BY-NC-SA 4.0. Each module is a user: `--partition=users` gives each agent whole modules.
"""

import importlib.resources
import pathlib
import shutil

import numpy as np

from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data import images
from ccl_jax.data.dataset import Dataset
from ccl_jax.data.registry import Request, register
from ccl_jax.data.sets import folders
from ccl_jax.data.sets.measuring import with_own_constants
from ccl_jax.data.splits import TEST_SEED

# The package does not say which module a cell is from, but has them module by module and row by row. Put
# side by side, the images show the borders: 60 cells each, but for four modules.
_CELLS = np.full(44, 60)
_CELLS[[20, 29, 36, 40]] = 54, 50, 72, 48

_CLASS_NAMES = ("functional", "defective")


@register("elpv", sized=True)
def load_elpv(request: Request) -> Dataset:
    """2,624 cells, at 32x32 unless asked otherwise; those of every fourth module are for testing.

    So the test images, 660 cells of 11 modules, are from modules that no agent has seen.

    The labels are probabilities of a defect, 0, 1/3, 2/3 or 1. From 1/2 on, a cell is defective: an
    uncertain one is what it more likely is. Some evaluations take any above 0 for defective, and weight
    the uncertain ones less.
    """
    modules = np.repeat(np.arange(44), _CELLS)
    return _load(request, modules, modules % 4 == 3)


@register("elpv-random", sized=True)
def load_elpv_random(request: Request) -> Dataset:
    """The cells of `load_elpv` in the usual random split, 1,968 / 656, the same in every run.

    Training and test images are from the same modules, as in most publications.
    """
    modules = np.repeat(np.arange(44), _CELLS)
    chosen = generator(Stream.HOLD_OUT, TEST_SEED).permutation(len(modules))[::4]
    return _load(request, modules, np.isin(np.arange(len(modules)), chosen))


def _load(request: Request, modules: np.ndarray, is_test: np.ndarray) -> Dataset:
    """Reads the cells; `modules [n]` and `is_test [n]` are of all."""
    cells = _list_cells(request.name)
    labels = cells.labels
    pixels, _ = images.in_memory(cells, request.image_size or 32)
    split = (pixels[~is_test], labels[~is_test], pixels[is_test], labels[is_test])
    half, names = (0.5,) * 3, _CLASS_NAMES
    dataset = Dataset(request.name, *split, 2, half, half, 255.0, names, users=modules[~is_test])
    return with_own_constants(dataset)


def _list_cells(name: str) -> "folders.FolderImages":
    """Lists the files of the package, with the module of each cell as its group."""
    try:
        folder = pathlib.Path(str(importlib.resources.files("elpv_dataset"))) / "data"
    except ImportError as error:
        raise ValueError(
            f"{name} requires the package elpv-dataset (91 MB). Run `pip install elpv-dataset`."
        ) from error
    files, probabilities, _ = np.loadtxt(folder / "labels.csv", str, unpack=True)
    labels = (probabilities.astype(float) > 0.5).astype(np.int32)
    modules = np.repeat(np.arange(len(_CELLS)), _CELLS)
    return folders.FolderImages(tuple(folder / file for file in files), labels, groups=modules)


def _write_site_folders(root: pathlib.Path, modules_per_site: int = 4) -> None:
    """Copies the cells into `root/<site>/<class>/`; each site gets consecutive modules."""
    cells = _list_cells("The solar example")
    assert cells.groups is not None
    for file, label, module in zip(cells.paths, cells.labels, cells.groups, strict=True):
        folder = root / f"plant-{module // modules_per_site + 1:02}" / _CLASS_NAMES[label]
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, folder / file.name)
