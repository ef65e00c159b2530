"""Reads the datasets that a Config names: its main dataset, and those of further domains."""

import contextlib
import dataclasses
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax._core.names import check_distinct, look_up
from ccl_jax.data import datasets, declared_classes, feature_shift, partition
from ccl_jax.data.dataset import Dataset, StreamedDataset
from ccl_jax.data.sets import folders
from ccl_jax.data.sets.photographs import IMAGENET_MEAN, IMAGENET_STD
from ccl_jax.data.settings import noise_rates
from ccl_jax.models import hub, pretrained
from ccl_jax.runs.config import IN_MEMORY, Config
from ccl_jax.runs.preparation import stored_run
from ccl_jax.runs.storage import formats

AnyDataset = Dataset | StreamedDataset

_Source = tuple[str, str | None]  # A dataset's name, and where its files lie.


def check_data_settings(config: Config) -> tuple[tuple["feature_shift.Shift", ...], list[float]]:
    """Checks the settings of data before any are read.

    Returns what agents' images go through, and `[agents]` the part of wrong labels.
    """
    shifts = tuple(feature_shift.parse(text) for text in config.feature_shift)
    check_distinct("feature_shift", [f"{shift.kind}:{shift.strength:g}" for shift in shifts])
    look_up("partition", config.partition, dict.fromkeys(partition.NAMES))
    if config.class_names is not None:
        declared_classes.parse(config.class_names)
    for text in config.domain:
        look_up("dataset", text.partition(":")[0], datasets.REGISTRY)
    return shifts, noise_rates(config.label_noise, config.agents).tolist()


def first_set(config: Config) -> AnyDataset:
    """Reads the main dataset, if the settings fit. Several runs can share it."""
    check_data_settings(config)
    return read_source(config, list_sources(config)[0])


def all_sets(config: Config, first: AnyDataset | None = None) -> list[AnyDataset]:
    """Reads the dataset of each domain. The `first` one may be loaded already."""
    sources = list_sources(config)
    first = first or read_source(config, sources[0])
    return [first, *(read_source(config, source, first.image_shape[0]) for source in sources[1:])]


def layout(config: Config) -> "folders.Layout":
    """Returns how a run reads a user's own images."""
    return folders.Layout(
        config.labels, config.label_column, config.group_column, config.site_column, config.skip
    )


def rounds_crop_down(config: Config) -> bool:
    """Returns whether a run crops as transformers does, so that its export sees the same pixels.

    A stored run keeps the rounding in its dataset.json.
    """
    if pretrained.source_of(config.model) != "hub":
        return False
    if (stored := stored_run(config)) and (stored.path / "dataset.json").exists():
        return bool(stored.read_json("dataset.json").get("round_crop_down"))
    return hub.library(config.model.removeprefix("hub:")) == "transformers"


def separates_copies(config: Config) -> bool:
    """Whether a run separates copies among floats and between domains. A stored run keeps its rule."""
    stored = stored_run(config) if config.resume else None
    return stored is None or formats.separates_all_copies(stored.settings())


def list_sources(config: Config) -> list[_Source]:
    """The first set and those beside it; without a folder of images of its own, those alone."""
    sources: list[_Source] = []
    for text in config.domain:
        name, _, path = text.partition(":")
        # A folder may have one for each domain.
        inside = folders.site_folders(Path(path)) if name == "folder" and path else ()
        alone = (text, None) if name == "hub" else (name, path or None)
        sources += [(name, str(place)) for place in inside] or [alone]
    if not sources or config.dataset != "folder" or config.data_dir is not None:
        sources = [(config.dataset, config.data_dir), *sources]
    resolve = lambda place: place and str(Path(place).resolve())
    check_distinct("domain", [source_name(name, resolve(place)) for name, place in sources])
    return sources


def source_name(name: str, place: str | None) -> str:
    """What messages call a set, as --domain has it."""
    return f"{name}:{place}" if place else name


def read_source(config: Config, source: _Source, beside: int | None = None) -> AnyDataset:
    """Loads one of the sets: the first, or one `beside` it, whose image files then have its size."""
    (name, place), size = source, beside or config.image_size
    if name == IN_MEMORY:
        raise ValueError(
            "These settings belong to a run on arrays in memory, which are not stored. Pass the same "
            "arrays again: ccl_jax.train(config, data)."
        )
    if beside or pretrained.source_of(config.model):
        sized = datasets.look_up_source(name).sized
        # What has a size of its own, a pretrained network resizes.
        size = (size or pretrained.image_size(config.model)) if sized else None
    by_site = config.partition == "sites" and name.startswith("folder")
    columns: Config | folders.Layout = config
    if name.startswith("folder") and place and not beside:
        columns = folders.for_partition(Path(place), layout(config), config.partition)
    of_first: dict[str, Any] = {
        "labels": columns.labels,
        "label_column": config.label_column,
        "group_column": columns.group_column,
        "site_column": columns.site_column,
        "skip": config.skip,
        "verify_checksums": config.verify_checksums,
    }
    of_others: dict[str, Any] = {"offer_flags": False}
    if name.startswith("folder") and columns.group_column == folders.NONE:
        of_others["group_column"] = columns.group_column
    try:
        dataset = datasets.load(
            name,
            place,
            image_size=size,
            round_crop_down=rounds_crop_down(config),
            download=config.download,
            mirror=config.mirror,
            progress=config.progress and not config.quiet,
            **(of_others if beside else of_first),
        )
    except folders.NothingSaid as error:
        if not by_site or config.labels or not place:
            raise
        raise ValueError(_describe_lack_of_sites(config, Path(place))) from error
    except ValueError as error:
        if (stored := stored_run(config)) and not formats.has_current_rules(stored.settings()):
            error.args = (
                f"{error} An earlier release started the run. If its split cannot be restored, "
                f"start a new run from its model with --init_from={stored.path}.",
            )
        raise
    if config.domain and isinstance(dataset, StreamedDataset):
        raise ValueError(
            f"{source_name(*source)} is streamed, but domains must fit in memory. Use a dataset that is "
            "not streamed, such as folder."
        )
    # Sites compare their constants before a run is built.
    return without_measured_constants(config, dataset)


def _describe_lack_of_sites(config: Config, root: Path) -> str:
    sentences = [
        f"--partition=sites found no sites in {root}. Arrange the images as {root}/<site>/<class>/, "
        "or add a site column to the label file."
    ]
    with contextlib.suppress(ValueError):
        folders.find(root, dataclasses.replace(layout(config), offer_flags=False))
        sentences.append("To train without sites, pass --partition=iid.")
    return " ".join([*sentences, folders.template_advice(root)])


def without_measured_constants(config: Config, dataset: AnyDataset) -> AnyDataset:
    """In a private run, replaces the mean and std of the training images by ImageNet's."""
    is_measured = isinstance(dataset, Dataset) and dataset.measured_constants
    if config.dp_epsilon is None or not is_measured:
        return dataset
    assert isinstance(dataset, Dataset)
    mean: tuple[float, ...] = IMAGENET_MEAN
    std: tuple[float, ...] = IMAGENET_STD
    if (channels := dataset.image_shape[2]) != len(mean):
        mean, std = (float(np.mean(mean)),) * channels, (float(np.mean(std)),) * channels
    return dataclasses.replace(dataset, mean=mean, std=std, measured_constants=False)
