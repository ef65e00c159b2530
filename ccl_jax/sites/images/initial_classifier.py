"""The `ridge` classifier of sites that mask their sums.

It sums the features of each class, so the `floor` of masked totals must hold for every class. The sites
decide from masked counts which images to leave out.
"""

from collections.abc import Callable, Sequence

import numpy as np

from ccl_jax.data import floor
from ccl_jax.training import ridge
from ccl_jax.training.secure_sums import FEWEST_SITES

Shards = Sequence[tuple[np.ndarray, np.ndarray]]
Total = Callable[[Sequence[np.ndarray]], np.ndarray]


def choose_classes(counts: Sequence[np.ndarray], total: Total, trusts_peers: bool) -> np.ndarray:
    """Returns `[classes]` bool, the classes whose images enter the sums.

    Args:
      counts: `[classes]` numbers of training images, for each site in this process.
      total: As for `ridge.fit_shards`.
      trusts_peers: Whether these sites consent to totals of few images.
    """

    def count_sites(conditions: Sequence[np.ndarray | np.bool_]) -> np.ndarray:
        return total([np.asarray(condition, np.int64) for condition in conditions])

    totals = total(counts)
    if not count_sites([np.bool_(not trusts_peers)] * len(counts)):
        return totals > 0
    of_others = [totals - own for own in counts]
    exposed = count_sites([(x > 0) & (x < floor.FEWEST_OTHER_EXAMPLES) for x in of_others])
    chosen = (totals > 0) & (exposed == 0)
    contributors = count_sites([own[chosen].any() for own in counts])
    # A fit to one class would give all images that class with the highest confidence.
    is_usable = contributors >= FEWEST_SITES and chosen.sum() >= 2
    return chosen & is_usable


def fit(shards: Shards, chosen: np.ndarray, total: Total) -> tuple[np.ndarray, np.ndarray]:
    """Fits the images of the chosen classes. Without any, the classifier starts at zero."""
    if not chosen.any():
        width = shards[0][0].shape[1]
        return np.zeros((width, len(chosen)), np.float32), np.zeros(len(chosen), np.float32)
    kept = [(features[chosen[labels]], labels[chosen[labels]]) for features, labels in shards]
    return ridge.fit_shards(kept, len(chosen), total)
