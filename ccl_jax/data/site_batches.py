"""Smaller batches for slow sites, with the same expected gradient.

The run's batch size determines the examples that are due at a site in each step. A site with a smaller
batch computes a random subset of them. An example of weight w enters the subset with the probability
p = min(1, w / t), and then has the weight w / p. The threshold t makes the probabilities add up to the
smaller batch size. This is the resampling scheme of Fearnhead and Clifford (2003).

Every subset has exactly the total weight of the whole batch. The site's mean gradient is therefore
unbiased, and has the same weight in an average. No other site needs to know its batch size.
"""

import functools
import numbers
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax._core.batch import Batch
from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data.feeds import Feed

PyTree = Any

# A batch whose gradient takes less than this share of the fixed time saves little, and adds much noise.
_SHORTEST_GRADIENT = 0.5


def checked_size(name: str, size: Any, batch_size: int) -> int:
    """Returns the batch size of a site, for which None means the run's `batch_size`."""
    if size is None:
        return batch_size
    is_whole = isinstance(size, numbers.Integral) and not isinstance(size, bool)
    if not is_whole or not 1 <= int(size) <= batch_size:
        raise ValueError(
            f"{name} is {size!r}. Pass a whole number from 1 to the run's batch size, {batch_size}."
        )
    return int(size)


def check_not_private(is_private: bool) -> None:
    """Raises ValueError for a private run."""
    if is_private:
        raise ValueError(
            "--site_batch_size cannot be combined with differential privacy, whose guarantee assumes "
            "the same sampling rate at all sites. Remove it, or lower the sampling rate at all sites."
        )


def balanced_sizes(
    batch_size: int,
    gradient_seconds: Sequence[float] | np.ndarray,
    fixed_seconds: Sequence[float] | np.ndarray,
) -> list[int]:
    """Returns the batch sizes with which the agents' steps take about the same time.

    The step is as short as the fastest agent's whole step, unless an agent needs longer for its smallest
    useful batch. Every agent then takes the largest batch that fits into this time.

    Args:
      batch_size: The run's batch size, which no agent exceeds.
      gradient_seconds: Each agent's time for the gradient of a whole batch.
      fixed_seconds: The rest of each agent's step, such as the optimizer, which no batch shortens.
    """
    fixed = np.asarray(fixed_seconds, float)
    per_example = np.maximum(gradient_seconds, 1e-12) / batch_size
    useful = np.ceil(np.round(_SHORTEST_GRADIENT * fixed / per_example, 6))
    fastest = np.min(fixed + batch_size * per_example)
    smallest = np.clip(useful, 1, batch_size)
    seconds = max(fastest, np.max(fixed + smallest * per_example))
    fitting = np.floor(np.round((seconds - fixed) / per_example, 6))
    sizes: list[int] = np.clip(fitting, smallest, batch_size).astype(int).tolist()
    return sizes


def subsample(
    examples: PyTree,
    mask: np.ndarray,
    agents: Sequence[int],
    sizes: Sequence[int],
    *,
    seed: int,
    epoch: int,
    position: int,
    length: int | None = None,
) -> tuple[PyTree, np.ndarray, np.ndarray]:
    """Reduces the batches of one step.

    Args:
      examples: Leaves `[agents, batch, ...]`, the examples or their indices.
      mask: `[agents, batch, ...]`, their mask or weights.
      agents: The numbers of these agents.
      sizes: Their batch sizes.
      seed: The seed of the run.
      epoch: The epoch, counted from 1.
      position: The step within the epoch.
      length: The length of the resulting batches; by default the largest size.

    Returns:
      The examples, their weights and their positions in the whole batch, `[agents, length, ...]`.
      After its own size, an agent's batch repeats its examples with the weight 0.
    """
    weights = mask.astype(np.promote_types(mask.dtype, np.float32))
    totals = weights.reshape(*mask.shape[:2], -1).sum(axis=2, dtype=np.float64)
    columns = np.empty((len(agents), length or max(sizes)), int)
    factors = np.zeros(columns.shape, weights.dtype)
    for row, (agent, size) in enumerate(zip(agents, sizes, strict=True)):
        offset = generator(Stream.SITE_BATCHES, seed, epoch, agent, position).random()
        chosen, factors[row, :size] = _choose(totals[row], size, offset)
        columns[row] = np.resize(chosen, columns.shape[1])
    rows = np.arange(len(agents))[:, None]
    examples, weights = jax.tree.map(lambda x: x[rows, columns], (examples, weights))
    return examples, weights * np.expand_dims(factors, tuple(range(2, mask.ndim))), columns


class SubsampledFeed:
    """A feed of batches with weights, in which each agent needs only the start of its batch.

    Args:
      feed: A feed whose items are whole batches with masks.
      sizes: The batch size of each agent in this process, by its number.
      seed: The seed of the run.
      length: The length of the resulting batches.
      annotate: Makes an item from a batch, and from the whole mask and the positions in it.
    """

    def __init__(
        self,
        feed: Feed,
        sizes: Mapping[int, int],
        seed: int,
        length: int,
        annotate: Callable[[Batch, tuple[Any, Any]], Batch] = lambda batch, _: batch,
    ) -> None:
        self._feed, self._annotate = feed, annotate
        self._subsample = functools.partial(
            subsample, agents=list(sizes), sizes=list(sizes.values()), seed=seed, length=length
        )
        inputs, labels, mask = jax.tree.map(
            lambda x: x.update(shape=(x.shape[0], length, *x.shape[2:])), feed.item
        )
        origin = feed.item.mask, jax.ShapeDtypeStruct(mask.shape[:2], np.int32)
        self.item = annotate(Batch(inputs, labels, mask.update(dtype=np.float32)), origin)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._feed, name)

    def epoch(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Yields the inputs, labels and weights of each step; see `Feed.epoch`."""
        for position, (*examples, mask) in enumerate(self._feed.epoch(epoch, start), start):
            (inputs, labels), weights, columns = self._subsample(
                examples, mask, epoch=epoch, position=position
            )
            yield self._annotate(Batch(inputs, labels, weights), (mask, columns.astype(np.int32)))


def _choose(weights: np.ndarray, size: int, offset: float) -> tuple[np.ndarray, np.ndarray]:
    """Returns `size` positions and the factors 1 / p of their weights; `offset` is uniform in [0, 1)."""
    heaviest = np.argsort(-weights, kind="stable")
    if np.count_nonzero(weights) <= size:
        return np.sort(heaviest[:size]), np.ones(size)
    # If the k heaviest examples are certain, the others share size - k places.
    remaining = np.cumsum(weights[heaviest][::-1])[::-1]
    threshold = np.min(remaining[:size] / np.arange(size, 0, -1))
    probabilities = np.minimum(1, weights / threshold)
    ends = np.cumsum(probabilities)
    chosen = np.searchsorted(ends / ends[-1], (np.arange(1, size + 1) - offset) / size)
    return chosen, 1 / probabilities[chosen]
