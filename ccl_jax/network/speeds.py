"""The speeds of agents and links, from which a run's time is modelled."""

import dataclasses
import math
import os
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from ccl_jax._core import ranges
from ccl_jax.network import _link_table

PerAgent = float | str | Sequence[float] | np.ndarray

_BANDWIDTH = ranges.Range("a number > 0", lambda x: x > 0)
_BYTES_PER_MEGABIT = 1e6 / 8


@dataclasses.dataclass(frozen=True, eq=False)
class Speeds:
    """How fast the agents compute and communicate. Anything that is not set takes no time.

    Pass it to `make_train_step`, and read the modelled time from a `Clock`. In an asynchronous
    algorithm, it also determines the order of events.

    Attributes:
      seconds_per_step: The time that an agent computes in one step, including feature losses and the
        optimizer. It is one value, or a sequence with one value per agent.
      bandwidth_mbps: The rate in Mbit/s at which an agent can send, and at which it can receive at the
        same time. It is one value, or a sequence with one value per agent.
      latency_ms: The one-way latency of a message in milliseconds. It is one value, a matrix
        `[sender, receiver]` with NaN for missing links, or the path of a CSV file or spreadsheet
        of links. Names in such a table are numbered in the order in which they first appear.

    Example:
      >>> speeds = ccl_jax.Speeds(seconds_per_step=[0.1, 0.1, 1.0], bandwidth_mbps=8, latency_ms=20)
      >>> speeds.for_agents(3).transfer_seconds(0, 1, size=500_000)
      0.5
    """

    seconds_per_step: PerAgent = 0.0
    bandwidth_mbps: PerAgent = math.inf
    latency_ms: float | str | os.PathLike[str] | Sequence[Sequence[float]] | np.ndarray = 0.0

    def for_agents(self, agents: int) -> "Rates":
        """Returns the checked values of all agents and links, in seconds and bytes.

        Raises:
          ValueError: If a value is out of range, a list has the wrong length, or the file of links
            cannot be read.
        """
        compute = _per_agent("seconds_per_step", self.seconds_per_step, agents, ranges.NOT_NEGATIVE)
        bandwidth = _per_agent("bandwidth_mbps", self.bandwidth_mbps, agents, _BANDWIDTH)
        links = _links(self.latency_ms, agents)
        return Rates(compute, bandwidth * _BYTES_PER_MEGABIT, links)


@dataclasses.dataclass(frozen=True, eq=False)
class Rates:
    """The result of `Speeds.for_agents`.

    Attributes:
      seconds_per_step: `[agents]`, the time of one step's computation.
      bytes_per_second: `[agents]`, the bandwidth in each direction.
      links: The latency and the bandwidth of each link.
    """

    seconds_per_step: np.ndarray
    bytes_per_second: np.ndarray
    links: "_link_table.LinkTable"

    def latency_seconds(self, sender: int, receiver: int) -> float:
        """Returns the one-way latency of a link, or raises ValueError if the table omits it."""
        latency_ms = float(self.links.latency_ms[sender, receiver])
        if math.isnan(latency_ms):
            raise ValueError(self.links.describe_missing(sender, receiver))
        return latency_ms / 1e3

    def link_bytes_per_second(self, sender: int, receiver: int) -> float:
        """Returns the bandwidth of the path between two agents, which may be infinite."""
        return float(self.links.bandwidth_mbps[sender, receiver]) * _BYTES_PER_MEGABIT

    def transfer_seconds(self, sender: int, receiver: int, size: float) -> float:
        """Returns the time to transmit `size` bytes if nothing else is sent, without the latency."""
        ends = self.bytes_per_second[[sender, receiver]].tolist()
        return size / min(*ends, self.link_bytes_per_second(sender, receiver))

    def check_links(self, links: Iterable[tuple[int, int]]) -> None:
        """Raises ValueError unless every pair of a sender and a receiver has a latency."""
        for sender, receiver in links:
            if sender != receiver:
                self.latency_seconds(sender, receiver)

    def describe(self) -> str:
        """Returns the speeds in words, so that a user can see what was assumed."""
        megabits = self.bytes_per_second / _BYTES_PER_MEGABIT
        bandwidth = (
            f"{_span(megabits)} Mbit/s" if np.isfinite(megabits).any() else "unlimited bandwidth"
        )
        return (
            f"{_span(self.seconds_per_step)} s of computation per step, {bandwidth} per agent, and "
            f"{_span(self.links.latency_ms)} ms of one-way latency{self.links.describe()}"
        )


def _span(values: np.ndarray) -> str:
    low, high = np.nanmin(values), np.nanmax(values)
    return f"{low:g}" if low == high else f"{low:g} to {high:g}"


def _per_agent(name: str, given: Any, agents: int, allowed: ranges.Range) -> np.ndarray:
    try:
        values = np.array(given.split(",") if isinstance(given, str) else given, float, ndmin=1)
    except (TypeError, ValueError):
        values = None
    if values is None or values.ndim > 1:
        raise ValueError(
            f"{name} is {given!r}. Pass one number, or one number per agent, separated by commas."
        )
    if len(values) not in (1, agents):
        raise ValueError(
            f"{name} has {len(values)} values, but there are {agents} agents. Pass one value for all "
            "agents, or one value per agent."
        )
    for value in values.tolist():
        ranges.check_range(name, value, allowed)
    return np.broadcast_to(values, agents)


def _links(latency_ms: Any, agents: int) -> "_link_table.LinkTable":
    if isinstance(latency_ms, _link_table.LinkTable):  # The trainer has matched its names.
        return latency_ms
    if isinstance(latency_ms, str | os.PathLike):
        return _link_table.read(os.fspath(latency_ms), agents)
    values = np.asarray(latency_ms, float)
    if values.shape not in ((), (agents, agents)):
        raise ValueError(
            f"latency_ms has the shape {values.shape}, but there are {agents} agents. Pass one number, "
            f"a matrix of the shape {(agents, agents)}, or the path of a CSV file of links."
        )
    for value in np.unique(values[~np.isnan(values)] if values.ndim else values).tolist():
        ranges.check_range("latency_ms", value, ranges.NOT_NEGATIVE)
    shape = (agents, agents)
    return _link_table.LinkTable(np.broadcast_to(values, shape), np.broadcast_to(math.inf, shape))
