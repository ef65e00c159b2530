"""A feed whose epochs are periods of a given length, instead of passes over the data."""

import itertools
from collections.abc import Iterator
from typing import Any

from ccl_jax.data.feeds import Feed


class Periods:
    """Has the items of all epochs of another feed, in epochs of so many `steps`."""

    def __init__(self, feed: Feed, steps: int) -> None:
        self._feed, self.steps = feed, steps

    def __getattr__(self, name: str) -> Any:
        return getattr(self._feed, name)

    def epoch(self, epoch: int, start: int = 0) -> Iterator[Any]:
        """Yields the items of a period from its step `start` on."""
        passes, position = divmod((epoch - 1) * self.steps + start, self._feed.steps)
        later = itertools.chain.from_iterable(map(self._feed.epoch, itertools.count(passes + 2)))
        items = itertools.chain(self._feed.epoch(passes + 1, position), later)
        return itertools.islice(items, self.steps - start)


def with_epochs_of(steps: int | None, feed: Feed) -> Feed:
    """Returns a feed with epochs of so many steps, or the same feed for None."""
    return feed if steps is None else Periods(feed, steps)
