"""The network: all that agents can say to each other, what it costs, and what goes wrong with it."""

from ccl_jax.network.faults import Faults
from ccl_jax.network.memory import Memory
from ccl_jax.network.messages import Message
from ccl_jax.network.network import Network
from ccl_jax.network.round import Round
from ccl_jax.network.traffic import Traffic

# isort: split
# For other packages of this project; not part of the public API.
from ccl_jax.network._links import (
    Links,  # noqa: F401
    graph_rows,  # noqa: F401
)

__all__ = ["Faults", "Memory", "Message", "Network", "Round", "Traffic"]
