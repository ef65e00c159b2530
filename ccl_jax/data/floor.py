"""The floor of a masked total: how many sites and examples it needs, so that it hides its parts.

A site can subtract its own values from a total. The rest must still come from several sites and many
examples, because a gradient of few examples reveals them.
"""

from collections.abc import Sequence

import numpy as np

FEWEST_OTHER_SITES = 2
FEWEST_OTHER_EXAMPLES = 16

ShardSizes = Sequence[Sequence[int]]
"""For each site, the number of training examples of each of its agents."""


def others(counts: Sequence[int], absent: int = 0) -> list[int]:
    """Returns the contributions that hide each other, in the worst case.

    In that case, the largest contributor reads the total, and the next largest are `absent`.
    """
    return [count for count in sorted(counts, reverse=True)[1 + absent :] if count]


def holds(counts: Sequence[int], absent: int = 0) -> bool:
    """Whether a total of these numbers of examples per site hides its parts from every site."""
    hidden = others(counts, absent)
    return len(hidden) >= FEWEST_OTHER_SITES and sum(hidden) >= FEWEST_OTHER_EXAMPLES


def fewest_per_step(sizes: ShardSizes, batch_size: int) -> list[int]:
    """Returns each site's smallest number of examples in a step; see `feeds.order_of_agent`."""
    shards = np.concatenate(sizes)
    batches = -(-shards // batch_size)
    steps = batches.max()
    fewest = shards - (steps - 1) * batch_size if batches.min() == steps else shards // steps
    ends = np.cumsum([len(agents) for agents in sizes])
    return [int(of_site.sum()) for of_site in np.split(fewest, ends[:-1])]


def batch_size_from(batch_size: int, sizes: ShardSizes, absent: int = 0) -> int | None:
    """Returns `batch_size`, or a larger one if the floor needs that; None if no size suffices."""
    if not holds([sum(agents) for agents in sizes], absent):
        return None
    largest = max(map(max, sizes))
    while not holds(fewest_per_step(sizes, batch_size), absent):
        # The smallest size that shortens the epoch has the longest last batch.
        steps = -(-largest // batch_size)
        batch_size = -(-largest // (steps - 1))
    return batch_size
