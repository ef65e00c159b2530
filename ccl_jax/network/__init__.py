"""The network: all that agents can say to each other, what it costs, and what goes wrong with it."""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.network.clock import Clock
    from ccl_jax.network.faults import Faults
    from ccl_jax.network.memory import Memory
    from ccl_jax.network.messages import Message
    from ccl_jax.network.network import Network
    from ccl_jax.network.round import Round
    from ccl_jax.network.speeds import Speeds
    from ccl_jax.network.traffic import Traffic

    # isort: split
    # For other packages of this project.
    from ccl_jax.network import _custom_compressor as custom_compressor
    from ccl_jax.network import _events as events
    from ccl_jax.network import _link_file as link_file
    from ccl_jax.network import _link_table as link_table
    from ccl_jax.network._layouts import Layout
    from ccl_jax.network._layouts import guess as guess_layout
    from ccl_jax.network._links import Links, graph_rows
    from ccl_jax.network._outline import OutlineNetwork
    from ccl_jax.network._piecewise import Piecewise
    from ccl_jax.network._sum_plan import (
        Plan,
        Summand,
        make_plan,
        summands_of,
        undivided_plan,
    )
    from ccl_jax.network._tree_sums import Division, Leaves

__all__ = ["Clock", "Faults", "Message", "Network", "Round", "Speeds", "Traffic"]

lazy.attach(
    __name__,
    optional=(
        "_custom_compressor",
        "_events",
        "_layouts",
        "_link_file",
        "_link_table",
        "_piecewise",
        "_tree_sums",
        "low_bit",
    ),
)
