"""The mechanism of a run of the trainer."""

import dataclasses
import math
from typing import Protocol, Self, TypeVar

import numpy as np

from ccl_jax.privacy._mechanism import Mechanism, calibrate, describe_parameters, epoch_length
from ccl_jax.privacy._settings import PATIENT, RunSettings, check_centring


class _PreparedRun(Protocol):
    def with_secret_noise(self) -> Self: ...


Run = TypeVar("Run", bound=_PreparedRun)


def for_run(config: RunSettings, units: np.ndarray, secret: bool = False) -> Mechanism | None:
    """Calibrates the mechanism of a run; returns None for a run without a privacy budget.

    `units` is `[agents]`, each agent's number of images, or of patients if these are protected.
    """
    if config.dp_epsilon is None:
        return None
    check_centring(config)
    size, rate = int(units.max()), _sampling_rate(config, units)
    if round(rate * size, 6) < 1:
        unit = "patients" if config.dp_unit == PATIENT else "examples"
        raise ValueError(
            f"With --dp_sample_rate={rate:g}, a batch has less than one of an agent's {size:,} "
            f"{unit} on average. Pass a higher rate, or remove the flag."
        )
    steps = config.epochs * steps_per_epoch(config, units)
    if steps >= 2**31:
        raise ValueError(
            f"The run would have {steps:,} steps, but the limit is {2**31 - 1:,}. Lower --epochs or "
            "raise --dp_sample_rate."
        )
    centring_steps = math.ceil(steps * config.dp_centring / (1 - config.dp_centring))
    mechanism = calibrate(
        config.dp_epsilon,
        steps=steps + centring_steps,
        dataset_size=size,
        sampling_rate=rate,
        clip=config.dp_clip,
        delta=config.dp_delta,
        secret=secret or config.dp_secret,
        group_size=config.dp_group_size if config.dp_unit == PATIENT else None,
    )
    return dataclasses.replace(mechanism, steps=steps, centring_steps=centring_steps)


def steps_per_epoch(config: RunSettings, units: np.ndarray) -> int:
    """Returns the length of a private run's epochs, without calibrating its noise."""
    return epoch_length(_sampling_rate(config, units))


def _sampling_rate(config: RunSettings, units: np.ndarray) -> float:
    return config.dp_sample_rate or min(1.0, config.batch_size / int(units.max()))


def with_secret(run: Run) -> Run:
    """Makes a run with `dp_epsilon` private, by drawing its batches and noise from a secret source.

    By default, they are derived from the run's seed, so anyone who knows the seed can remove the noise.
    The returned run draws them from the operating system and stores them nowhere. It is not
    reproducible, and each time it is trained, it spends the whole budget again. It stays secret when it
    is resumed. The setting `dp_secret` has the same effect.

    Args:
      run: The result of `prepare`.

    Returns:
      The run to pass to `execute`. A run without `dp_epsilon` is returned unchanged.

    Raises:
      ValueError: If the run resumes one whose noise was derived from the seed.

    Example:
      >>> config = ccl_jax.Config(agents=4, epochs=10, dp_epsilon=3, dp_sample_rate=1)
      >>> run = ccl_jax.privacy.with_secret(ccl_jax.prepare(config))
      >>> print(run.privacy.describe())
      Training is differentially private with epsilon ... and delta 1e-05 for each training image ...
    """
    return run.with_secret_noise()


def notes(mechanism: Mechanism | None) -> list[str]:
    """Returns the guarantee of a run and any warnings about it, one line each."""
    return [] if mechanism is None else [mechanism.describe(), *_delta_warnings(mechanism)]


def details(mechanism: Mechanism) -> list[str]:
    """Returns the lines that precede a run's privacy statement: its parameters, and any warnings."""
    noise = "secret noise" if mechanism.secret else "seeded noise (--dp_secret makes it secret)"
    return [f"DP-SGD: {describe_parameters(mechanism)}, {noise}.", *_delta_warnings(mechanism)]


def _delta_warnings(mechanism: Mechanism) -> list[str]:
    lines = []
    if mechanism.delta * mechanism.dataset_size >= 1:
        units = "examples" if mechanism.group_size is None else "patients"
        lines.append(
            f"delta is {mechanism.delta:g}, which permits publishing some of an agent's "
            f"{mechanism.dataset_size:,} {units}. Use a --dp_delta well below "
            f"{1 / mechanism.dataset_size:.1g}."
        )
    return lines
