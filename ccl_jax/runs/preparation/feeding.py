"""Builds the feed from which a run's steps take their batches."""

import itertools
import math
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Any

import numpy as np

from ccl_jax import tasks, trees
from ccl_jax._core.batch import Batch
from ccl_jax.data import feature_shift, feeds, images, site_batches
from ccl_jax.data.dataset import StreamedDataset
from ccl_jax.data.feeds import Feed
from ccl_jax.privacy import PrivateFeed, Sampler
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.preparation.sources import AnyDataset
from ccl_jax.training.library.batching import AnnotatedBatch


def make_sampler(data: Data, config: Config) -> feeds.Sampler:
    """Returns the order in which the agents see their examples."""
    if data.privacy is not None:
        return Sampler(data.privacy, data.partition, config.seed, data.protected_groups)
    if data.fixed_steps is not None:
        size = data.padded_batch_size
        return feeds.CyclingBatches(data.partition, size, config.seed, data.fixed_steps)
    # A batch that is longer than the largest shard would only add padding.
    size = min(config.batch_size, int(data.partition.sizes.max()))
    return feeds.Shuffler(data.partition, size, config.seed, repeats_last_batch=config.task is None)


def make_feed(data: Data, config: Config, here: Sequence[int] | None = None) -> Feed:
    """What the training loop is fed from; `here` are the agents of this process, with several."""
    dataset, sampler = data.dataset, make_sampler(data, config)
    agents = feeds.ALL_AGENTS if here is None else here
    feed: Any
    if isinstance(dataset, tasks.TaskDataset):
        feed = _of_task(dataset.train, sampler, agents, is_subsampled=bool(data.agent_batch_sizes))
    elif isinstance(dataset, StreamedDataset):
        feed = feeds.of_stream(dataset, sampler, agents, config.workers, config.max_unreadable)
    elif here is None and not data.agent_batch_sizes:
        feed = feeds.OnDevice(dataset, sampler)
    else:
        feed = feeds.of_images(dataset, sampler, agents)
    if data.agent_batch_sizes:
        sizes = {k: data.agent_batch_sizes[k] for k in np.arange(feed.agents)[agents].tolist()}
        # A task's loss may need the mask of the whole batch.
        options = {} if config.task is None else {"annotate": AnnotatedBatch.of}
        feed = site_batches.SubsampledFeed(feed, sizes, config.seed, sampler.batch_size, **options)
    if data.shifts:
        feed = feature_shift.Shifted(feed, data.shifts, data.degrees, dataset.scale)
    if isinstance(sampler, Sampler):
        feed = PrivateFeed(feed, sampler)
    return feed if data.period_steps is None else _Periods(feed, data.period_steps)


def _of_task(
    examples: tasks.Split, sampler: feeds.Sampler, here: feeds.Agents, is_subsampled: bool
) -> Feed:
    """Returns a feed of the batches that the step of `make_train_step` takes."""
    # The step warns about losses that a mask would affect, so it gets one only if necessary.
    is_random = is_subsampled or isinstance(sampler, Sampler)
    has_mask = is_random or examples.has_weights or not sampler.rows_and_mask(1)[1].all()

    def batch(rows: np.ndarray, mask: np.ndarray | None = None, epoch: int = 1) -> Batch:
        chosen = examples.batch(rows, mask, epoch - 1)
        return chosen if has_mask else chosen._replace(mask=None)

    def read(rows: np.ndarray, masks: np.ndarray, epoch: int) -> Iterator[Batch]:
        return map(batch, rows, masks, itertools.repeat(epoch))

    example = trees.shapes_of_one(batch(np.zeros((1, sampler.batch_size), int)))
    return feeds.OnHost(read, example, sampler, here)


class _Periods:
    """A feed whose epochs are periods of `mean_steps` on average, instead of passes over the data.

    Attributes:
      steps: The length of the shorter periods.
      epoch_lengths: All lengths that occur.
    """

    def __init__(self, feed: Feed, mean_steps: Fraction) -> None:
        self._feed, self._mean_steps = feed, mean_steps
        self.steps = math.floor(mean_steps)
        self.epoch_lengths = {self.steps, math.ceil(mean_steps)}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._feed, name)

    def epoch(self, epoch: int, start: int = 0) -> Iterator[Any]:
        """Yields the items of a period from its step `start` on."""
        first, end = int((epoch - 1) * self._mean_steps) + start, int(epoch * self._mean_steps)
        passes, position = divmod(first, self._feed.steps)
        later = itertools.chain.from_iterable(map(self._feed.epoch, itertools.count(passes + 2)))
        items = itertools.chain(self._feed.epoch(passes + 1, position), later)
        return itertools.islice(items, end - first)


def throughput(data: Data, feed: Feed, row: dict[str, Any]) -> dict[str, Any]:
    """What a row of metrics says of the feed: images a second and seconds a step, so far."""
    seconds, steps = max(row["seconds_training"], 1e-9), row["step"]
    pass_steps = feed.steps
    if data.period_steps is not None:
        pass_steps = feeds.steps_per_epoch(data.partition, data.batch_size)
    seen = float(data.partition.sizes.sum()) * steps / pass_steps
    if data.fixed_steps is not None:
        seen = float(np.minimum(data.partition.sizes, data.batch_size).sum()) * steps
    unit = "examples" if isinstance(data.dataset, tasks.TaskDataset) else "images"
    known = {f"{unit}_per_second": seen / seconds, "seconds_per_step": seconds / max(1, steps)}
    if isinstance(data.dataset, StreamedDataset):
        known["unreadable_images"] = len(feed.unreadable)
    return known


def test_images(dataset: AnyDataset, chosen: np.ndarray) -> np.ndarray:
    """`[n, H, W, C]` uint8, the test images with these numbers; an error if one cannot be read."""
    if isinstance(dataset, StreamedDataset):
        read = lambda k: images.decode(dataset.test.read(int(k)), dataset.stored_side)
        return np.stack(list(map(read, chosen)))
    return dataset.test_images[chosen]
