"""Decides how a method recovers from a lost site. A method that declares nothing waits for it."""

from collections.abc import Mapping
from typing import Any

from ccl_jax.algorithms import Method, capabilities, diloco
from ccl_jax.network import Faults, Network


def tolerates_loss(
    method: Method | None, hyperparameters: Mapping[str, Any], network: Network
) -> bool:
    """Whether the method stays correct if messages are lost in one direction, as in a real failure."""
    if method is None or method.capabilities is None:
        return False
    if method.capabilities.keeps_sums or method.capabilities.how == "average":
        return False
    # A push-sum sender would need to know which of its messages have arrived.
    if network.compressor or network.average_from is not None or method.stochastic != "row":
        return False
    lossy = Network(network.topology, faults=Faults(drop=0.5, one_way=True))
    try:
        capabilities.check_network(method, lossy, **hyperparameters)
    except ValueError:
        return False
    return True


def has_common_state(method: Method | None, local_steps: int) -> bool:
    """Whether all sites hold the same state after each exchange, so that any can replace another."""
    if method is None or method.capabilities is None:
        return False
    is_synchronous = method.capabilities.averages_every_step and local_steps == 1
    return is_synchronous or method.build is diloco.diloco
