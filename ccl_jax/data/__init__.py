"""Data: where samples come from, which agent holds them, and how they reach the training step.

datasets, registry, fetch      datasets by name, and their downloads
sets/                          the built-in datasets, and the readers of a user's files
dataset, images, dicom         datasets in memory or on disk, and the decoding of image files
partition, heterogeneity       the division of the samples among the agents
examples, image_readers        the examples of a run, of any kind and of a dataset of images
splits, copies                 the choice of test examples, and the copies of an example
feeds, augment                 batches and their augmentation
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.data import datasets

__all__ = ["datasets"]

lazy.attach(
    __name__,
    optional=("copies", "dicom", "feature_shift", "heterogeneity", "images", "site_batches"),
)
