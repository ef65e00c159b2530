"""The settings that secure sums support. With any other, a site would send values of its own."""

from collections.abc import Sequence

from ccl_jax.algorithms import Method, tree_all_reduce
from ccl_jax.network import Network
from ccl_jax.training.objective import Objective

FEWEST_SITES = 3
"""With two sites, each could subtract its own values from the total."""


def check_sites(count: int) -> None:
    """Raises ValueError if a total of so few sites would reveal their values."""
    if count < FEWEST_SITES:
        raise ValueError(
            f"--secure_sums requires at least {FEWEST_SITES} sites, but there are {count}. With two, "
            "each can subtract its own values from the total. Add one, or use differential privacy."
        )


def check(
    method: Method | None, network: Network, objective: Objective, gossip_batch_stats: bool
) -> None:
    """Raises ValueError unless all messages of a step can be secure sums."""
    if method is None or method.build is not tree_all_reduce.tree_all_reduce:
        raise ValueError(
            "--secure_sums requires the algorithm tree-all-reduce, because other algorithms send the "
            "values of single sites. Use that algorithm, or the recommended preset."
        )
    check_sites(network.topology.agents)
    problems = {
        "--compression": network.compressor is not None,
        "--local_steps": network.local_steps > 1,
        "--merge_at": network.average_from is not None,
        "--gossip_batch_stats": gossip_batch_stats,
        "--measure_heterogeneity": objective.measure,
        "CCL or another feature loss": bool(objective.weights),
    }
    for option in (option for option, is_set in problems.items() if is_set):
        raise ValueError(
            f"--secure_sums cannot be combined with {option}, whose messages cannot be masked. "
            "Remove one of the two."
        )
    if objective.logit_adjustment:
        raise ValueError(
            "--secure_sums cannot be combined with --logit_adjustment, because a restarted site could "
            "not recover its class counts. Remove --logit_adjustment."
        )


def check_model_state(unaveraged: Sequence[str]) -> None:
    """Raises ValueError if the model state has leaves that depend on a batch and are not averaged."""
    for name in unaveraged:
        raise ValueError(
            f"The model state {name} depends on the batch, but cannot be averaged, so secure sums do "
            "not cover it. Give it a floating-point or signed integer type."
        )
