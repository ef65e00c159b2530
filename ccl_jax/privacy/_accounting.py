"""Privacy accounting, with the privacy loss distribution (PLD) accountant of dp-accounting."""

import collections
import functools
import math
from collections.abc import Sequence
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

# The grid of privacy losses, relative to min(1, epsilon). The accountant rounds pessimistically, so a
# coarse grid never understates epsilon. This one is ten times faster than the accountant's default.
_GRID = 1e-3
# The time of the accountant grows with the number of points on the grid of one step.
_MOST_GRID_POINTS = 50_000
# A coarse grid has this many points for one step. Beyond this loss, the accountant overflows.
_COARSE_GRID_POINTS, _LARGEST_LOSS = 2_000, 500
# The relative tolerance of the search for the noise multiplier.
_TOLERANCE = 1e-3
# Below this, the accountant's result is dominated by the tails that it truncates.
_SMALLEST_DELTA = 1e-14


class Sampling(NamedTuple):
    """Poisson sampling at `rate` from `dataset_size` examples, truncated to `capacity` examples."""

    rate: float
    dataset_size: int
    capacity: int


class Part(NamedTuple):
    """`steps` Gaussian mechanisms on sampled batches, of data that hold a record `copies` times."""

    noise_multiplier: float
    sampling: Sampling
    steps: int
    copies: int = 1


def parts_of(
    noise_multiplier: float, sampling: Sampling, steps: int, statistics: float = 0.0
) -> tuple[Part, ...]:
    """Unless `statistics` is 0, it is the noise multiplier of one further mechanism on all examples."""
    training = [Part(noise_multiplier, sampling, steps)] if steps else []
    further = [Part(statistics, sampling._replace(rate=1), 1)] if statistics else []
    return (*further, *training)


def epsilon(
    noise_multiplier: float, sampling: Sampling, steps: int, delta: float, statistics: float = 0.0
) -> float:
    """Returns the epsilon of one run; see `parts_of`."""
    return composed_epsilon(parts_of(noise_multiplier, sampling, steps, statistics), delta)


@functools.lru_cache(maxsize=256)
def composed_epsilon(parts: tuple[Part, ...], delta: float) -> float:
    """Returns an upper bound on the epsilon of all parts together, which may be infinite.

    The bound is exact for full batches.
    """
    if not parts:
        return 0.0
    if not all(part.noise_multiplier for part in parts):
        return math.inf
    if all(part.sampling.rate == 1 for part in parts):
        return float(_dp_accounting().get_epsilon_gaussian(_joint_noise(parts), delta))
    event = _event(parts)
    accountant = _accountant(_GRID).compose(event)
    if (copies := max(part.copies for part in parts)) > 1:
        return _epsilon_of_copies(accountant, delta, copies)
    rough = accountant.get_epsilon(delta)
    if not 0 < rough < 1:
        return float(rough)
    loss = max(
        _largest_loss(x.noise_multiplier, x.sampling.rate) for x in parts if x.sampling.rate < 1
    )
    grid = max(_GRID * rough, loss / _MOST_GRID_POINTS)
    return float(min(rough, _accountant(grid).compose(event).get_epsilon(delta)))


@functools.lru_cache(maxsize=256)
def coarse_epsilon(
    noise_multiplier: float, sampling: Sampling, steps: int, delta: float, statistics: float
) -> float:
    """Returns an upper bound on `epsilon` that is cheap even if the noise is very small."""
    if sampling.rate == 1:
        return epsilon(noise_multiplier, sampling, steps, delta, statistics)
    loss = _largest_loss(noise_multiplier, sampling.rate)
    if loss > _LARGEST_LOSS:
        # An example can displace another from a truncated batch, which doubles its influence.
        return epsilon(noise_multiplier / 2, sampling._replace(rate=1), steps, delta, statistics)
    event = _event(parts_of(noise_multiplier, sampling, steps, statistics))
    return float(_accountant(loss / _COARSE_GRID_POINTS).compose(event).get_epsilon(delta))


def scaled_epsilon(epsilon: float, delta: float, factor: float) -> float:
    """Returns the epsilon of something whose influence is `factor` times the clipping norm.

    The result is exact for full batches. With sampling, it is an estimate, because the steps are treated
    as the one Gaussian mechanism that has the same epsilon.
    """
    if not 0 < epsilon < math.inf:
        return epsilon
    library = _dp_accounting()
    noise = library.get_sigma_gaussian(epsilon, delta)
    return float(library.get_epsilon_gaussian(noise / factor, delta))


def _epsilon_of_copies(accountant: Any, delta: float, copies: int) -> float:
    """Group privacy: (e, d) for one record implies (k e, k exp((k - 1) e) d) for k records."""
    single_delta = delta
    while (single_delta := single_delta / 2) > _SMALLEST_DELTA:
        single = float(accountant.get_epsilon(single_delta))
        if math.log(copies * single_delta) + (copies - 1) * single <= math.log(delta):
            return copies * single
    return math.inf


@functools.lru_cache(maxsize=256)
def noise_multiplier(
    target: float, sampling: Sampling, steps: int, delta: float, statistics: float = 0.0
) -> float:
    """Returns a noise multiplier whose epsilon is just below `target`."""
    from scipy import optimize

    noise = _dp_accounting().get_sigma_gaussian(target, delta)
    if statistics:
        if statistics <= noise * (1 + 10 * _TOLERANCE):
            raise ValueError(
                f"The statistics alone spend the privacy budget of {target:g}. Pass a larger epsilon "
                "or delta."
            )
        noise = (noise**-2 - statistics**-2) ** -0.5
    # Sampling only improves privacy, so this much noise is enough at any rate.
    full_batches = noise * math.sqrt(steps)
    multiplier = full_batches

    def excess(log_multiplier: float) -> float:
        return epsilon(math.exp(log_multiplier), sampling, steps, delta, statistics) - target

    if sampling.rate < 1:
        # The accountant is slow for small multipliers, so the search approaches them from above.
        high = math.log(max(1.0, full_batches * sampling.rate))
        while excess(high) > 0:
            high += 0.3
        while excess(high - 0.3) <= 0:
            high -= 0.3
        multiplier = math.exp(optimize.brentq(excess, high - 0.3, high, xtol=_TOLERANCE / 2))
    # Four digits are readable, and are the same on processors that round differently.
    multiplier = float(f"{multiplier:.4g}")
    while epsilon(multiplier, sampling, steps, delta, statistics) > target:
        multiplier = float(f"{multiplier * (1 + _TOLERANCE):.4g}")
    return multiplier


def _largest_loss(noise_multiplier: float, rate: float) -> float:
    """Returns the privacy loss of one step for noise that is ten standard deviations from its mean."""
    without_sampling = (10 + 0.5 / noise_multiplier) / noise_multiplier
    return float(np.logaddexp(math.log1p(-rate), math.log(rate) + without_sampling))


def _joint_noise(parts: Sequence[Part]) -> float:
    """Without sampling, all steps compose to one Gaussian mechanism with this noise multiplier."""
    return sum(x.steps * (x.copies / x.noise_multiplier) ** 2 for x in parts) ** -0.5


def _event(parts: Sequence[Part]) -> Any:
    """Returns the event for one copy. Equal steps are combined, because each kind takes time."""
    library, events = _dp_accounting(), []
    if unsampled := [part._replace(copies=1) for part in parts if part.sampling.rate == 1]:
        events.append(library.GaussianDpEvent(_joint_noise(unsampled)))
    counts = collections.Counter[tuple[float, Sampling]]()
    for part in parts:
        if part.sampling.rate < 1:
            counts[part.noise_multiplier, part.sampling] += part.steps
    for (noise, sampling), steps in counts.items():
        step = library.TruncatedSubsampledGaussianDpEvent(
            sampling.dataset_size, sampling.rate, sampling.capacity, noise
        )
        events.append(library.SelfComposedDpEvent(step, steps))
    return library.ComposedDpEvent(events)


def _accountant(grid: float) -> Any:
    return _dp_accounting().pld.PLDAccountant(value_discretization_interval=grid)


def _dp_accounting() -> ModuleType:
    try:
        import dp_accounting
    except ImportError:
        dp_accounting = None
    if not hasattr(dp_accounting, "TruncatedSubsampledGaussianDpEvent"):
        raise ValueError(
            "Differential privacy requires dp-accounting 0.6 or later. Install it with: "
            "pip install 'dp-accounting>=0.6'"
        )
    return dp_accounting
