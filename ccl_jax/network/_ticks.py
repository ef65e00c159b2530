"""The times of asynchronous events, as int32 ticks after the last event of the previous step.

Integers keep ties exact, and their rounding does not depend on the processor. But 31 bits cannot hold
both the step of a fast agent and that of one that is a million times slower. In such a run, a time has
a second number, its laps, and stands for `ticks + laps * _LAP`. The ticks of a time with laps lie beyond
the horizon at which a step ends, so a step can order its events by their ticks alone.
"""

import dataclasses
import math
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np

NEVER = 2**31 - 1

_LAP = 2**28
_MAX_LAPS = 2**30
# Without laps, the longest duration has at most this many digits.
_MOST_DIGITS = 8
# The shortest interval between two events of an agent has at least this many.
_FEWEST_DIGITS = 5

Times = Mapping[str, jax.Array]


@dataclasses.dataclass(frozen=True)
class Scale:
    """The unit of all times of a run, and whether they need laps."""

    seconds_per_tick: float
    has_laps: bool

    @classmethod
    def between(cls, shortest_seconds: float, longest_seconds: float) -> "Scale":
        """Returns a scale that resolves the shortest interval, and holds the longest duration."""
        coarse = math.ceil(math.log10(longest_seconds)) - _MOST_DIGITS
        fine = math.floor(math.log10(shortest_seconds)) + 1 - _FEWEST_DIGITS
        return cls(10.0 ** min(coarse, fine), has_laps=fine < coarse)

    @property
    def horizon(self) -> int:
        """The ticks before which a step ends. Adding a duration to them does not overflow."""
        return 2 * _LAP if self.has_laps else 4 * _LAP

    def durations(self, seconds: np.ndarray | float, at_least: int = 0) -> jax.Array:
        """Returns `[..., 2]` int32, the ticks and the laps of some durations."""
        # Nobody simulates 10**13 steps, so longer durations need not be told apart.
        ticks = np.round(np.asarray(seconds) / self.seconds_per_tick).clip(
            at_least, _MAX_LAPS * _LAP
        )
        laps = np.maximum((ticks - self.horizon) // _LAP, 0)
        return jnp.asarray(np.stack([ticks - laps * _LAP, laps], axis=-1), jnp.int32)

    def seconds(self, ticks: jax.Array, laps: jax.Array | int = 0) -> jax.Array:
        """Converts a duration to float32 seconds."""
        total = ticks.astype(jnp.float32) + jnp.asarray(laps, jnp.float32) * np.float32(_LAP)
        # A division by a whole number rounds correctly, unlike a multiplication by 1e-8.
        return total / np.float32(1 / self.seconds_per_tick)

    def fewest_laps(self, times: Times, laps: Times) -> jax.Array:
        """Returns the laps of the first of the times that lie beyond the horizon."""
        are_far = {name: (x >= self.horizon) & (x != NEVER) for name, x in times.items()}
        return jnp.stack([jnp.where(are_far[k], laps[k], _MAX_LAPS).min() for k in times]).min()

    def from_origin(
        self, times: Times, laps: Times | None, ticks: jax.Array, whole_laps: jax.Array | int = 0
    ) -> tuple[Times, Times | None]:
        """Counts times and their laps from a later origin, so that they never overflow."""
        new_times, new_laps = {}, {}
        for name, old in times.items():
            new = old - ticks
            if laps is not None:
                # A time whose laps are fewer than those that have passed is long ago.
                left = laps[name] - whole_laps
                spent = jnp.minimum(left, -((new - self.horizon) // _LAP)).clip(0)
                new = jnp.where(left < 0, -self.horizon, new + spent * _LAP)
                new_laps[name] = left.clip(0) - spent
            new_times[name] = jnp.where(old == NEVER, NEVER, jnp.maximum(new, -self.horizon))
        return new_times, None if laps is None else new_laps
