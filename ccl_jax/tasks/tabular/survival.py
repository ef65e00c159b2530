"""Labels that are a time to an event, with a piecewise-exponential likelihood (Friedman, 1982).

The hazard is constant within each interval of a grid. The loss is then a sum over rows, unlike that of
a Cox model, so batches, gossip and privacy work as for any other label.

The targets are `[rows, 2]`: the time, and 1 for an event or 0 if the row is censored. A model's outputs
are `[rows, intervals]`, the logarithm of each row's hazard relative to `Survival.rates`.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any, Self

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.tasks.tabular import histograms
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS, Schema

OTHER_TIME_UNIT = 4
"""Typical times that differ by this factor suggest another unit, such as weeks for days."""

# The possible edges suit any unit of time, and depend on no row. Times have 32 bits.
_GRID = np.exp2(np.arange(-320, 641) / 16).astype(np.float32).astype(float)
_MOST_INTERVALS, _MOST_FINE_INTERVALS, _PRIVATE_INTERVALS = 40, 100, 4
# Under the true hazards, only 0.03% of the rows can expect more events than this.
_MANY_EVENTS = 8.0


@dataclasses.dataclass(frozen=True)
class Survival:
    """The time axis of a model.

    Attributes:
      starts: The start of each interval, from 0. The last interval has no end.
      rates: The events per unit of time in each interval, to which a model's hazards are relative.
      follow_up: The latest time for which the model gives a risk.
      times: The times at which it does so by default.
      median: The median time of the training rows; None in a private run.
    """

    starts: tuple[float, ...]
    rates: tuple[float, ...]
    follow_up: float
    times: tuple[float, ...] = ()
    median: float | None = None

    @classmethod
    def public(cls, schema: Schema) -> Self:
        """Returns equal intervals up to the upper bound of the time column."""
        assert schema.time is not None
        end = schema.time.bounds[1]
        starts = np.linspace(0, end, _PRIVATE_INTERVALS, endpoint=False).tolist()
        return cls(tuple(starts), (1 / end,) * len(starts), end).at(schema.times or [end / 2])

    @classmethod
    def fit(cls, targets: np.ndarray, total: Callable[[Any], Any], is_fine: bool = False) -> Self:
        """Merges the cells of a fixed grid, so that the intervals have similar numbers of events.

        A fine axis gives nearly the estimates of a Cox model. It must not be stored, because an
        interval can show the time of a single event.
        """
        cells = _GRID[:-1].searchsorted(targets[:, 0])
        counts = total(histograms.count((targets[:, 1].astype(int), cells), (2, len(_GRID))))
        if (events := counts[1].sum()) < FEWEST_PATIENTS or not counts[:, 1:].any():
            raise ValueError(
                f"The training rows have fewer than {FEWEST_PATIENTS} events, or only times of 0. Add "
                "rows, and check which class is the event."
            )
        least = max(FEWEST_PATIENTS, events / _MOST_INTERVALS)
        runs = histograms.merge(counts[1], events / _MOST_FINE_INTERVALS if is_fine else least)
        starts = (0.0, *_GRID[np.flatnonzero(np.diff(runs))].tolist())
        observed = counts.sum(axis=0)[::-1].cumsum()[::-1]
        follow_up, median = (_GRID[observed >= x][-1] for x in (FEWEST_PATIENTS, observed[0] / 2))
        unit = cls(starts, (1.0,) * len(starts), float(f"{follow_up:.3g}"), median=float(median))
        default_time = min(float(f"{median:.1g}"), unit.follow_up)
        return unit.with_rates(targets, np.ones(len(targets)), total).at([default_time])

    def with_rates(
        self, targets: np.ndarray, ratios: np.ndarray, total: Callable[[Any], Any]
    ) -> Self:
        """Returns the axis with the most likely rates, given each row's hazard ratio."""
        expected = ratios @ self.expected_events(targets[:, 0].astype(float))
        expected, observed = total((expected, self.observed_events(targets).sum(axis=0)))
        rates = self.rates * (observed / expected)
        return dataclasses.replace(self, rates=tuple(float(f"{x:.7g}") for x in rates))

    def at(self, times: Sequence[float]) -> Self:
        """Returns the axis with other default times."""
        if not len(times) or not all(0 < x <= self.follow_up for x in times):
            raise ValueError(
                f"The times {', '.join(f'{x:g}' for x in times)} are not all within the follow-up of "
                f"the training rows. Choose times above 0 and up to {self.follow_up:g}, in the unit of "
                "the time column."
            )
        return dataclasses.replace(self, times=tuple(dict.fromkeys(map(float, times))))

    def expected_events(self, times: Any) -> Any:
        """Returns `[rows, intervals]`, the rates multiplied by the time spent in each interval."""
        starts, rates = (np.array([x], times.dtype) for x in (self.starts, self.rates))
        widths = np.diff(starts, append=starts.dtype.type(np.inf))
        return rates * (times[:, None] - starts).clip(0, widths)

    def observed_events(self, targets: Any) -> Any:
        """Returns `[rows, intervals]` bool, which marks the interval of each event."""
        intervals = (targets[:, :1] > np.array([self.starts[1:]], np.float32)).sum(axis=1)
        return (intervals[:, None] == np.arange(len(self.starts))[None]) & (targets[:, 1:] > 0)

    def loss(self, outputs: tuple[Any, Any], targets: jax.Array) -> jax.Array:
        """Returns each row's negative log-likelihood, without the terms that no model changes.

        It grows only linearly with an output that is far too high, so that large steps cannot explode.
        """
        shift = jax.lax.stop_gradient(outputs[1].max(axis=1, keepdims=True))
        scaled = (jnp.exp(outputs[1] - shift) * self.expected_events(targets[:, 0])).sum(axis=1)
        logarithm = shift[:, 0] + jnp.log(scaled + 1e-30)
        capped = jnp.minimum(logarithm, math.log(_MANY_EVENTS))
        observed = jnp.where(self.observed_events(targets), outputs[1], 0).sum(axis=1)
        return jnp.exp(capped) * (1 + logarithm - capped) - observed

    def risks(self, outputs: Any) -> Any:
        """Returns `[rows, times]`, the probability of an event by each of the default times."""
        xp = outputs.__array_namespace__()
        expected = self.expected_events(np.array(self.times, np.float32))
        return 1 - xp.exp(-xp.exp(xp.minimum(outputs, 50)) @ expected.T)


def c_index(outputs: tuple[Any, Any], targets: np.ndarray) -> float:
    """Returns Harrell's concordance. The hazards are proportional, so any interval ranks the rows."""
    events, times = targets[:, 1] > 0, targets[:, 0]
    concordant, comparable = histograms.pairs(outputs[1][:, 0], events, times, histograms.Pool())
    return concordant.sum() / comparable.sum() if comparable.any() else math.nan
