"""The images of a dataset as `Examples`, from memory or decoded while they are used."""

import functools
import math
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import jax
import numpy as np

from ccl_jax._core.batch import Batch
from ccl_jax.data import copies, fetch, images
from ccl_jax.data.dataset import Dataset, ImageStore, StreamedDataset
from ccl_jax.data.examples import Examples, Reader
from ccl_jax.data.feeds import fill_gaps


def examples_of(
    dataset: Dataset | StreamedDataset, workers: int = 16, max_unreadable: int = 10
) -> tuple[Examples, Examples]:
    """Returns the training and the test images, with their labels, users and groups.

    Args:
      dataset: The images.
      workers: The number of threads that decode a streamed dataset.
      max_unreadable: The number of images in each of its splits that may be unreadable.
    """

    def of_split(split: str, clients: np.ndarray | None) -> Examples:
        labels, groups = getattr(dataset, f"{split}_labels"), getattr(dataset, f"{split}_groups")
        reader: Reader
        if isinstance(dataset, StreamedDataset):
            store = getattr(dataset, split)
            reader = _Stream(split, store, dataset.stored_side, max_unreadable, workers)
        else:
            reader = InMemory(split, getattr(dataset, f"{split}_images"), labels)
        words = {"noun": "image", "class_names": dataset.class_names}
        return Examples.of(reader, labels=labels, clients=clients, groups=groups, **words)

    return of_split("train", dataset.users), of_split("test", None)


def find_copies(dataset: Dataset | StreamedDataset) -> list[np.ndarray]:
    """Returns the `Examples.contents` of the training and the test images.

    A streamed dataset is too large to read, so only copies between its two splits are found.
    """
    if isinstance(dataset, StreamedDataset):
        return _copies_between(dataset.train, dataset.test)
    readers = [x.source for x in examples_of(dataset)]
    return copies.find(readers, list(map(keys_of, readers)))


def keys_of(reader: Reader) -> np.ndarray:
    """Like `copies.keys_of`, but a blank image is no copy, because it says nothing about anyone."""
    keys = copies.keys_of(reader.records())
    if reader.arrays is not None:
        keys[list(map(_is_blank, reader.arrays[0]))] = copies.NONE
    return keys


def _is_blank(image: np.ndarray) -> bool:
    """A vector is stored as an image of one pixel, which does not make it blank."""
    return image.size > image.shape[-1] and bool((image == image[0, 0]).all())


def describe_copies(dataset: Dataset | StreamedDataset, place: object) -> tuple[str, ...]:
    """Returns a note if some test images are also training images."""
    train, test = find_copies(dataset)
    if shared := np.isin(test[test != copies.NONE], train).sum():
        return (
            f"{place}: {shared:,} of {len(test):,} test images are also training images. A new run "
            "does not train on them.",
        )
    return ()


class InMemory(Reader):
    """Images and labels in two arrays. Equal images are copies, whatever their labels."""

    is_in_memory, may_be_random = True, False
    arrays: tuple[np.ndarray, np.ndarray]

    def __init__(self, name: str, pixels: np.ndarray, labels: np.ndarray) -> None:
        self.name, self.size, self.arrays = name, len(labels), (pixels, labels)

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[np.ndarray, ...]:
        return tuple(x[rows] for x in self.arrays)

    def records(self, rows: np.ndarray | None = None) -> Iterator[bytes]:
        pixels = self.arrays[0]
        return (pixels[row].tobytes() for row in (range(self.size) if rows is None else rows))


class _Stream(Reader):
    """Image files, which threads decode ahead of their use. An unreadable one has the weight 0."""

    may_be_random, has_weights = False, True
    unreadable: set[int]

    def __init__(
        self, name: str, store: ImageStore, side: int, max_unreadable: int, workers: int
    ) -> None:
        self.name, self.size, self.unreadable = name, len(store.labels), set()
        self._store, self._side, self._workers = store, side, workers
        self._max_unreadable, self._lock = max_unreadable, threading.Lock()

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[np.ndarray, ...]:
        (batch,) = self.take_each(rows[None])
        return batch

    def take_each(self, rows: np.ndarray, epoch: int = 0) -> Iterator[tuple[np.ndarray, ...]]:
        import grain  # Takes seconds to import, and only streams need it.

        shape, size = rows.shape[1:], math.prod(rows.shape[1:])
        decode = functools.lru_cache(size)(self._decode)  # Padding repeats images of its batch.
        # Grain's threads keep the order, so any step of an epoch can be the first.
        options = grain.ReadOptions(num_threads=self._workers, prefetch_buffer_size=2 * size)
        source = grain.MapDataset.source(rows.reshape(-1))
        for parts in source.map(decode).to_iter_dataset(options).batch(size):
            pixels, labels, mask = (x.reshape(*shape, *x.shape[1:]) for x in parts)
            fill_gaps(pixels, mask)
            yield pixels, labels, mask

    def _decode(self, row: int) -> tuple[np.ndarray, np.int32, np.bool_]:
        store, side = self._store, self._side
        try:
            return images.decode(store.read(row), side), store.labels[row], np.True_
        except (OSError, ValueError) as error:
            self._skip(int(row), error)
            return np.zeros((side, side, 3), np.uint8), np.int32(0), np.False_

    def _skip(self, row: int, error: Exception) -> None:
        with self._lock:
            self.unreadable.add(row)
            if len(self.unreadable) > self._max_unreadable:
                raise ValueError(
                    f"{self._store.name(row)}: {error}. This is unreadable image number "
                    f"{len(self.unreadable)}, but max_unreadable is {self._max_unreadable}. Repair or "
                    "remove it, or raise --max_unreadable."
                )

    def batch_shapes(self, shape: tuple[int, int]) -> Batch:
        pixels = jax.ShapeDtypeStruct((*shape, self._side, self._side, 3), np.uint8)
        return Batch(pixels, *(jax.ShapeDtypeStruct(shape, dtype) for dtype in (np.int32, bool)))

    def records(self, rows: np.ndarray | None = None) -> Iterator[bytes]:
        for row in range(self.size) if rows is None else rows.tolist():
            try:
                yield self._store.read(row)
            except (OSError, ValueError):  # Training skips and reports a few unreadable images.
                yield b""


def _copies_between(*stores: ImageStore) -> list[np.ndarray]:
    files = [[Path(store.name(index)) for index in range(len(store.labels))] for store in stores]
    train, test = files
    # Each fingerprint reads more of a file than the one before, and only of files that still match.
    for fingerprint in (os.path.getsize, _middle_of, fetch.sha256):
        keys = {path: hash(fingerprint(path)) for path in {*train, *test}}
        common = set(map(keys.get, train)) & set(map(keys.get, test))
        train, test = ([path for path in some if keys[path] in common] for some in (train, test))
    return [np.array([keys.get(path, copies.NONE) for path in some]) for some in files]


def _middle_of(path: Path) -> bytes:
    """Different images often begin alike, with their header and their background."""
    with path.open("rb") as file:
        file.seek(path.stat().st_size // 2)
        return file.read(1024)
