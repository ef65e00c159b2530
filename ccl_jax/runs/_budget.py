"""Fits a run to a budget of modelled seconds.

The learning-rate schedule needs the number of steps in advance. It is found by a dry run of the real
step, from which the compiler removes everything that the messages do not depend on. The time of
merging depends on the length of the run, so the longest run that fits is found by bisection.

The steps are divided into `epochs` nearly equal periods, and the batches continue from one period to the
next. Methods with the same budget therefore warm up and are evaluated at about the same modelled times.
"""

import dataclasses
import itertools
import math
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax._core.constants import Jit
from ccl_jax.network import Clock, Traffic
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run, building, first_exact_step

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
    steps = _steps_within(_Forecast(fitter), config.budget_seconds)
    if config.resume:
        steps = _continuing_checkpoint(fitter, steps)
    if steps < config.epochs:
        merges = " Its final merge is part of the budget." if config.final_merge else ""
        raise ValueError(
            f"budget_seconds is {config.budget_seconds:g}, which allows {steps} steps of "
            f"{config.label}, but a run needs one whole exchange, and one step in each of its "
            f"{config.epochs} epochs.{merges} Raise --budget_seconds, or lower --epochs."
        )
    return building.with_epoch_steps(fitter.run, Fraction(steps, config.epochs))


def seconds_after_each_step(fitter: Fitter, steps: int) -> list[float]:
    """Returns the modelled time after each of a run's first steps, without training."""
    clocks = itertools.accumulate(_Steps(fitter).between(0, steps), Clock.after, initial=Clock())
    return [clock.seconds for clock in clocks][1:]


class _Steps:
    """The traffic of a run's steps, from a dry run that is repeated if it was too short."""

    def __init__(self, fitter: Fitter) -> None:
        self._dry_run = _make_dry_run(fitter)
        self._traffic: Traffic | None = None

    def between(self, first: int, end: int) -> Iterator[Traffic]:
        """Iterates over the traffic of the steps from `first` to `end - 1`."""
        if self._traffic is None or len(self._traffic.messages) < end:
            self._traffic = self._dry_run(max(end, _FIRST_DRY_RUN_STEPS))
        leaves, structure = jax.tree.flatten(self._traffic)
        return (jax.tree.unflatten(structure, [x[k] for x in leaves]) for k in range(first, end))


class _Forecast:
    """The modelled time of a run, for any number of steps."""

    def __init__(self, fitter: Fitter) -> None:
        self.config = config = fitter.run.config
        self._exact_steps: _Steps | None = None
        self._final_merge: list[Traffic] = []
        if merge := fitter.make_merge():
            self._final_merge.append(merge(fitter.place(fitter.first_state()))[1])
        if config.merge_at is not None:
            self._exact_steps = _Steps(_merging_at(fitter, 1))
            fitter = _merging_at(fitter, None)
        self._usual_steps = _Steps(fitter)
        # All later calls concern longer runs than the last one that fitted, so they share its start.
        self._shared = 0, Clock()

    def seconds(self, steps: int, limit: float) -> float:
        """Returns the time of a run of so many steps, or infinity if it exceeds the limit."""
        usual = steps
        if self._exact_steps is not None:
            usual = first_exact_step(self.config, Fraction(steps, self.config.epochs))
        done, clock = self._shared
        clock = before_merging = _after(clock, self._usual_steps.between(done, usual), limit)
        if self._exact_steps is not None:
            clock = _after(clock, self._exact_steps.between(usual, steps), limit)
        clock = _after(clock, iter(self._final_merge), limit)
        if clock.seconds > limit:
            return math.inf
        self._shared = usual, before_merging
        return clock.seconds


def _after(clock: Clock, steps: Iterator[Traffic], limit: float) -> Clock:
    while clock.seconds <= limit and (traffic := next(steps, None)) is not None:
        clock = clock.after(traffic)
    return clock


def _merging_at(fitter: Fitter, epoch: int | None) -> Fitter:
    run = dataclasses.replace(fitter.run, config=fitter.run.config.replace(merge_at=epoch))
    return type(fitter)(building.with_epoch_steps(run, Fraction(run.data.steps_per_epoch)))


def _steps_within(forecast: _Forecast, budget: float) -> int:
    """A run ends with an exchange, so that no local steps remain unshared."""
    local_steps = forecast.config.local_steps
    fitting, too_many = 0, math.ceil(_FIRST_DRY_RUN_STEPS / local_steps)
    while (seconds := forecast.seconds(too_many * local_steps, budget)) <= budget:
        if seconds * _MAX_STEPS < budget * too_many * local_steps:
            raise ValueError(
                f"budget_seconds is {budget:g}, which allows more than {_MAX_STEPS:,} steps. Lower "
                "it, or raise --seconds_per_step."
            )
        # With this margin, a second dry run nearly always suffices.
        fitting, too_many = too_many, math.ceil(1.25 * too_many * budget / seconds)
    while too_many - fitting > 1:
        exchanges = (fitting + too_many) // 2
        if forecast.seconds(exchanges * local_steps, budget) <= budget:
            fitting = exchanges
        else:
            too_many = exchanges
    return fitting * local_steps


def _continuing_checkpoint(fitter: Fitter, steps: int) -> int:
    """Returns the number of steps nearest to `steps` whose epochs agree with the last checkpoint.

    The modelled times may have changed since the run began, for example with an upgrade.
    """
    with fitter.open_checkpoints() as saved:
        if not saved.steps():
            return steps
        progress = saved.progress(saved.choose("last"))
    epochs, finished = fitter.run.config.epochs, progress.epoch - 1
    local_steps, start = fitter.run.config.local_steps, progress.step - progress.position

    def shortest_run(epoch: int, end: int) -> int:
        """Returns the fewest steps, in whole exchanges, with which an epoch lasts until `end`."""
        return math.ceil(Fraction(end * epochs, epoch * local_steps)) * local_steps

    # The epoch under way has at least one more step.
    steps = max(steps, shortest_run(progress.epoch, progress.step + 1))
    if not finished:
        return steps
    longest = shortest_run(finished, start + 1) - local_steps
    return min(max(steps, shortest_run(finished, start)), longest)


def _make_dry_run(fitter: Fitter) -> Callable[[int], Traffic]:
    """Returns a function that computes the traffic of the first steps, along a leading axis."""
    plan, feed = fitter.run.plan, fitter.feed
    step = Jit(fitter.make_data_step(rollbacks=0), place=plan.replicate)
    arguments = (fitter.place(fitter.first_state()), plan.replicate(feed.constants))

    def traffic_of(state: Any, constants: Any, steps: int) -> Traffic:
        item = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), feed.item)

        def take_step(state: Any, _: None) -> tuple[Any, Traffic]:
            state, metrics = step(state, constants, item)
            return state, metrics.traffic

        return jax.lax.scan(take_step, state, length=steps)[1]

    jitted = Jit(traffic_of, static_argnums=(2,), place=plan.replicate)
    return lambda steps: plan.fetch(jitted(*arguments, steps))
