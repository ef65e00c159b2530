"""The settings of a run's network, as its user writes them."""

import dataclasses

from ccl_jax import graphs, ranges
from ccl_jax.network import compression as compressions
from ccl_jax.settings import NETWORK, in_group, listed

setting = in_group(NETWORK)


@dataclasses.dataclass(frozen=True)
class NetworkSettings:
    """The graph, what its messages go through and what fails."""

    agents: int = setting(16, "number of agents", ranges.at_least(1))
    topology: str = setting(
        "ring", "communication graph; `python -m experiments.topologies` lists all"
    )
    weights: str = setting("uniform", f"mixing weights: {listed(graphs.WEIGHTS)}")
    compression: str = setting(
        "none",
        f"message compression: {listed(compressions.NAMES)}:FRACTION; top-k needs a small "
        "--gossip_rate: start at the fraction, or at 3 times it with choco-sgd and dsgd",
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
