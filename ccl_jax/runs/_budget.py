"""Fits a run to a budget of modelled seconds.

The learning-rate schedule needs the number of steps in advance. It is found by a dry run of the real
step, from which the compiler removes everything that the messages do not depend on.

The steps are divided into `epochs` nearly equal periods, and the batches continue from one period to the
next. Methods with the same budget therefore warm up and are evaluated at about the same modelled times.
"""

import itertools
import math
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax.network import Clock, Traffic
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run, building

_FIRST_DRY_RUN_STEPS = 256
# The traffic of more steps would need too much memory, and training them would take days.
_MAX_STEPS = 10_000_000


def fit(fitter: Fitter) -> Run:
    """Returns the fitter's run with as many steps as its `budget_seconds` allow.

    Raises:
      ValueError: If the budget allows too few steps for the epochs, or too many to simulate.
    """
    config = fitter.run.config
    assert config.budget_seconds is not None
    steps = _steps_within(fitter, config.budget_seconds)
    # A run ends with an exchange, so that no local steps remain unshared.
    usable = steps // config.local_steps * config.local_steps
    if usable < config.epochs:
        raise ValueError(
            f"budget_seconds is {config.budget_seconds:g}, which allows {steps} steps of "
            f"{config.label}, but a run needs one whole exchange, and one step in each of its "
            f"{config.epochs} epochs. Raise --budget_seconds, or lower --epochs."
        )
    return building.with_epoch_steps(fitter.run, Fraction(usable, config.epochs))


def seconds_after_each_step(fitter: Fitter, steps: int) -> list[float]:
    """Returns the modelled time after each of a run's first steps, without training."""
    return [clock.seconds for clock in _clocks(_make_dry_run(fitter)(steps))]


def _steps_within(fitter: Fitter, seconds: float) -> int:
    dry_run, steps = _make_dry_run(fitter), _FIRST_DRY_RUN_STEPS
    while True:
        for done, clock in enumerate(_clocks(dry_run(steps))):
            if clock.seconds > seconds:
                return done
        if clock.seconds * _MAX_STEPS < seconds * steps:
            raise ValueError(
                f"budget_seconds is {seconds:g}, which allows more than {_MAX_STEPS:,} steps. Lower "
                "it, or raise --seconds_per_step."
            )
        # With this margin, a second dry run nearly always suffices.
        steps = math.ceil(1.25 * steps * seconds / clock.seconds)


def _make_dry_run(fitter: Fitter) -> Callable[[int], Traffic]:
    """Returns a function that computes the traffic of the first steps, along a leading axis."""
    plan, feed = fitter.run.plan, fitter.feed
    step = jax.jit(fitter.make_data_step(rollbacks=0))
    arguments = (fitter.place(fitter.first_state()), plan.replicate(feed.constants))

    def traffic_of(state: Any, constants: Any, steps: int) -> Traffic:
        item = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), feed.item)

        def take_step(state: Any, _: None) -> tuple[Any, Traffic]:
            state, metrics = step(state, constants, item)
            return state, metrics.traffic

        return jax.lax.scan(take_step, state, length=steps)[1]

    return lambda steps: plan.fetch(jax.jit(traffic_of, static_argnums=2)(*arguments, steps))


def _clocks(traffic: Traffic) -> Iterator[Clock]:
    leaves, structure = jax.tree.flatten(traffic)
    steps = (jax.tree.unflatten(structure, of_step) for of_step in zip(*leaves, strict=True))
    return itertools.islice(itertools.accumulate(steps, Clock.after, initial=Clock()), 1, None)
