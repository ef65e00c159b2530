"""Feeds: in which order agents see their samples, and how these reach the training step.

The order is made on the host, one epoch at a time, as a table of indices (`Shuffler`). A feed has
an item for every step, what is moved to the device in that step, and turns it into a batch inside the
jitted step:

  InMemory   A set that fits in memory lives on the device as a whole, as uint8; items are indices.
  OnHost     With several processes (`ccl_jax.devices.hosts`) it stays with the hosts; items are the
             images of their own agents.
  Streaming  A set too large for memory is decoded while training runs; items are images, too.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.data import images
from ccl_jax.data._order import (  # noqa: F401 (public names of this module)
    PADDING,
    FilledPartition,
    Shuffler,
    as_filler,
    epoch_indices,
    filled,
    order_of_agent,
    smaller_batch,
    steps_per_epoch,
)
from ccl_jax.data.dataset import Dataset, ImageStore, StreamedDataset
from ccl_jax.data.partition import Partition

PyTree = Any
Batches = tuple[np.ndarray, np.ndarray, np.ndarray]
"""Images `[agents, batch, H, W, C]` uint8, labels `[agents, batch]` int32 and mask, bool."""


class Feed(Protocol):
    """What the training loop needs of a source of samples.

    Attributes:
      agents: Number of agents.
      steps: Steps of one epoch.
      constants: Arrays on the device that every step is given; they have no agents axis.
      item: Shapes of one item, `jax.ShapeDtypeStruct` leaves; all lead with the agents axis.
      here: The agents that the items of this process are for, an index into the agents axis.
      unreadable: Positions in the training set of the images that had to be left out so far; a run that
        goes on adds those that it knew of.
    """

    agents: int
    steps: int
    constants: PyTree
    item: PyTree
    here: slice | Sequence[int]
    unreadable: set[int]

    def epoch(self, epoch: int, start: int = 0) -> Iterator[PyTree]:
        """The items of an epoch from its step `start` on; the same for the same seed and epoch.

        They have the agents of `here` only.
        """
        ...

    def fetch(self, constants: PyTree, item: PyTree) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Inside the step: images `[agents, batch, H, W, C]` uint8, labels and mask."""
        ...


class Sampler(Protocol):
    """Chooses the batches, for example by shuffling or by Poisson sampling."""

    @property
    def steps(self) -> int:
        """The number of steps of an epoch."""

    @property
    def batch_size(self) -> int:
        """The length of a batch, including its padding."""

    def indices(self, epoch: int, agents: slice | Sequence[int]) -> np.ndarray:
        """Returns `[steps, agents, batch]` int32 positions in the training set; padding is negative."""
        ...


def gather(
    images: jax.Array, labels: jax.Array, indices: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Fetches samples of a training set by `indices [..., batch]`, inside the jitted step.

    Images are uint8, labels int32, and the mask is False at padding, where labels are 0 and images are
    the fillers that the indices encode, or else the batch's own once more.
    """
    mask = indices >= 0
    # Padding at the end of a batch shows the batch's own samples again, so that batch statistics are
    # those of real images. Other padding, as in an empty batch, may show sample 0.
    held = mask.sum(axis=-1, keepdims=True, dtype=jnp.int32)
    place = jax.lax.broadcasted_iota(jnp.int32, indices.shape, indices.ndim - 1)
    again = jnp.where(mask, place, place % jnp.maximum(held, 1))
    shown = jnp.maximum(jnp.take_along_axis(indices, again, axis=-1), 0)
    shown = jnp.where(indices < PADDING, as_filler(indices), shown)
    return images[shown], jnp.where(mask, labels[shown], 0), mask


def fill_gaps(pixels: np.ndarray, mask: np.ndarray) -> None:
    """Shows a batch's own images again where `mask [agents, batch]` is False, as `gather` does."""
    for own, there in zip(pixels, mask, strict=True):
        held, gaps = np.flatnonzero(there), np.flatnonzero(~there)
        if len(held):
            own[gaps] = own[held[np.arange(len(gaps)) % len(held)]]


class Ordered:
    """What all feeds share: the order of samples, of which a process sees those of its agents `here`.

    Samples are shuffled, unless a `sampler` chooses the batches and their size.
    """

    def __init__(
        self,
        partition: Partition,
        batch_size: int,
        seed: int,
        here: slice | Sequence[int] = slice(None),
        sampler: Sampler | None = None,
    ) -> None:
        self.agents = partition.agents
        self._sampler = sampler or Shuffler(partition, batch_size, seed)
        self.steps = self._sampler.steps
        self.batch_size = self._sampler.batch_size
        self.here = here
        self.unreadable: set[int] = set()

    def order(self, epoch: int, start: int = 0) -> np.ndarray:
        """`[steps, agents here, batch]` int32 indices of an epoch from its step `start` on."""
        return self._sampler.indices(epoch, self.here)[start:]


class InMemory(Ordered):
    """A whole training set on the device; items are indices into it."""

    def __init__(
        self,
        dataset: Dataset,
        partition: Partition,
        batch_size: int,
        seed: int,
        sampler: Sampler | None = None,
    ) -> None:
        super().__init__(partition, batch_size, seed, sampler=sampler)
        images, labels = dataset.train_images, dataset.train_labels
        self._image_shape = images.shape[1:]
        # Each image in one piece. Of [n, H, W, C] a TPU puts n innermost; to fetch images, every program
        # would then begin with a copy of the whole set, padded to four times its size.
        self.constants = (jnp.asarray(images.reshape(len(images), -1)), jnp.asarray(labels))
        self.item = jax.ShapeDtypeStruct((self.agents, self.batch_size), jnp.int32)

    def epoch(self, epoch: int, start: int = 0) -> Iterator[np.ndarray]:
        """`[agents, batch]` int32 indices for each step; see `Feed.epoch`."""
        yield from self.order(epoch, start)

    def fetch(self, constants: PyTree, item: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Gathers by index; see `Feed.fetch`."""
        images, labels, mask = gather(*constants, item)
        return images.reshape(*item.shape, *self._image_shape), labels, mask


class Decoded(Ordered):
    """Items are the batches themselves: images of a shape (H, W, C) and a type, labels and mask.

    Given `[steps, agents here, batch]` indices, `decode` yields the `Batches` of each step.
    """

    def __init__(
        self,
        image_shape: tuple[int, int, int],
        decode: Callable[[np.ndarray], Iterator[Batches]],
        partition: Partition,
        batch_size: int,
        seed: int,
        here: slice | Sequence[int] = slice(None),
        dtype: jax.typing.DTypeLike = np.uint8,
        sampler: Sampler | None = None,
    ) -> None:
        super().__init__(partition, batch_size, seed, here, sampler)
        batch = (self.agents, self.batch_size)
        self.constants = ()
        self.item = (
            jax.ShapeDtypeStruct((*batch, *image_shape), dtype),
            jax.ShapeDtypeStruct(batch, jnp.int32),
            jax.ShapeDtypeStruct(batch, jnp.bool_),
        )
        self._decode = decode

    def epoch(self, epoch: int, start: int = 0) -> Iterator[Batches]:
        """Images, labels and mask for each step; see `Feed.epoch`."""
        order = self.order(epoch, start)
        decoded = self._decode(np.where(order < PADDING, as_filler(order), order))
        for indices, (pixels, labels, is_decoded) in zip(order, decoded, strict=True):
            if not is_decoded.all():
                fill_gaps(pixels, is_decoded)
            mask = is_decoded & (indices >= 0)
            yield pixels, np.where(mask, labels, 0), mask

    def fetch(self, constants: tuple, item: Batches) -> tuple[jax.Array, jax.Array, jax.Array]:
        """The item is the batch already; see `Feed.fetch`."""
        del constants
        return item


class OnHost(Decoded):
    """A training set that stays with the hosts; items are the batches of the agents here."""

    def __init__(
        self,
        dataset: Dataset,
        partition: Partition,
        batch_size: int,
        seed: int,
        here: Sequence[int],
        sampler: Sampler | None = None,
    ) -> None:
        images, labels = np.asarray(dataset.train_images), np.asarray(dataset.train_labels)

        def look_up(order: np.ndarray) -> Iterator[Batches]:
            for indices in order:
                mask = indices != PADDING
                shown = np.maximum(indices, 0)
                yield images[shown], np.where(mask, labels[shown], 0), mask

        # What frozen layers have made of images is float32.
        settings = (partition, batch_size, seed, here, images.dtype, sampler)
        super().__init__(images.shape[1:], look_up, *settings)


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
) -> Iterator[Batches]:
    """Reads and decodes images by index, ahead of their use and in order.

    Grain (github.com/google/grain) does so in threads and gives the images in the order they were asked
    for; so an order depends on (seed, epoch, agent) only, and any step of an epoch can be the first.

    For each chunk of `indices [chunks, ...]` there are images, `side` pixels high and wide, labels and
    mask, `[...]`. They are 0 and False at `PADDING` and where an image cannot be read, which `skipped`
    takes.
    """
    import grain  # Takes seconds to import, and only streams need it.

    shape = indices.shape[1:]
    nothing = (np.zeros((side, side, 3), np.uint8), np.int32(0), np.bool_(False))

    def fetch(index: np.int64) -> tuple[np.ndarray, np.int32, np.bool_]:
        if index == PADDING:
            return nothing
        try:
            pixels = images.decode(store.read(index), side)
        except (OSError, ValueError) as error:
            skipped.add(int(index), store.name(index), error)
            return nothing
        return pixels, store.labels[index], np.bool_(True)

    size = int(np.prod(shape))
    options = grain.ReadOptions(num_threads=workers, prefetch_buffer_size=2 * size)
    source = grain.MapDataset.source(indices.reshape(-1))
    for chunk in source.map(fetch).to_iter_dataset(options).batch(size):
        yield tuple(part.reshape(*shape, *part.shape[1:]) for part in chunk)


class Streaming(Decoded):
    """Items are images that are decoded by so many workers while training runs.

    Over the whole run `max_unreadable` images may be unreadable (of other processes known at the end of
    each epoch).
    """

    def __init__(
        self,
        dataset: StreamedDataset,
        partition: Partition,
        batch_size: int,
        seed: int,
        *,
        workers: int = 16,
        max_unreadable: int = 10,
        here: slice | Sequence[int] = slice(None),
        sampler: Sampler | None = None,
    ) -> None:
        side, skipped = dataset.stored_side, Skipped(max_unreadable)
        decode = lambda order: decode_ahead(dataset.train, order, side, skipped, workers=workers)
        super().__init__(
            (side, side, 3), decode, partition, batch_size, seed, here, sampler=sampler
        )
        self.unreadable = skipped.indices
