"""Reads the images of sites, for a real site or for a simulation of all of them."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from ccl_jax.data import datasets, declared_classes
from ccl_jax.data.dataset import Dataset
from ccl_jax.data.sets import folders, photographs
from ccl_jax.data.sets.folders import Found
from ccl_jax.data.sets.photographs import IMAGENET_MEAN, IMAGENET_STD
from ccl_jax.models import pretrained
from ccl_jax.runs.adapters.images import selection, sources
from ccl_jax.runs.config import OWN, Config


def read_site(config: Config, place: Path) -> Dataset:
    """Reads the folder or file of one site."""
    if config.dataset == "folder" and place.is_dir():
        found = folders.find_site(place, sources.layout(config))
        return _for_training(config, place, _decode(config, place, found), omits_tests=True)
    dataset = sources.first_set(config.replace(data_dir=str(place)))
    if not isinstance(dataset, Dataset):
        raise ValueError(
            f"--dataset={config.dataset} streams its images, but the images of a site must fit in "
            "memory. Use --dataset=folder, with a smaller --image_size if necessary."
        )
    return _for_training(config, place, dataset, omits_tests=True)


def read_folder(config: Config) -> dict[str, Dataset]:
    """Reads all sites in `config.data_dir`, by name. Images without sites form a single site.

    A private run keeps all images, so the caller must not test on copies of training images.
    """
    found = folders.find_sites(Path(config.data_dir or ""), sources.layout(config))
    sites = _decode_all(config, found)
    return _without_overlap(config, sites) if config.dp_epsilon is None else sites


def read_several(config: Config) -> dict[str, Dataset]:
    """Reads the sites of a simulation, by name. Raises ValueError if there are fewer than two."""
    root, layout = Path(config.data_dir or ""), sources.layout(config)
    check_not_empty(config)
    if config.dataset != "folder":
        sites = {place.name: read_site(config, place) for place in places(config)}
    else:
        sites = _decode_all(config, folders.find_several(root, layout, lambda: places(config)))
    return _without_overlap(config, sites)


def check_not_empty(config: Config) -> None:
    """Raises the ValueError of `places` if the folder of a simulation is missing or empty."""
    if not any(Path(config.data_dir or "").glob("[!.]*")):
        places(config)


def places(config: Config) -> list[Path]:
    """Lists the folder of each site in `config.data_dir`, or its file if the dataset is a file."""
    folder = Path(config.data_dir or "")
    what, kind = ("folder", Path.is_dir) if config.dataset == "folder" else ("file", Path.is_file)
    found = sorted(each for each in folder.glob("[!.]*") if kind(each))
    if len(found) < 2:
        raise ValueError(
            f"{folder} contains {len(found)} {what}{'s' * (len(found) != 1)}, but a simulation needs "
            f"at least two. Set --simulate to a folder that contains one {what} per site."
        )
    return found


def _decode_all(config: Config, found: Mapping[str, Found]) -> dict[str, Dataset]:
    root, sites = Path(config.data_dir or ""), {}
    for name, site in found.items():
        place = root if len(found) == 1 else root / name
        sites[name] = _for_training(config, place, _decode(config, place, site), omits_tests=False)
    return sites


def _without_overlap(config: Config, sites: dict[str, Dataset]) -> dict[str, Dataset]:
    # Arrays and tables number their groups for each file.
    return selection.apart_from_each_other(config, sites, "sites", config.dataset == "folder")


def _decode(config: Config, place: Path, found: Found) -> Dataset:
    size = config.image_size
    if size is None and pretrained.source_of(config.model):
        size = pretrained.image_size(config.model)
    datasets.check_image_size(size)
    request = datasets.Request(
        "folder", place, size, round_crop_down=sources.rounds_crop_down(config)
    )
    dataset = photographs.decode_folder(request, found)
    assert isinstance(dataset, Dataset)
    return dataset


def _for_training(config: Config, place: Path, dataset: Dataset, omits_tests: bool) -> Dataset:
    dataset = declared_classes.apply(dataset, config.class_names)
    with_all_images = config.replace(train_samples=None, test_samples=None)
    split = selection.select(with_all_images, dataset, omits_tests)
    on_split = [f"{place}: {note}" for note in split.notes[len(dataset.notes) :]]
    dataset = dataclasses.replace(split, notes=(*dataset.notes, *on_split))
    if config.dataset not in OWN:
        return dataset
    # All sites normalise with ImageNet's constants. A site's own mean would reveal something about its
    # images, and the sites' models would see different colours.
    channels = dataset.image_shape[2]
    if channels == 3:
        return dataclasses.replace(dataset, mean=IMAGENET_MEAN, std=IMAGENET_STD)
    mean, std = float(np.mean(IMAGENET_MEAN)), float(np.mean(IMAGENET_STD))
    return dataclasses.replace(dataset, mean=(mean,) * channels, std=(std,) * channels)
