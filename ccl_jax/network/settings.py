"""The settings of a run's network, as its user writes them."""

import dataclasses

from ccl_jax import graphs
from ccl_jax._core import limits, ranges
from ccl_jax._core.settings import AUTO, NETWORK, in_group, listed
from ccl_jax.network import compression as compressions
from ccl_jax.network.speeds import Speeds

setting = in_group(NETWORK)

# `Speeds.for_agents` checks the values, because it knows the number of agents.
_PER_AGENT = ranges.Range("a number, or one number per agent, separated by commas", lambda _: True)
_LATENCY = ranges.Range("a number, or the path of a CSV file of links", lambda _: True)

SPEED_SETTINGS = ("seconds_per_step", "bandwidth_mbps", "latency_ms")


@dataclasses.dataclass(frozen=True)
class NetworkSettings:
    """The graph, what its messages go through and what fails."""

    agents: int = setting(16, "number of agents", ranges.between(1, limits.DENSE_AGENTS))
    topology: str = setting(
        "ring", "communication graph; `python -m experiments.topologies` lists all"
    )
    weights: str = setting(
        AUTO,
        f"mixing weights: {listed(graphs.WEIGHTS)}; auto: uniform, or metropolis on an undirected "
        "graph with unequal degrees",
    )
    compression: str = setting(
        "none",
        f"message compression: {listed(compressions.NAMES)}:FRACTION, or a registered compressor",
    )
    drop: float = setting(0.0, "probability that a link drops its messages in a step")
    drop_burst: float | None = setting(
        None, "mean length of a link failure in steps; default: independent steps"
    )
    drop_one_way: bool = setting(False, "with --drop, each direction of a link fails independently")
    offline: str | None = setting(
        None,
        "fraction of time that agents are offline and mean length in steps, SHARE:LENGTH, for "
        "example 0.1:20",
    )
    straggle: str | None = setting(
        None,
        "probability of stale messages and their age in exchanges, PROBABILITY:ROUNDS, for example "
        "0.2:3",
    )
    seconds_per_step: float | str | None = setting(
        None,
        "modelled time that an agent computes per step, including feature losses; one value, or a "
        "comma-separated list by agent; default: none. Any of the three speeds adds modelled_seconds "
        "to the results",
        _PER_AGENT,
        keyword_only=True,
    )
    bandwidth_mbps: float | str | None = setting(
        None,
        "modelled Mbit/s of an agent in each direction; one value, or a comma-separated list by "
        "agent; default: unlimited",
        _PER_AGENT,
        keyword_only=True,
    )
    latency_ms: float | str | None = setting(
        None,
        "modelled one-way latency of a message; one value, or a CSV file with the columns a, b and "
        "latency_ms; default: none",
        _LATENCY,
        keyword_only=True,
    )
    budget_seconds: float | None = setting(
        None,
        "train for this many modelled seconds. --epochs then counts equal periods of the run, and "
        "the data repeat as often as they fit",
        ranges.POSITIVE,
        keyword_only=True,
    )
    site_batch_size: str | None = setting(
        None,
        "auto: slow agents compute a random part of each batch, so that all steps take about the "
        "same time; requires --seconds_per_step; default: whole batches",
        ranges.Range(f"{AUTO} in a simulated run", lambda x: x == AUTO),
        keyword_only=True,
    )
    optimizer_share: float | None = setting(
        None,
        "with --site_batch_size, the share of --seconds_per_step that a smaller batch does not "
        "shorten; default: the share that the optimizer takes with ResNet-8",
        ranges.Range("a number from 0 to 1", lambda x: 0 <= x <= 1),
        keyword_only=True,
    )

    def speeds(self) -> Speeds | None:
        """Returns the speeds of the agents and links, or None if none of them is set."""
        given = {name: x for name in SPEED_SETTINGS if (x := getattr(self, name)) is not None}
        return Speeds(**given) if given else None
