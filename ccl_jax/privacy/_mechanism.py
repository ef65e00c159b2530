"""The parameters of DP-SGD, and the guarantee that follows from them."""

import dataclasses
import functools
import math
import numbers
from typing import Any

import numpy as np

from ccl_jax._core import messages, ranges
from ccl_jax.privacy import _accounting
from ccl_jax.privacy._settings import DELTA, EPSILON, FULL, colluders_of

# Batches have a fixed shape, which a Poisson sample exceeds with at most this probability. The sample
# is then truncated, and the accountant includes that (Ganesh, arXiv:2508.15089).
_TRUNCATION_PROBABILITY = 1e-6


@dataclasses.dataclass(frozen=True, kw_only=True)
class Mechanism:
    """How every agent samples, clips and adds noise. `calibrate` builds one for a privacy budget.

    An agent's gradient is `(sum of clipped gradients + noise) / expected_batch_size`. All agents use
    the same numbers, so an agent with fewer examples has proportionally less weight.

    With `group_size`, the guarantee is for groups of examples, such as the images of one patient. Groups
    then take the place of examples in the attributes below: they are counted, sampled and clipped as a
    whole, and the gradient of a group is the mean of its examples' gradients.

    A private step from `make_train_step` warns through a host callback when its budget is spent, and
    `jax.export` does not support such callbacks. You therefore cannot export the step for the platform
    on which you call `jax.export`. You can export it for other platforms, for example for a TPU on a
    machine without one. The exported step still stops at the budget, but it does not warn.

    Attributes:
      noise_multiplier: The standard deviation of the noise, in units of `clip`.
      steps: The number of training steps that the guarantee covers.
      dataset_size: The number of examples of the largest agent. It is treated as public.
      sampling_rate: The probability that an example is in a batch; 1 for full batches.
      clip: The largest l2 norm of one example's gradient.
      delta: The delta of the guarantee.
      secret: Whether batches and noise come from the operating system's randomness. If False, they
        come from a seed, which makes a simulation reproducible but not private.
      group_size: The largest number of a group's examples that one step uses. Of a larger group, each
        step uses a random subset. None protects single examples.
      centring_steps: The budget of this many further steps is spent before the first step. The trainer
        uses it for the mean of the features (`dp_centring`). It requires full batches.
      statistics_noise: The noise multiplier of one further Gaussian mechanism on all examples of an
        agent, such as a noisy sum for preprocessing. 0 means that there is none.
      colluders: With shared noise, the number of colluding agents against which the guarantee holds.
        The shares of the remaining agents add up to `noise_multiplier`. With None, each agent adds all
        the noise.
      agents: With shared noise, the number of agents.

    Raises:
      ValueError: If a value is out of range.

    Example:
      >>> mechanism = ccl_jax.privacy.Mechanism(
      ...     noise_multiplier=1.0, steps=1000, dataset_size=50_000, sampling_rate=0.01
      ... )
      >>> round(mechanism.epsilon(), 2), mechanism.expected_batch_size
      (1.83, 500.0)
    """

    noise_multiplier: float
    steps: int
    dataset_size: int
    sampling_rate: float = 1.0
    clip: float = 1.0
    delta: float = 1e-5
    secret: bool = True
    group_size: int | None = None
    centring_steps: int = 0
    statistics_noise: float = 0.0
    colluders: int | None = None
    agents: int | None = None

    def __post_init__(self) -> None:
        ranges.check_range("noise_multiplier", self.noise_multiplier, ranges.NOT_NEGATIVE)
        ranges.check_range("statistics_noise", self.statistics_noise, ranges.NOT_NEGATIVE)
        ranges.check_range("sampling_rate", self.sampling_rate, ranges.UP_TO_1)
        ranges.check_range("clip", self.clip, ranges.POSITIVE)
        ranges.check_range("delta", self.delta, DELTA)
        for name in ("steps", "dataset_size", "group_size"):
            value = getattr(self, name)
            if name == "group_size" and value is None:
                continue
            if not isinstance(value, numbers.Integral) or value < 1:
                raise ValueError(f"{name} is {value!r}; it must be a whole number, at least 1")
        ranges.check_range("centring_steps", self.centring_steps, ranges.at_least(0))
        if self.centring_steps and self.sampling_rate < 1:
            raise ValueError("centring_steps requires full batches. Pass sampling_rate=1.")
        if self.colluders is not None:
            self._check_sharing(self.colluders)

    def _check_sharing(self, colluders: int) -> None:
        if not isinstance(colluders, numbers.Integral) or colluders < 0:
            raise ValueError(f"colluders is {colluders!r}; it must be a whole number, at least 0")
        if not isinstance(self.agents, numbers.Integral) or not self.noise_multiplier:
            raise ValueError("Shared noise requires `agents`, the number of sites, and some noise.")
        if self.agents < (fewest := fewest_to_share(colluders)):
            raise ValueError(
                f"Shared noise needs at least {fewest} sites, because two must remain besides the "
                f"colluding sites, which know their own noise. There are {self.agents}. Use full "
                "noise, or add sites."
            )

    @property
    def noise_share(self) -> float:
        """The fraction of the noise's variance that each agent adds if all of them are present."""
        return share_of_noise(self.agents or 1, self.colluders)

    @property
    def expected_batch_size(self) -> float:
        """The mean number of examples in a batch of the largest agent."""
        return float(self.sampling_rate * self.dataset_size)

    @property
    def padded_batch_size(self) -> int:
        """The length of every batch, including its padding. A group has `group_size` adjacent rows."""
        return self._capacity * (self.group_size or 1)

    @functools.cached_property
    def _capacity(self) -> int:
        """The largest number of examples, or of groups, in a batch."""
        if self.sampling_rate == 1:
            return int(self.dataset_size)
        from scipy import stats

        largest = stats.binom.isf(_TRUNCATION_PROBABILITY, self.dataset_size, self.sampling_rate)
        return min(int(largest) + 1, int(self.dataset_size))

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps in which an example is sampled once on average."""
        return epoch_length(self.sampling_rate)

    def epsilon(self, steps: int | None = None) -> float:
        """Returns the epsilon that is spent after a number of steps, by default after all."""
        spent = int(self.steps if steps is None else steps) + self.centring_steps
        return _accounting.epsilon(
            self.noise_multiplier, self.sampling, spent, self.delta, self.statistics_noise
        )

    def summary(self) -> dict[str, Any]:
        """Returns the guarantee and its parameters as plain values."""
        return {
            "epsilon": self.epsilon(),
            **dataclasses.asdict(self),
            "expected_batch_size": self.expected_batch_size,
            "padded_batch_size": self.padded_batch_size,
        }

    def describe(self) -> str:
        """Returns the guarantee in words, assuming that each group is a patient at one agent."""
        # Rounding must not understate epsilon.
        epsilon = self.epsilon()
        epsilon = math.ceil(1000 * epsilon) / 1000 if math.isfinite(epsilon) else epsilon
        unit = "training image" if self.group_size is None else "patient"
        parameters = describe_parameters(self)
        guarantee = f"epsilon {epsilon:g} and delta {self.delta:g} for each {unit} ({parameters})"
        if self.secret:
            claim = f"Training is differentially private with {guarantee}."
        else:
            claim = (
                f"Simulating differential privacy with {guarantee}; the simulation itself is not "
                "private, because its noise is derived from the seed."
            )
        if (worst := epsilon_if_all_collude(self)) is None:
            return f"{claim} {assumption(self)}".strip()
        return f"{claim} {assumption(self)} If all other sites collude, epsilon is {worst:,.1f}."

    @property
    def sampling(self) -> _accounting.Sampling:
        """The sampling as the accountant needs it.

        :meta private:
        """
        return _accounting.Sampling(self.sampling_rate, self.dataset_size, self._capacity)

    @property
    def parts(self) -> tuple[_accounting.Part, ...]:
        """All steps and statistics as the accountant needs them.

        :meta private:
        """
        steps = int(self.steps) + self.centring_steps
        return _accounting.parts_of(
            self.noise_multiplier, self.sampling, steps, self.statistics_noise
        )


def fewest_to_share(colluders: int) -> int:
    """Returns the smallest number of sites that can share the noise."""
    return max(colluders, 1) + 2


def share_of_noise(members: int, colluders: int | None) -> float:
    """Returns the fraction of the variance that each member of a sum adds; see `Mechanism`."""
    return 1.0 if colluders is None else 1 / max(1, members - colluders)


def assumption(mechanism: Mechanism) -> str:
    """Returns the sentence on whom the guarantee relies; it is empty for full noise."""
    if (count := mechanism.colluders) is None:
        return ""
    if count == 0:
        return "This assumes a trusted server that adds the noise, which only a simulation has."
    curious = "any one other site" if count == 1 else f"any {count} other sites together"
    return (
        f"The noise is shared, so this holds against {curious}, provided that all sites follow the "
        "protocol and the remaining ones keep their noise secret. Records of one person at several "
        "sites count as copies."
    )


def epsilon_if_all_collude(mechanism: Mechanism, copies: int = 1) -> float | None:
    """Returns an upper bound that relies only on a site's own share; None unless sites share noise."""
    if not mechanism.colluders:
        return None
    own = mechanism.noise_multiplier * math.sqrt(mechanism.noise_share)
    steps, sampling = mechanism.steps + mechanism.centring_steps, mechanism.sampling
    if copies > 1 and sampling.rate < 1:
        # All copies may be in every batch, and each may displace another example.
        own, sampling = own / 2, sampling._replace(rate=1)
    statistics = mechanism.statistics_noise / copies
    epsilon = _accounting.coarse_epsilon(own / copies, sampling, steps, mechanism.delta, statistics)
    return float(np.ceil(10 * epsilon) / 10)


def describe_parameters(mechanism: Mechanism) -> str:
    """Lists the steps, the sampling and the noise."""
    rate = mechanism.sampling_rate
    batches = "full batches" if rate == 1 else f"sampling rate {rate:.3g}"
    if mechanism.centring_steps:
        batches += ", centred features"
    return f"{mechanism.steps:,} steps, {batches}, noise multiplier {mechanism.noise_multiplier:g}"


def epoch_length(sampling_rate: float) -> int:
    """Returns the number of steps in which an example is sampled once on average."""
    # The rate is often a quotient, whose rounding error must not add a step.
    return math.ceil(round(1 / sampling_rate, 6))


def default_delta(units: int) -> float:
    """Returns 1e-5, or the largest power of ten below 1 / `units` if that is smaller.

    A delta of 1 / `units` would permit publishing one of the examples or patients.
    """
    digits = len(str(int(units)))
    return 1 / 10 ** max(5, digits)


@messages.python_names()
def calibrate(
    epsilon: float,
    *,
    steps: int,
    dataset_size: int,
    sampling_rate: float = 1.0,
    clip: float = 1.0,
    delta: float | None = None,
    secret: bool = True,
    group_size: int | None = None,
    statistics_noise: float = 0.0,
    noise: str = FULL,
    agents: int | None = None,
    colluders: int = 1,
) -> Mechanism:
    """Finds the least noise with which training is (epsilon, delta)-differentially private.

    The guarantee holds for each example of each agent, or with `group_size` for each group of examples.
    It requires the package dp-accounting.

    Args:
      epsilon: The privacy budget of the whole run, 0.01 to 100.
      steps: The number of training steps.
      dataset_size: The number of examples of the largest agent.
      sampling_rate: The probability that an example is in a batch; 1 for full batches.
      clip: The largest l2 norm of one example's gradient.
      delta: The delta of the guarantee. The default is 1e-5, or the largest power of ten below
        1 / `dataset_size` if that is smaller.
      secret: Whether batches and noise come from the operating system's randomness. Pass False for a
        simulation that is reproducible from a seed, and therefore not private.
      group_size: To protect groups such as patients, the largest number of a group's examples that one
        step uses. `dataset_size`, `sampling_rate` and `clip` then refer to groups.
      statistics_noise: The noise multiplier of a Gaussian mechanism that spends part of the budget.
      noise: With "full", each agent adds all the noise. With "shared", it adds only a share, and relies
        on the others to add theirs. That requires the algorithm "tree-all-reduce", without compression
        or local steps. Each real site chooses for itself.
      agents: With shared noise, the number of agents, at least 3.
      colluders: With shared noise, the number of colluding agents against which the guarantee holds.
        0 simulates a trusted server.

    Returns:
      A `Mechanism`, for `make_train_step`, `private_batches` and `private_gradient`.

    Raises:
      ValueError: If an argument is out of range, or dp-accounting is not installed.

    Example:
      >>> mechanism = ccl_jax.privacy.calibrate(3.0, steps=100, dataset_size=200)
      >>> mechanism.noise_multiplier, round(mechanism.epsilon(), 2)
      (13.91, 3.0)
    """
    ranges.check_range("epsilon", epsilon, EPSILON)
    noiseless = Mechanism(
        noise_multiplier=0.0,
        steps=steps,
        dataset_size=dataset_size,
        sampling_rate=sampling_rate,
        clip=clip,
        secret=secret,
        group_size=group_size,
        statistics_noise=statistics_noise,
    )
    delta = default_delta(dataset_size) if delta is None else delta
    noiseless = dataclasses.replace(noiseless, delta=delta)
    multiplier = _accounting.noise_multiplier(
        epsilon, noiseless.sampling, int(steps), delta, statistics_noise
    )
    shared_against = colluders_of(noise, colluders)
    return dataclasses.replace(
        noiseless,
        noise_multiplier=multiplier,
        colluders=shared_against,
        agents=None if shared_against is None else agents,
    )
