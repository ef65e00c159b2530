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
from ccl_jax.data.feeds import PADDING, fill_gaps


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
            store, skipped = getattr(dataset, split), Skipped(max_unreadable)
            reader = _Stream(split, store, dataset.stored_side, skipped, workers)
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

    def __init__(
        self, name: str, store: ImageStore, side: int, skipped: "Skipped", workers: int
    ) -> None:
        self.name, self.size, self.unreadable = name, len(store.labels), skipped.indices
        self._store, self._side, self._skipped, self._workers = store, side, skipped, workers

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[np.ndarray, ...]:
        (batch,) = self.take_each(rows[None])
        return batch

    def take_each(self, rows: np.ndarray, epoch: int = 0) -> Iterator[tuple[np.ndarray, ...]]:
        arguments = (self._store, rows, self._side, self._skipped)
        for batch in decode_ahead(*arguments, workers=self._workers):
            fill_gaps(batch.inputs, batch.mask)
            yield batch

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


class Skipped:
    """Positions in the store of images that could not be read; `limit` is how many there may be."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.indices: set[int] = set()
        self._lock = threading.Lock()

    def add(self, index: int, name: str, error: Exception) -> None:
        """Counts an image, once however often it is met; a ValueError if it is one too many."""
        with self._lock:
            self.indices.add(index)
            if len(self.indices) > self.limit:
                raise ValueError(
                    f"{name}: {error}. This is unreadable image number {len(self.indices)}, but "
                    f"max_unreadable is {self.limit}. Repair or remove it, or raise "
                    "--max_unreadable."
                )


def decode_ahead(
    store: ImageStore,
    indices: np.ndarray,
    side: int,
    skipped: Skipped,
    *,
    workers: int = 16,
) -> Iterator[Batch]:
    """Reads and decodes images by index, ahead of their use and in order.

    Grain (github.com/google/grain) does so in threads and gives the images in the order they were asked
    for; so an order depends on (seed, epoch, agent) only, and any step of an epoch can be the first.

    For each chunk of `indices [chunks, ...]` there are images, `side` pixels high and wide, labels and
    mask, `[...]`. They are 0 and False at `PADDING` and where an image cannot be read, which `skipped`
    takes.
    """
    import grain  # Takes seconds to import, and only streams need it.

    shape, size = indices.shape[1:], math.prod(indices.shape[1:])
    nothing = (np.zeros((side, side, 3), np.uint8), np.int32(0), np.bool_(False))

    @functools.lru_cache(maxsize=size)  # Padding repeats images of the same chunk.
    def fetch(index: int) -> tuple[np.ndarray, np.int32, np.bool_]:
        if index == PADDING:
            return nothing
        try:
            pixels = images.decode(store.read(index), side)
        except (OSError, ValueError) as error:
            skipped.add(int(index), store.name(index), error)
            return nothing
        return pixels, store.labels[index], np.bool_(True)

    options = grain.ReadOptions(num_threads=workers, prefetch_buffer_size=2 * size)
    source = grain.MapDataset.source(indices.reshape(-1))
    for chunk in source.map(fetch).to_iter_dataset(options).batch(size):
        yield Batch(*(part.reshape(*shape, *part.shape[1:]) for part in chunk))
