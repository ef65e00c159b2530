"""Builds the feed from which a run's steps take their batches."""

import itertools
import math
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import privacy
from ccl_jax._core.batch import Batch
from ccl_jax.data import feeds, site_batches
from ccl_jax.data.feeds import Feed
from ccl_jax.runs.preparation._run import Run
from ccl_jax.training.library.annotated_batch import AnnotatedBatch

PyTree = Any


def make_sampler(run: Run) -> feeds.Sampler:
    """Returns the order in which the agents see their examples."""
    data, seed = run.data, run.config.seed
    if data.privacy is not None:
        return privacy.Sampler(data.privacy, data.partition, seed, data.protected_groups)
    if data.fixed_steps is not None:
        return feeds.CyclingBatches(data.partition, data.padded_batch_size, seed, data.fixed_steps)
    return feeds.Shuffler(
        data.partition, data.padded_batch_size, seed, run.problem.repeats_last_batch
    )


def make_feed(run: Run, here: Sequence[int] | None = None) -> Feed:
    """What the training loop is fed from; `here` are the agents of this process, with several."""
    data, learner, sampler = run.data, run.problem.learner, make_sampler(run)
    examples, agents = learner.train, feeds.ALL_AGENTS if here is None else here
    feed: Any
    if examples.arrays is not None and here is None and not data.agent_batch_sizes:
        feed = feeds.OnDevice(*examples.arrays, sampler)
    else:
        # The step refuses a loss that padding would affect, so a task's gets a mask only if necessary.
        may_vary = examples.arrays is not None or data.agent_batch_sizes or data.privacy
        has_mask = may_vary or examples.has_weights or not sampler.rows_and_mask(1)[1].all()
        feed = feeds.OnHost(examples, sampler, agents, bool(has_mask))
    if data.agent_batch_sizes:
        sizes = {k: data.agent_batch_sizes[k] for k in np.arange(feed.agents)[agents].tolist()}
        # A user's loss may need the mask of the whole batch.
        options = {} if run.problem.loss_fn is None else {"annotate": AnnotatedBatch.of}
        feed = site_batches.SubsampledFeed(
            feed, sizes, run.config.seed, sampler.batch_size, **options
        )
    feed = run.problem.transform_feed(run, feed)
    if data.privacy is not None:
        assert isinstance(sampler, privacy.Sampler)
        feed = privacy.PrivateFeed(feed, sampler)
    if data.period_steps is not None:
        feed = _Periods(feed, data.period_steps)
    with_frozen: Any = _WithFrozen(feed, learner.frozen)
    return with_frozen


class _WithFrozen:
    """A feed whose constants end with the frozen arrays of the model."""

    def __init__(self, feed: Feed, frozen: PyTree) -> None:
        self._feed = feed
        self.constants = (feed.constants, jax.tree.map(jnp.asarray, frozen))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._feed, name)

    def fetch(self, constants: PyTree, item: PyTree) -> Batch:
        """Returns the batch of the wrapped feed."""
        return self._feed.fetch(constants[0], item)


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


def throughput(run: Run, feed: Feed, row: dict[str, Any]) -> dict[str, Any]:
    """What a row of metrics says of the feed: examples a second and seconds a step, so far."""
    data, train = run.data, run.problem.train
    seconds, steps = max(row["seconds_training"], 1e-9), row["step"]
    pass_steps = feed.steps
    if data.period_steps is not None:
        pass_steps = feeds.steps_per_epoch(data.partition, data.batch_size)
    seen = float(data.partition.sizes.sum()) * steps / pass_steps
    if data.fixed_steps is not None:
        seen = float(np.minimum(data.partition.sizes, data.batch_size).sum()) * steps
    unit = f"{train.noun}s"
    known = {f"{unit}_per_second": seen / seconds, "seconds_per_step": seconds / max(1, steps)}
    if train.unreadable is not None:
        known[f"unreadable_{unit}"] = len(feed.unreadable)
    return known
