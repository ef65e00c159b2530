"""The settings that secure sums support. With any other, a site would send values of its own."""

from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax import algorithms
from ccl_jax.algorithms import Method
from ccl_jax.network import Network
from ccl_jax.training.objective import Objective

FEWEST_SITES = 3
"""With two sites, each could subtract its own values from the total."""


class Obstacle(NamedTuple):
    """A setting that excludes secure sums, as a noun phrase, and its fix, as an instruction."""

    cause: str
    fix: str


SWITCHED_OFF = Obstacle(
    "--nosecure_sums, or a run that began without masks", "start a new run with the default masks"
)


def obstacles_of_sites(count: int) -> list[Obstacle]:
    """Returns an obstacle if a total of so few sites would reveal their values."""
    if count >= FEWEST_SITES:
        return []
    return [Obstacle(f"fewer than {FEWEST_SITES} sites", "add a site")]


def obstacles_of_step(
    method: Method | None, network: Network, objective: Objective, gossip_batch_stats: bool
) -> list[Obstacle]:
    """Returns the settings with which a step sends messages that cannot be secure sums."""
    options = {
        "--compression": network.compressor is not None,
        "--local_steps": network.local_steps > 1,
        "--merge_at": network.average_from is not None,
        "--gossip_batch_stats": gossip_batch_stats,
        "--measure_heterogeneity": objective.measure,
        # A restarted site could not recover its class counts.
        "--logit_adjustment": bool(objective.logit_adjustment),
    }
    obstacles = [Obstacle(name, f"remove {name}") for name, is_set in options.items() if is_set]
    if objective.weights:
        obstacles.append(Obstacle("CCL or another feature loss", "remove the feature losses"))
    if method is None or method.build is not algorithms.tree_all_reduce.tree_all_reduce:
        cause = "this algorithm" if method is None else f"the algorithm {method.name}"
        fix = "use the algorithm tree-all-reduce or the recommended preset"
        obstacles.insert(0, Obstacle(cause, fix))
    return obstacles


def require(obstacles: Sequence[Obstacle]) -> None:
    """Raises ValueError if secure sums were requested, but there is an obstacle."""
    for cause, fix in obstacles:
        raise ValueError(
            f"--secure_sums is impossible with {cause}, because the other sites would see the values of "
            f"single sites. Remove --secure_sums, or {fix}."
        )


def require_for_shared_noise(obstacles: Sequence[Obstacle]) -> None:
    """Raises ValueError if sites would share the noise, but cannot mask their sums."""
    if obstacles:
        causes, fixes = (" and ".join(x) for x in zip(*obstacles, strict=True))
        raise ValueError(
            f"Shared noise is impossible with {causes}, because the other sites would see a site's "
            f"values with only its share of the noise. Use full noise, or {fixes}."
        )


def check_sites(count: int) -> None:
    """Raises ValueError if a total of so few sites would reveal their values."""
    require(obstacles_of_sites(count))


def check_model_state(unaveraged: Sequence[str]) -> None:
    """Raises ValueError if the model state has leaves that depend on a batch and are not averaged."""
    for name in unaveraged:
        raise ValueError(
            f"The model state {name} depends on the batch, but cannot be averaged, so secure sums do "
            "not cover it. Give it a floating-point or signed integer type, or pass --nosecure_sums "
            "at every site."
        )
