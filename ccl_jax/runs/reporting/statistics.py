"""Means, paired differences and confidence intervals, over seeds and over test images.

Images of one group, such as one patient, are not independent. Their standard errors therefore come from
the jackknife over groups. Without groups, each image is a group of its own.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.training import jackknife
from ccl_jax.training.metrics import Metric

CONFIDENCE = 0.95
NO_DIFFERENCE = "no difference seen"
CANNOT_TELL = "cannot tell"
WIDEST_POINTS = 10
"""An interval of accuracies that has 0 in it and is wider tells nothing."""
# Two may differ by the same by chance; their interval is then as narrow as that of many.
FEWEST_SEEDS = 3
POWER = 0.8
SEEDS_NEEDED = f"seeds to detect 1 point ({POWER:.0%} power)"
FROM_SEEDS = "margin from seeds alone"
TEST_SIZE = "independent_test_examples"
"""The key of a summary with the number of test examples, or of their groups if they have any."""

# What an interval rests on, unless it is paired by seed and by test example. Tables show these words.
TWO_MODELS, BOUND, SEEDS_ONLY = "two models only", "bound", "seeds only"

_EXPLANATIONS = {
    "": "Intervals cover the variation over seeds and the sampling error of the test set.",
    TWO_MODELS: (
        f"An interval marked “{TWO_MODELS}” holds for these two trained models, not for other seeds."
    ),
    BOUND: (
        f"An interval marked “{BOUND}” comes from runs without results on parts of the test set, so it "
        "uses an upper bound on the sampling error, and can be several times too wide."
    ),
    SEEDS_ONLY: f"An interval marked “{SEEDS_ONLY}” omits the sampling error, and is inconclusive.",
}

Parts = Mapping[int, Sequence[float] | np.ndarray]
"""The pseudo-values of a metric by seed; see `ccl_jax.training.jackknife`."""

# Records have six digits, and any six digits fit some test set of a million examples.
_MAX_INFERRED_SIZE = 100_000


class Spread(NamedTuple):
    """Number, mean and standard deviation (over n - 1) of values; NaN where there are too few."""

    n: int
    mean: float
    std: float

    def text(self, scale: float = 100.0, form: str = ".2f", unit: str = "") -> str:
        """`93.21 ± 0.45`; a dash without any value, and no deviation of one."""
        if self.n == 0:
            return "–"
        numbers = (self.mean,) if math.isnan(self.std) else (self.mean, self.std)
        return " ± ".join(f"{scale * x:{form}}" for x in numbers).replace("-", "−") + unit


class Difference(NamedTuple):
    """The mean difference of n pairs, and its confidence interval; NaN where there are too few.

    `test_margin` is the half-width that would remain with any number of seeds. `basis` is "",
    `TWO_MODELS`, `BOUND` or `SEEDS_ONLY`.
    """

    n: int
    mean: float
    low: float
    high: float
    test_margin: float = 0.0
    basis: str = ""

    @property
    def seed_margin(self) -> float:
        """The half-width that the variation over seeds alone would give."""
        return math.sqrt(max((self.high - self.mean) ** 2 - self.test_margin**2, 0.0))

    @property
    def verdict(self) -> str:
        """In words: what can be said, no more."""
        if self.n < FEWEST_SEEDS or math.isnan(self.low):
            return CANNOT_TELL
        if self.low <= 0 <= self.high:
            is_hidden = self.basis == BOUND and abs(self.mean) > self.seed_margin
            return CANNOT_TELL if is_hidden else NO_DIFFERENCE
        if self.basis == SEEDS_ONLY:
            return CANNOT_TELL
        return "higher" if self.mean > 0 else "lower"

    @property
    def verdict_on_accuracy(self) -> str:
        """As `verdict`, of accuracies as fractions: "cannot tell" where the interval is too wide."""
        wide = 100 * (self.high - self.low) > WIDEST_POINTS
        return CANNOT_TELL if wide and self.verdict == NO_DIFFERENCE else self.verdict

    def verdict_on(self, metric: Metric) -> str:
        """Like `verdict`, with "better" and "worse" by the direction of a metric."""
        verdict = self.verdict_on_accuracy if metric.unit == "%" else self.verdict
        if verdict not in ("higher", "lower"):
            return verdict
        return "better" if metric.sign * self.mean > 0 else "worse"

    @property
    def seeds_needed(self) -> int | None:
        """The total number of seeds that would detect one point of accuracy, to two digits.

        It is None if the verdict is conclusive, if there are too few pairs to estimate the variance, or
        if the test set is unknown or too small for any number of seeds.
        """
        is_open = self.verdict in (NO_DIFFERENCE, CANNOT_TELL)
        if math.isnan(self.low) or self.basis in (SEEDS_ONLY, TWO_MODELS) or not is_open:
            return None
        from scipy.special import ndtri

        smallest_effect = self.test_margin * (1 + ndtri(POWER) / quantile(np.inf))
        if smallest_effect >= 0.01:
            return None
        std = self.seed_margin * math.sqrt(self.n) / quantile(self.n)
        return int(float(f"{seeds_to_detect(math.sqrt(0.01**2 - smallest_effect**2), std):.2g}"))

    def seeds_needed_text(self) -> str:
        """Returns `about 19`, "unknown" for a single pair, or "" if more seeds would not help."""
        if needed := self.seeds_needed:
            return f"about {needed:,}"
        return "unknown" if self.n == 1 else ""

    def text(self, scale: float = 100.0, form: str = ".2f") -> str:
        """`+1.20 [−0.31, +2.71]`; a dash without any pair."""
        if self.n == 0:
            return "–"
        mean, low, high = (f"{scale * x:+{form}}".replace("-", "−") for x in self[1:4])
        if not math.isfinite(self.low):
            return mean
        return f"{mean} [{low}, {high}] {self.basis}".rstrip()


def explain(differences: Iterable[Difference]) -> str:
    """Returns the sentences that explain the intervals of some differences."""
    bases = {x.basis for x in differences if not math.isnan(x.low)}
    bases |= {""} if BOUND in bases else set()
    return " ".join(text for basis, text in _EXPLANATIONS.items() if basis in bases)


def spread(values: Sequence[float]) -> Spread:
    """Number, mean and standard deviation of finite values."""
    array = np.asarray(values, float)
    array = array[np.isfinite(array)]
    mean = float(array.mean()) if len(array) else float("nan")
    std = float(array.std(ddof=1)) if len(array) > 1 else float("nan")
    return Spread(len(array), mean, std)


def paired(values: Mapping[int, float], reference: Mapping[int, float]) -> Difference:
    """Mean difference to a reference, paired by seed, with Student's t interval.

    Both are by seed. Pairs of which a value is missing or not finite are left out.
    """
    both = [(values[seed], reference[seed]) for seed in values if seed in reference]
    pairs = np.array(both, float).reshape(-1, 2)
    n, mean, std = spread(pairs[:, 0] - pairs[:, 1])
    if n < 2:
        return Difference(n, mean, math.nan, math.nan)
    from scipy.special import stdtrit  # Takes half a second, which single runs are spared.

    half = std / np.sqrt(n) * stdtrit(n - 1, 0.5 + CONFIDENCE / 2)
    return Difference(n, mean, float(mean - half), float(mean + half))


def paired_on_test_set(
    values: Mapping[int, float],
    reference: Mapping[int, float],
    examples: float | None,
    parts: tuple[Parts, Parts] = ({}, {}),
) -> Difference:
    """Like `paired`, for a metric that all seeds measure on the same test examples.

    Seeds and test examples are crossed random effects. The variation over seeds already includes the
    sampling error that each run has on its own. We add only the error that all seeds share, which is the
    mean covariance of their jackknives (Obuchowski and Rockette, 1995; Hillis, 2007). Each term has its
    own quantile (Banerjee, 1961), because Hillis's degrees of freedom cover only 92% with three seeds.

    Without pseudo-values, we bound the error of proportions by that of two independent ones (Agresti and
    Caffo, 2000). Other metrics then get an interval for the seeds only, unless that has no width.

    Args:
      values: The method's values, by seed.
      reference: The same for the method that it is compared with.
      examples: The number of independent test examples; None unless the values are proportions.
      parts: The two methods' pseudo-values.
    """
    difference = paired(values, reference)
    n, mean = difference.n, difference.mean
    seeds = [x for x in values if math.isfinite(values[x] + reference.get(x, math.nan))]
    pairs = np.array([(values[seed], reference[seed]) for seed in seeds])
    if seeds and all(seed in side for side in parts for seed in seeds):
        by_part = jackknife.aligned([side[seed] for side in parts for seed in seeds])
        test_margin = _shared_margin(by_part[:n] - by_part[n:], examples)
        basis = TWO_MODELS if n == 1 else ""
    elif n < 2:
        return difference
    elif examples is not None:
        shares = (examples * pairs.mean(axis=0).clip(0, 1) + 1) / (examples + 2)
        variance = np.sum(shares * (1 - shares)) / (examples + 2)
        test_margin, basis = quantile(np.inf) * math.sqrt(variance), BOUND
    elif difference.seed_margin <= 1e-12 * np.abs(pairs).max():
        return difference._replace(low=math.nan, high=math.nan)
    else:
        return difference._replace(basis=SEEDS_ONLY)
    margin = math.hypot(difference.seed_margin if n > 1 else 0, test_margin)
    return Difference(n, mean, mean - margin, mean + margin, test_margin, basis)


def _shared_margin(differences: np.ndarray, examples: float | None) -> float:
    """Returns the margin for the error that all seeds share, given pseudo-values `[seeds, parts]`."""
    seeds, parts = differences.shape
    if parts < 2:
        return math.nan
    covariances = np.cov(differences).reshape(seeds, seeds)
    shared = covariances[np.triu_indices(seeds, 1 if seeds > 1 else 0)].mean()
    variance = np.maximum(shared, 0) / parts
    if examples is not None:
        # Models that rarely disagree would get too narrow an interval, so a pair of runs has at least
        # the variance of four disagreements.
        variance += np.maximum(4 / examples**2 - covariances.diagonal().mean() / parts, 0) / seeds
    return quantile(parts) * math.sqrt(variance)


def infer_test_size(accuracies: Iterable[float | None]) -> int | None:
    """Returns the smallest test set on which single models can have all these accuracies, if any.

    Earlier runs have no `TEST_SIZE`. The result divides the true size, so intervals can only get wider.
    """
    distinct = {value for value in accuracies if value is not None and math.isfinite(value)}
    sizes = np.arange(1, _MAX_INFERRED_SIZE + 1)
    for accuracy in distinct:
        sizes = sizes[np.abs(accuracy - np.round(accuracy * sizes) / sizes) < 6e-7]
    return int(sizes[0]) if distinct and len(sizes) else None


def seeds_to_detect(effect: float, std: float) -> int:
    """Returns the number of seeds with which `paired` detects an effect with probability `POWER`.

    Args:
      effect: The true mean difference, which must be positive.
      std: The standard deviation of the paired differences.
    """
    from scipy.special import nctdtr, ndtri

    if std < effect / 10:  # The power is almost 1, and SciPy returns NaN far in the tail.
        return FEWEST_SEEDS
    # A known variance gives a lower bound. The t statistic has a noncentral t-distribution.
    lower_bound = ((ndtri(0.5 + CONFIDENCE / 2) + ndtri(POWER)) * std / effect) ** 2
    seeds = max(FEWEST_SEEDS, int(lower_bound))
    while nctdtr(seeds - 1, math.sqrt(seeds) * effect / std, quantile(seeds)) > 1 - POWER:
        seeds += 1
    return seeds


def first_reaching(
    at: Sequence[float], values: Sequence[float | None], target: float
) -> float | None:
    """Where a curve is at the target first, of the points at which it was measured; None if nowhere."""
    found = [x for x, y in zip(at, values, strict=True) if y is not None and y >= target]
    return found[0] if found else None


def paired_difference(
    correct: np.ndarray, reference: np.ndarray, groups: np.ndarray | None = None
) -> Difference:
    """Like `paired_on_test_set`, given whether two methods classify each example correctly.

    Args:
      correct: `[seeds, n]` bool, for the method.
      reference: The same for the method that it is compared with.
      groups: `[n]` the group of each example, or None.
    """
    ranks = jackknife.ranks(correct.shape[1], groups)
    units = int(ranks.max()) + 1
    parts = jackknife.count_parts(units)
    part_of = ranks % parts
    sizes = np.maximum(len(ranks) - np.bincount(part_of), 1)
    values, pseudo_values = [], []
    for side in (correct, reference):
        values.append(dict(enumerate(side.mean(axis=1))))
        rests = np.array([row.sum() - np.bincount(part_of, row) for row in side])
        pseudo_values.append(dict(enumerate(jackknife.of(rests / sizes))))
    return paired_on_test_set(values[0], values[1], units, (pseudo_values[0], pseudo_values[1]))


def accuracy_interval(correct: np.ndarray, groups: np.ndarray | None = None) -> tuple[float, float]:
    """Returns Wilson's 95% interval for an accuracy, at the effective number of images.

    Args:
      correct: `[n]` whether each image is classified correctly, or in which fraction of the seeds.
      groups: `[n]` the group of each image, or None.
    """
    totals, sizes = _sum_by_group(correct, groups)
    accuracy, size = correct.mean(), float(len(sizes))
    if len(sizes) > 1 and (variance := _jackknife_variance(totals, sizes)) > 0:
        size = np.clip(accuracy * (1 - accuracy) / variance, len(sizes), len(correct))
    # Without groups no variance is estimated, so the normal quantile applies.
    is_grouped = len(sizes) < len(correct)
    square = quantile(max(2, len(sizes)) if is_grouped else np.inf) ** 2 / size
    centre = (accuracy + square / 2) / (1 + square)
    margin = np.sqrt(square * (accuracy * (1 - accuracy) + square / 4)) / (1 + square)
    return max(0.0, float(centre - margin)), min(1.0, float(centre + margin))


def _sum_by_group(values: np.ndarray, groups: np.ndarray | None) -> tuple[np.ndarray, np.ndarray]:
    """Returns the sum of the values and the number of images of each group."""
    index = np.arange(len(values)) if groups is None else np.unique(groups, return_inverse=True)[1]
    return np.bincount(index, values), np.bincount(index).astype(float)


def _jackknife_variance(totals: np.ndarray, sizes: np.ndarray) -> float:
    """The variance of the mean over images, from leaving out one group at a time."""
    means = (totals.sum() - totals) / (sizes.sum() - sizes)
    return float((len(means) - 1) * means.var())


def quantile(groups: float) -> float:
    """Returns the half-width of an interval in standard errors, for so many independent values."""
    from scipy.special import stdtrit  # Importing it takes half a second.

    return float(stdtrit(groups - 1, 0.5 + CONFIDENCE / 2))
