"""Keeps a run on a user's own images from training on its test images or its test patients."""

import collections
import dataclasses
import pathlib

import numpy as np

from ccl_jax.data import datasets, fetch
from ccl_jax.data.dataset import AnyDataset, Dataset, StreamedDataset


def without_overlap(dataset: AnyDataset) -> AnyDataset:
    """Omits the training images that are copies of test images, or share a group with one.

    The test set stays as it is, so that scores remain comparable with those of other programs.

    Raises:
      ValueError: If no training image of some class would remain.
    """
    is_copy, is_related = _copies(dataset), _in_test_groups(dataset)
    is_omitted = is_copy | is_related
    if not is_omitted.any():
        return dataset
    found = f"{is_omitted.sum():,} of {len(is_omitted):,} training images"
    reasons, fixes = [], []
    if is_copy.any():
        reasons.append("are copies of test images")
        fixes.append("Keep each image in only one split.")
    if is_related.any():
        reasons.append("belong to a patient or group that has test images")
        fixes.append("Keep each group in only one split, or pass --group_column=none.")
    reason = " or ".join(reasons)
    lost = np.setdiff1d(dataset.train_labels, dataset.train_labels[~is_omitted])
    if len(lost):
        raise ValueError(
            f"{found} {reason}, including all of the class {dataset.class_names[lost[0]]!r}. "
            + " ".join(fixes)
        )
    note = f"{found} are omitted, because they {reason}."
    kept = dataset.select(np.flatnonzero(~is_omitted))
    return dataclasses.replace(kept, notes=(*dataset.notes, note))


def _copies(dataset: Dataset | StreamedDataset) -> np.ndarray:
    """Returns `[n]`, whether each training image is also a test image.

    A blank image does not count, nor does a placeholder that occurs in several training classes.
    """
    train, test = _fingerprints(dataset)
    labels = collections.defaultdict(set)
    for key, label in zip(train, dataset.train_labels.tolist(), strict=True):
        labels[key].add(label)
    return np.array([key in test and len(labels[key]) == 1 for key in train])


def _fingerprints(dataset: Dataset | StreamedDataset) -> tuple[list[object], set[object]]:
    """Returns a key for each training image, and the keys of those test images that may have copies."""
    if isinstance(dataset, Dataset):
        tested = (image for image in dataset.test_images if (image != image[0, 0]).any())
        return [hash(x.tobytes()) for x in dataset.train_images], {
            hash(x.tobytes()) for x in tested
        }
    train, test = (
        [pathlib.Path(store.name(index)) for index in range(len(store.labels))]
        for store in (dataset.train, dataset.test)
    )
    digests = {path: fetch.sha256(path) for path in datasets.matching_files(train, test)[0]}
    return [digests.get(path) for path in train], set(digests.values())


def _in_test_groups(dataset: Dataset | StreamedDataset) -> np.ndarray:
    if dataset.train_groups is None or dataset.test_groups is None:
        return np.zeros(len(dataset.train_labels), bool)
    return np.isin(dataset.train_groups, dataset.test_groups)
