"""Measures the pixels of a dataset that has no published mean and standard deviation."""

import dataclasses

import numpy as np

from ccl_jax.data import image_readers
from ccl_jax.data.dataset import Dataset


def with_own_constants(dataset: Dataset, place: object = None) -> Dataset:
    """A user's own set, normalised by the mean and std of its training pixels, with notes on it.

    Notes begin with the place; default: its name.
    """
    (height, width, channels), called = dataset.image_shape, place or dataset.name
    pixels, means, stds = np.arange(256) / dataset.scale, [], []
    for channel in range(channels):
        counts = np.bincount(dataset.train_images[..., channel].ravel(), minlength=256)
        means += [float(np.average(pixels, weights=counts))]
        variance = float(np.average((pixels - means[-1]) ** 2, weights=counts))
        # A channel of one colour has std 0 and carries nothing: any other divisor serves.
        stds += [variance**0.5 or 1.0]
    notes = dataset.notes
    if channels > 4:
        notes += (
            f"{called}: images are read as {height} x {width} pixels with {channels} channels. "
            "Volumes are not supported: save their slices as separate images.",
        )
    notes += image_readers.describe_copies(dataset, called)
    return dataclasses.replace(
        dataset, mean=tuple(means), std=tuple(stds), notes=notes, measured_constants=True
    )
