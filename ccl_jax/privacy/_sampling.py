"""The randomness of private training: Poisson batches, and a noise key for each agent and step."""

import os
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax._core.batch import Batch
from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data.feeds import ALL_AGENTS, PADDING, Agents, Feed, fill_gaps
from ccl_jax.data.partition import Partition
from ccl_jax.privacy._batch import PrivateBatch
from ccl_jax.privacy._mechanism import Mechanism
from ccl_jax.privacy._noise import KEY_WORDS

PyTree = Any

RandomBytes = Callable[[int], bytes]


class Sampler:
    """Draws the batches and noise keys of a mechanism; `seed` is unused if the mechanism is secret.

    `groups` has the group of each training example, and is required if the mechanism protects groups.

    Attributes:
      steps: The number of steps of an epoch.
      batch_size: The length of a batch, including its padding.
    """

    def __init__(
        self,
        mechanism: Mechanism,
        partition: Partition,
        seed: int,
        groups: np.ndarray | None = None,
    ) -> None:
        if (groups is None) != (mechanism.group_size is None):
            raise ValueError(
                "To protect groups of examples, pass both `groups` to private_batches and `group_size` "
                "to calibrate. To protect single examples, pass neither."
            )
        if groups is None:
            _check_size(int(partition.sizes.max()), "examples", mechanism)
        else:
            # The examples of other real sites have positions beyond those that this process has read.
            known = [shard for shard in partition.indices if shard.max() < len(groups)]
            _check_size(max(len(np.unique(groups[shard])) for shard in known), "groups", mechanism)
        self._mechanism, self.partition, self._seed = mechanism, partition, seed
        self._groups = groups
        self.steps, self.batch_size = mechanism.steps_per_epoch, mechanism.padded_batch_size

    def indices(self, epoch: int, agents: Agents) -> np.ndarray:
        """Returns `[steps, agents, batch]` int32 positions in the training set, or `PADDING`."""
        tables = []
        for agent in self._numbers(agents):
            shard = self.partition.indices[agent]
            random_bytes = self._source(Stream.BATCHES, epoch, agent)
            tables.append([self._batch(shard, random_bytes) for _ in range(self.steps)])
        return np.array(tables).swapaxes(0, 1)

    def rows_and_mask(
        self, epoch: int, agents: Agents = ALL_AGENTS
    ) -> tuple[np.ndarray, np.ndarray]:
        """Like `indices`, padded with examples of the same agent; see `feeds.Sampler`."""
        indices = self.indices(epoch, agents)
        mask = indices != PADDING
        first_examples = [self.partition.indices[agent][:1] for agent in self._numbers(agents)]
        rows = np.where(mask, indices, np.array(first_examples, np.int32))
        fill_gaps(rows, mask)
        return rows, mask

    def noise_keys(self, epoch: int, agents: Agents) -> np.ndarray:
        """Returns `[steps, agents, KEY_WORDS]` uint32."""
        size = 4 * self.steps * KEY_WORDS
        drawn = [self._source(Stream.NOISE, epoch, agent)(size) for agent in self._numbers(agents)]
        keys = [np.frombuffer(data, np.uint32).reshape(self.steps, KEY_WORDS) for data in drawn]
        return np.stack(keys, axis=1)

    def _batch(self, shard: np.ndarray, random_bytes: RandomBytes) -> np.ndarray:
        # Every agent samples from the same number of records, some of which may be padding. So each
        # runs exactly the mechanism that the accountant analyses. A record is one row of this table.
        width = self._mechanism.group_size or 1
        records = np.full((self._mechanism.dataset_size, width), PADDING, np.int32)
        if self._groups is None:
            records[: len(shard), 0] = shard
        else:
            _fill_with_groups(records, shard, self._groups[shard], random_bytes)
        if (rate := self._mechanism.sampling_rate) < 1:
            records = records[_uniform(len(records), random_bytes) < np.uint64(int(rate * 2**64))]
        capacity = self.batch_size // width
        batch = np.full((max(len(records), capacity), width), PADDING, np.int32)
        batch[: len(records)] = records
        # Augmentation and dropout depend on the public seed and on the position in the batch. In
        # random positions, an example does not influence the positions of the others. The shuffle
        # also makes a truncated batch a uniformly random subset, as the accountant assumes.
        return batch[np.argsort(_uniform(len(batch), random_bytes))[:capacity]].ravel()

    def _source(self, stream: Stream, epoch: int, agent: int) -> RandomBytes:
        if self._mechanism.secret:
            return os.urandom
        return generator(stream, self._seed, epoch, agent).bytes

    def _numbers(self, agents: Agents) -> list[int]:
        numbers = np.arange(self.partition.agents)
        return numbers[agents if isinstance(agents, slice) else list(agents)].tolist()


def _check_size(largest: int, units: str, mechanism: Mechanism) -> None:
    if largest > mechanism.dataset_size:
        raise ValueError(
            f"An agent has {largest} {units}, but the mechanism is for at most "
            f"{mechanism.dataset_size}. Calibrate it with dataset_size={largest}."
        )


def _uniform(size: int, random_bytes: RandomBytes) -> np.ndarray:
    return np.frombuffer(random_bytes(8 * size), np.uint64)


def _fill_with_groups(
    records: np.ndarray, examples: np.ndarray, groups: np.ndarray, random_bytes: RandomBytes
) -> None:
    """Writes each group's examples into a row of `records`, or a random subset if they do not fit."""
    rows = np.unique(groups, return_inverse=True)[1]
    order = np.lexsort((_uniform(len(rows), random_bytes), rows))
    rows, examples = rows[order], examples[order]
    columns = np.arange(len(rows)) - np.searchsorted(rows, rows)
    fits = columns < records.shape[1]
    records[rows[fits], columns[fits]] = examples[fits]


class _Item(NamedTuple):
    """An item of a `PrivateFeed`: the item of the wrapped feed, and `[agents, KEY_WORDS]` keys."""

    data: PyTree
    noise_key: Any


class PrivateFeed:
    """Adds noise keys to the items of a feed whose batches come from the same `Sampler`."""

    def __init__(self, feed: Feed, sampler: Sampler) -> None:
        self._feed, self._sampler = feed, sampler
        self.agents, self.steps, self.constants = feed.agents, feed.steps, feed.constants
        self.here, self.unreadable = feed.here, feed.unreadable
        self.item: PyTree = _Item(
            feed.item, jax.ShapeDtypeStruct((self.agents, KEY_WORDS), np.uint32)
        )

    def epoch(self, epoch: int, start: int = 0) -> Iterator[PyTree]:
        """Yields the items of an epoch; see `Feed.epoch`. Secret items differ in every call."""
        keys = self._sampler.noise_keys(epoch, self.here)[start:]
        for data, key in zip(self._feed.epoch(epoch, start), keys, strict=True):
            yield _Item(data, key)

    def fetch(self, constants: PyTree, item: PyTree) -> Any:
        """Returns the wrapped feed's batch as a `PrivateBatch`; see `Feed.fetch`."""
        return with_noise_key(self._feed.fetch(constants, item.data), item)


def with_noise_key(batch: Batch, item: PyTree) -> Any:
    """Adds the noise key of a private feed's item to its batch; returns other batches unchanged."""
    return PrivateBatch(*batch, item.noise_key) if isinstance(item, _Item) else batch


def without_data(item: PyTree) -> PyTree:
    """Returns a private batch or item of a feed whose step is only noise, and spends no budget."""
    zeros = jax.tree.map(np.zeros_like, item._replace(noise_key=None))
    return zeros._replace(noise_key=item.noise_key)
