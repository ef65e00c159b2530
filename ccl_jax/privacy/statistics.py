"""Statistics that spend a part of a run's privacy budget before its first step.

Each is one Gaussian mechanism, whose result is stored so that a restart does not release it again.
"""

import dataclasses
import hashlib
import math
import random
from typing import Any

import numpy as np

from ccl_jax.privacy._mechanism import Mechanism, calibrate

# Each statistic gets this part of the budget, measured as the inverse variance of the noise.
_SHARE, _MOST = 0.05, 10

CLASS_COUNTS = "class counts"


@dataclasses.dataclass(eq=False)
class Releases:
    """The noisy statistics of one run.

    Attributes:
      epsilon: The budget of the run.
      delta: Its setting `dp_delta`.
      seed: The seed of the noise; None for secret noise.
      sites: The number of sites whose noise this process adds. A simulation adds that of all agents.
      stored: The digest of each exact statistic and its noisy values, by name.
    """

    epsilon: float
    delta: float | None
    seed: int | None
    sites: int
    stored: dict[str, Any]

    @property
    def budget(self) -> Mechanism:
        """The one Gaussian mechanism that would spend the whole budget of the run."""
        return calibrate(self.epsilon, steps=1, dataset_size=1, delta=self.delta)

    @property
    def noise_multiplier(self) -> float:
        """The noise of one site in one statistic. It does not depend on the data."""
        return self.budget.noise_multiplier / math.sqrt(_SHARE)

    @property
    def id(self) -> str:
        """Identifies the statistics of this run by the noise of the first; "" if there are none yet."""
        for _, values in self.stored.values():
            return hashlib.sha256(repr(values).encode()).hexdigest()[:16]
        return ""

    def noisy(self, name: str, exact: np.ndarray, sensitivity: float) -> np.ndarray:
        """Adds noise to an array, which one example or group changes by `sensitivity` in l2 norm."""
        std = self.noise_multiplier * sensitivity * math.sqrt(self.sites)
        digest = hashlib.sha256(np.append(exact, std).astype(np.float32).tobytes()).hexdigest()
        if name not in self.stored:
            if len(self.stored) == _MOST:
                raise ValueError(
                    f"A private run releases at most {_MOST} statistics. Pass several columns to one "
                    "call of mean_over_sites."
                )
            rng = (
                random.SystemRandom() if self.seed is None else random.Random(f"{self.seed}{name}")
            )
            self.stored[name] = [digest, [rng.gauss(x, std) for x in exact.ravel().tolist()]]
        earlier, values = self.stored[name]
        if earlier != digest:
            raise ValueError(
                f"The data or the privacy settings have changed since this run released its {name}. "
                "Restore them, or pass a new --workdir, which spends the budget again."
            )
        return np.reshape(values, exact.shape)

    def class_counts(self, labels: np.ndarray, groups: np.ndarray | None, size: int) -> np.ndarray:
        """Returns `[size]` noisy counts, in which the examples of a group count as one together."""
        weights = _weights(labels >= 0, groups)
        return self.noisy(CLASS_COUNTS, np.bincount(labels.clip(0), weights, size), 1.0)

    def usable_counts(self, totals: np.ndarray, sites: int) -> np.ndarray:
        """Raises summed `class_counts` to the level of their noise, which limits the class weights."""
        return np.maximum(totals, self.noise_multiplier * math.sqrt(sites))


def counts_and_sums(scores: np.ndarray, groups: np.ndarray | None) -> np.ndarray:
    """Returns `[2, columns]` for `[n, columns]` scores in [-1, 1], which are NaN if missing.

    A group contributes the mean of its scores, so it changes each entry by at most 1.
    """
    weights = np.stack([_weights(~np.isnan(column), groups) for column in scores.T], axis=1)
    return np.stack([weights.sum(axis=0), np.nansum(weights * scores, axis=0)])


def _weights(is_counted: np.ndarray, groups: np.ndarray | None) -> np.ndarray:
    """Returns a weight for each example. The counted examples of a group have the total weight 1."""
    if groups is None:
        return is_counted.astype(float)
    indices = np.unique(groups, return_inverse=True)[1]
    return is_counted / np.bincount(indices, is_counted).clip(1)[indices]
