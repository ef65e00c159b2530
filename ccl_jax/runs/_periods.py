"""A feed whose epochs are periods of a run, instead of passes over the data."""

import itertools
import math
from collections.abc import Iterator
from fractions import Fraction
from typing import Any

from ccl_jax.data.feeds import Feed


class Periods:
    """Has the items of all epochs of another feed, in epochs of `mean_steps` on average.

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


def with_epochs_of(mean_steps: Fraction | None, feed: Feed) -> Feed:
    """Returns a feed with epochs of so many steps, or the same feed for None."""
    return feed if mean_steps is None else Periods(feed, mean_steps)
