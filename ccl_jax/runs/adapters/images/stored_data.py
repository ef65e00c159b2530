"""Records the data of a run, and verifies them before the run is resumed or tested.

A model must never be tested on its training images. Besides the checksums in config.json, a run on
image files therefore stores manifest.json, with the split and the label of each file. It names files
and perhaps patients, so it is never exported or sent.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax.data import images
from ccl_jax.data.dataset import Dataset, ImageStore
from ccl_jax.data.sets.file_names import is_image, part_of
from ccl_jax.runs.adapters.images.sources import AnyDataset
from ccl_jax.runs.config import OWN, Config
from ccl_jax.runs.inputs import UNKNOWN
from ccl_jax.runs.preparation import run_inputs
from ccl_jax.runs.preparation.provenance import digest
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory

MANIFEST = "manifest.json"

# A streamed dataset is too large to read before training, so only about this many images of each split
# have a checksum. An unreadable image has none, because the user may repair it before resuming.
_SAMPLED_IMAGES = 32


def write_manifest(directory: RunDirectory, dataset: AnyDataset) -> None:
    """Writes manifest.json, if the images are a user's own files."""
    if files := _files(dataset):
        _, train, test = files
        names = np.array(dataset.class_names)
        manifest = {
            "train": dict(zip(train, names[dataset.train_labels].tolist(), strict=True)),
            "test": dict(zip(test, names[dataset.test_labels].tolist(), strict=True)),
        }
        directory.write_json(MANIFEST, manifest)


def doubt_about_split(directory: RunDirectory, dataset: AnyDataset) -> str | None:
    """Returns why test images may have been trained on, even if the checksums are unchanged."""
    if (directory.path / MANIFEST).exists() and (files := _files(dataset)):
        try:
            moved = directory.read_json(MANIFEST)["train"].keys() & files[2]
        except (ValueError, KeyError, AttributeError):
            raise ValueError(f"{directory.path / MANIFEST} is damaged. Restore it.") from None
        return f"was trained on {min(moved)}, which is now a test image" if moved else None
    stored = directory.settings()
    if formats.checksums_prove_split(stored) or _has_plain_split(stored, dataset):
        return None
    return "did not record its test images, which this release may choose differently"


def check_test_set(
    config: Config, directory: RunDirectory, dataset: AnyDataset, has_same_split: bool = True
) -> None:
    """Raises ValueError unless the test images of a dataset are those of a stored run.

    Args:
      config: The settings of the run.
      directory: Its directory.
      dataset: The images, as they are read now.
      has_same_split: The result of `run_inputs.has_same_split`, unless the run is one of sites.
    """
    is_own = config.dataset in OWN or config.dataset.startswith("hub:")
    if not (is_own or config.domain or config.validation):
        return  # The test set is a published one.
    problem = doubt_about_split(directory, dataset)
    is_same = not run_inputs.changes(directory, {"data": checksums(dataset)})
    if "images" not in directory.inputs().get("data", {}):
        is_same = is_same and has_same_split
    if not is_same:
        problem = "was trained with other images, or with another split of them"
    if problem:
        raise ValueError(
            f"{directory.path} {problem}, so it could be tested on its training images. Pass new "
            f"images as --images=FOLDER, or start a new run with --init_from={directory.path}."
        )


def checksums(dataset: AnyDataset) -> dict[str, str]:
    """Returns the checksum of all images, or of a sample of a streamed dataset."""
    if isinstance(dataset, Dataset):
        return {"images": digest([dataset.train_images, dataset.test_images])[:12]}
    return {"sampled_images": " ".join([*_of_sample(dataset.train), *_of_sample(dataset.test)])}


def _of_sample(store: ImageStore) -> Iterator[str]:
    """Yields short checksums of evenly spaced images."""
    count = len(store.labels)
    for index in range(0, count, max(1, count // _SAMPLED_IMAGES)):
        try:
            images.decode(content := store.read(index))
            yield hashlib.sha256(content).hexdigest()[:4]
        except (OSError, ValueError):
            yield UNKNOWN


def _files(dataset: AnyDataset) -> tuple[Path, list[str], list[str]] | None:
    """Returns the folder of a user's own images, and the training and test files relative to it."""
    train, test = dataset.train_origins, dataset.test_origins
    if not dataset.name.startswith("folder") or train is None or test is None:
        return None
    training, testing = (list(map(os.path.abspath, x.files.tolist())) for x in (train, test))
    root = os.path.commonpath([*training, *testing])
    return Path(root), [x[len(root) + 1 :] for x in training], [x[len(root) + 1 :] for x in testing]


def _has_plain_split(stored: Mapping[str, Any], dataset: AnyDataset) -> bool:
    """Whether no rule for tables, patients or privacy has a part in choosing the test images."""
    if files := _files(dataset):
        root, _, test = files
        is_given = all({"test", "val"} & set(map(part_of, Path(x).parent.parts)) for x in test)
        has_tables = not all(is_image(file) for file in root.rglob("[!.]*") if file.is_file())
    else:
        has_tables = "folder" in dataset.name  # Joined domains do not keep their files.
        is_given = not (has_tables or dataset.drawn_test)
    if is_given and not stored.get("validation"):
        return True
    return not has_tables and dataset.train_groups is None and stored.get("dp_epsilon") is None
