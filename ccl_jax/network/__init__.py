"""The network: all that agents can say to each other, what it costs, and what goes wrong with it."""

from ccl_jax.network.clock import Clock
from ccl_jax.network.faults import Faults
from ccl_jax.network.memory import Memory
from ccl_jax.network.messages import Message
from ccl_jax.network.network import Network
from ccl_jax.network.round import Round
from ccl_jax.network.speeds import Speeds
from ccl_jax.network.traffic import Traffic

# isort: split
# For other packages of this project; not part of the public API.
from ccl_jax.network import _events as events  # noqa: F401
from ccl_jax.network import _link_file as link_file  # noqa: F401
from ccl_jax.network import _link_table as link_table  # noqa: F401
from ccl_jax.network import _replay as replay  # noqa: F401
from ccl_jax.network import _timeline as timeline  # noqa: F401
from ccl_jax.network._custom_compressor import CustomCompressor  # noqa: F401
from ccl_jax.network._graph_rows import graph_rows  # noqa: F401
from ccl_jax.network._layouts import Layout  # noqa: F401
from ccl_jax.network._layouts import guess as guess_layout  # noqa: F401
from ccl_jax.network._links import Links  # noqa: F401
from ccl_jax.network._outline import OutlineNetwork  # noqa: F401
from ccl_jax.network._piecewise import Piecewise  # noqa: F401
from ccl_jax.network._sum_plan import (
    Plan,  # noqa: F401
    Summand,  # noqa: F401
    make_plan,  # noqa: F401
    summands_of,  # noqa: F401
    undivided_plan,  # noqa: F401
)

__all__ = ["Clock", "Faults", "Memory", "Message", "Network", "Round", "Speeds", "Traffic"]
