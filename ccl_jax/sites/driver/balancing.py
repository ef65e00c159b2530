"""Chooses the batch sizes of real sites from their speeds, for --site_batch_size=auto.

If any site asks for it, all sites time their compiled steps before the run begins, and add the times to
their entries of the roster. The sizes follow from the agreed roster, so they never change, and a site
that has lost its directory finds the same size again. The timed steps use no data and send nothing.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.data import floor, site_batches
from ccl_jax.sites._transport import frames
from ccl_jax.sites.driver import bottleneck
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.task import Task

# A round outlasts the pauses of a throttled process, and the median ignores two disturbed rounds.
_ROUNDS, _ROUND_SECONDS = 5, 0.3

# On a busy machine, the times of equal sites have differed by a factor of 1.6.
_NOISE_FACTOR = 2

Roster = Sequence[Mapping[str, Any]]


class Speed(NamedTuple):
    """The public numbers from which the sizes are chosen.

    Attributes:
      gradient_seconds: The part of the site's step that depends on the batch size.
      fixed_seconds: The rest of its step, without messages.
      batch_size: The length of the batches that it has timed.
      per_step: That of its `Contribution`.
      min_sites: The smallest group for which it requires the floor of masked totals, or 0 for none.
    """

    gradient_seconds: float
    fixed_seconds: float
    batch_size: int
    per_step: int
    min_sites: int

    @property
    def seconds(self) -> float:
        """The time of a step."""
        return self.gradient_seconds + self.fixed_seconds


def is_valid_speed(value: Any) -> bool:
    """Whether a value from another site has the fields of a `Speed`."""
    types = dict(zip(Speed._fields, (float, float, int, int, int), strict=True))
    return frames.has_fields(value, types) and all(0 <= x < 2**31 for x in value.values())


def measure(task: Task, connection: Connection) -> Speed:
    """Times the step of this site."""
    steps = task.step.trial_steps(task.initial_state())
    next(steps)  # The first step allocates memory, and may initialize the optimizer.
    rounds = []
    for _ in range(_ROUNDS):
        end, times = time.monotonic() + _ROUND_SECONDS, [next(steps)]
        while time.monotonic() < end:
            times.append(next(steps))
        rounds.append(np.mean(times, axis=0))
    gradient, fixed = np.median(rounds, axis=0).round(6).tolist()
    has_floor = connection.secure_sums and not connection.trusts_peers
    min_sites = int(connection.min_sites or len(connection.entries)) if has_floor else 0
    return Speed(gradient, fixed, task.site_batch_size, task.contribution(0).per_step, min_sites)


def sizes(roster: Roster, batch_size: int) -> list[int]:
    """Returns the size of each site that has asked for one, and `batch_size` for the others."""
    speeds = [Speed(**entry["speed"]) for entry in roster]
    fastest = min((x.seconds for x in speeds if x.batch_size == batch_size), default=0.0)
    slow_seconds = max(_NOISE_FACTOR * fastest, fastest + bottleneck.NOTABLE_SECONDS)
    # If a site keeps its batch, its whole step is a fixed time, which the others need not undercut.
    times = [
        (speed.gradient_seconds, speed.fixed_seconds)
        if entry.get("balances") and speed.seconds > slow_seconds
        else (0.0, max(speed.seconds, fastest))
        for entry, speed in zip(roster, speeds, strict=True)
    ]
    groups = [speed.min_sites for speed in speeds if speed.min_sites]
    agents = np.array([entry["facts"]["agents"] for entry in roster])

    def keeps_floor(sizes: list[int]) -> bool:
        counts = np.minimum([speed.per_step for speed in speeds], agents * sizes).tolist()
        return not groups or floor.holds(counts, absent=max(0, len(roster) - min(groups)))

    gradient_seconds, fixed_seconds = np.transpose(times)
    return site_batches.balanced_sizes(batch_size, gradient_seconds, fixed_seconds, keeps_floor)


def choose(task: Task, roster: Roster, site: int, stored: int | None) -> tuple[int, str]:
    """Returns the size of a site that has passed "auto", and a note; `stored` is its earlier size."""
    whole = "This site keeps whole batches"
    if task.is_private:
        return task.batch_size, f"{whole}, because differential privacy fixes the sampling."
    if stored or not roster[site].get("balances") or not all("speed" in x for x in roster):
        size = stored or task.batch_size
        return size, f"This site keeps its batch size of {size}; only a new run measures speeds."
    size = sizes(roster, task.batch_size)[site]
    if size < task.batch_size and not task.remedies.keeps_objective():
        return task.batch_size, f"{whole}, because a smaller one would change the objective."
    seconds = [Speed(**entry["speed"]).seconds for entry in roster]
    own, fastest = bottleneck.duration(seconds[site]), bottleneck.duration(min(seconds))
    choice = whole if size == task.batch_size else f"This site takes batches of {size}"
    return size, f"{choice}. A whole batch takes {own} here, and {fastest} at the fastest site."
