"""The result of every reader of arrays."""

import pathlib
from typing import NamedTuple

import numpy as np

from ccl_jax.data.dataset import Origins


class Arrays(NamedTuple):
    """The arrays of a set, as in `Dataset`, and what the reader knows about them.

    Attributes:
      divided: Whether the files had test images. Otherwise, they were drawn.
      source: The column of a table that has the labels.
      group_source: The arrays or columns that have the groups; "" if there are none.
      files: The first table of each split.
      tests_on_validation: Whether the test images are named as validation images.
      notes: The remarks of the reader.
    """

    train_images: np.ndarray
    train_labels: np.ndarray
    test_images: np.ndarray
    test_labels: np.ndarray
    class_names: tuple[str, ...]
    users: np.ndarray | None = None
    divided: bool = True
    source: str = ""
    test_users: np.ndarray | None = None
    files: tuple[pathlib.Path, ...] = ()
    tests_on_validation: bool = False
    notes: tuple[str, ...] = ()
    train_origins: Origins | None = None
    test_origins: Origins | None = None
    group_source: str = ""
