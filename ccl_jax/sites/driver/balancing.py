"""Chooses the batch sizes and followers of real sites from their speeds, for --site_batch_size=auto.

If any site asks for it, all sites time their compiled steps before the run begins, and add the times to
their entries of the roster. The sizes follow from the agreed roster, so they never change, and a site
that has lost its directory finds the same size again. The timed steps use no data and send nothing.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from ccl_jax.data import site_batches
from ccl_jax.runs.storage import formats
from ccl_jax.sites._transport import frames
from ccl_jax.sites.driver import bottleneck
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.training import delegation
from ccl_jax.training.state import TrainState

# A round outlasts the pauses of a throttled process, and the median ignores two disturbed rounds.
_ROUNDS, _ROUND_SECONDS = 5, 0.3

# On a busy machine, the times of equal sites have differed by a factor of 1.6.
_NOISE_FACTOR = 2

# The links are not measured, so a site follows another only if that pays at 100 Mbit/s.
_ASSUMED_BYTES_PER_SECOND = 100e6 / 8

Roster = Sequence[Mapping[str, Any]]


class Speed(NamedTuple):
    """The public numbers from which the sizes are chosen.

    Attributes:
      gradient_seconds: The part of the site's step that depends on the batch size.
      fixed_seconds: The rest of its step, without messages.
      batch_size: The length of the batches that it has timed.
      follow_seconds: The time in which it could receive an update instead, or 0 if it cannot follow.
    """

    gradient_seconds: float
    fixed_seconds: float
    batch_size: int
    follow_seconds: float = 0.0

    @property
    def seconds(self) -> float:
        """The time of a step."""
        return self.gradient_seconds + self.fixed_seconds


def is_valid_speed(value: Any) -> bool:
    """Whether a value from another site has the fields of a `Speed`."""
    types = dict(zip(Speed._fields, (float, float, int, float), strict=True))
    fields = formats.site_speed(value)
    return frames.has_fields(fields, types) and all(0 <= x < 2**31 for x in fields.values())


def measure(step: SiteStep, state: TrainState, batch_size: int, may_follow: bool) -> Speed:
    """Times the step of this site, from an initial state whose memory it may reuse."""
    follow_seconds = 0.0
    if may_follow:
        size = delegation.bytes_per_step(state.params, lead=1)
        follow_seconds = bottleneck.NOTABLE_SECONDS + size / _ASSUMED_BYTES_PER_SECOND
    steps = step.trial_steps(state)
    del state  # Its memory is freed after the first step.
    next(steps)  # The first step allocates memory, and may initialize the optimizer.
    rounds = []
    for _ in range(_ROUNDS):
        end, times = time.monotonic() + _ROUND_SECONDS, [next(steps)]
        while time.monotonic() < end:
            times.append(next(steps))
        rounds.append(np.mean(times, axis=0))
    gradient, fixed = np.median(rounds, axis=0).round(6).tolist()
    return Speed(gradient, fixed, batch_size, follow_seconds)


def plan(roster: Roster, members: nx.Graph) -> delegation.Plan:
    """Returns which slow members follow which neighbours."""
    if not roster or not all("speed" in entry for entry in roster):
        return delegation.plan(dict.fromkeys(members, 0.0), [])
    speeds, slow = _speeds(roster), _slow_sites(roster)
    links = [
        (source, site, speeds[site].follow_seconds)
        for source, site in members.to_directed().edges
        if site in slow and speeds[site].follow_seconds
    ]
    return delegation.plan({site: speeds[site].fixed_seconds for site in members}, links)


def sizes(roster: Roster, graph: nx.Graph, batch_size: int) -> list[int]:
    """Returns the size of each site that has asked for one, and `batch_size` for the others."""
    speeds = _speeds(roster)
    fastest, slow, updates = _fastest(speeds), _slow_sites(roster), plan(roster, graph).seconds
    # If a site keeps its batch, its whole step is a fixed time, which the others need not undercut.
    times = [
        (x.gradient_seconds, updates[site]) if site in slow else (0.0, max(x.seconds, fastest))
        for site, x in enumerate(speeds)
    ]
    gradient_seconds, fixed_seconds = np.transpose(times)
    return site_batches.balanced_sizes(batch_size, gradient_seconds, fixed_seconds)


def choose(
    roster: Roster,
    graph: nx.Graph,
    site: int,
    batch_size: int,
    stored: int | None,
    keeps_objective: Callable[[], bool],
) -> tuple[int, str]:
    """Returns the size of a site that has passed "auto", and a note; `stored` is its earlier size."""
    whole = "This site keeps whole batches"
    if stored or not roster[site].get("balances") or not all("speed" in x for x in roster):
        size = stored or batch_size
        return size, f"This site keeps its batch size of {size}; only a new run measures speeds."
    size = sizes(roster, graph, batch_size)[site]
    if size < batch_size and not keeps_objective():
        return batch_size, f"{whole}, because a smaller one would change the objective."
    seconds = [speed.seconds for speed in _speeds(roster)]
    own, fastest = bottleneck.duration(seconds[site]), bottleneck.duration(min(seconds))
    choice = whole if size == batch_size else f"This site takes batches of {size}"
    return size, f"{choice}. A whole batch takes {own} here, and {fastest} at the fastest site."


def _speeds(roster: Roster) -> list[Speed]:
    return [Speed(**formats.site_speed(entry["speed"])) for entry in roster]


def _fastest(speeds: Sequence[Speed]) -> float:
    """Returns the shortest time of a step with the largest batch."""
    whole = max(speed.batch_size for speed in speeds)
    return min(speed.seconds for speed in speeds if speed.batch_size == whole)


def _slow_sites(roster: Roster) -> set[int]:
    """Returns the sites that have passed "auto", and are clearly slower than the fastest."""
    speeds = _speeds(roster)
    fastest = _fastest(speeds)
    limit = max(_NOISE_FACTOR * fastest, fastest + bottleneck.NOTABLE_SECONDS)
    return {k for k, x in enumerate(speeds) if roster[k].get("balances") and x.seconds > limit}
