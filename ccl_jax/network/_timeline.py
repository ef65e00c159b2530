"""The operations of a step in their order, which a `Round` records and a `Clock` replays.

The order is fixed when the step is traced. An operation refers to a column of the step's `Traffic`,
which holds the size of its messages and the number that each agent really sent in that step.
"""

import dataclasses

import jax

from ccl_jax.graphs.topology import Topology
from ccl_jax.network.speeds import Rates


@dataclasses.dataclass(frozen=True)
class Compute:
    """Every agent that is online computes for its `seconds_per_step`."""


@dataclasses.dataclass(frozen=True)
class Send:
    """Every agent sends a message to its neighbours; see `Round.send`."""

    name: str
    column: int
    after_mix: bool = True


@dataclasses.dataclass(frozen=True)
class GossipAgain:
    """A message is mixed and sent again, in each further gossip step."""

    name: str
    column: int


@dataclasses.dataclass(frozen=True)
class Wait:
    """Every agent waits for messages, either to mix them or to read them."""

    names: tuple[str, ...]
    mixes: bool


@dataclasses.dataclass(frozen=True)
class Reply:
    """Every agent answers the messages that it has read, and waits for the answers to its own."""

    column: int


@dataclasses.dataclass(frozen=True)
class AllReduce:
    """A ring all-reduce in the order of the agents' numbers."""

    column: int


@dataclasses.dataclass(frozen=True)
class ThroughHub:
    """Agents send to a hub, which answers when it has all of their messages."""

    column: int
    hub: int


@dataclasses.dataclass(frozen=True)
class TreeSum:
    """A sum along spanning trees.

    Attributes:
      columns: The column of each tree's share.
      roots: The root of each tree.
      parts: The number of parts into which each share is divided.
      resent: The position in `Timeline.resent_rounds`, or None if no messages are dropped.
    """

    columns: tuple[int, ...]
    roots: tuple[int, ...]
    parts: int
    resent: int | None = None


Operation = Compute | Send | GossipAgain | Wait | Reply | AllReduce | ThroughHub | TreeSum


@dataclasses.dataclass(frozen=True)
class Program:
    """The part of a timeline that is the same in every step.

    Attributes:
      operations: The operations in their order.
      topology: The graph.
      rates: The speeds of the agents and links.
      gossip_steps: The number of gossip rounds per mix.
      staleness: The age of a straggler's messages in gossip rounds; 0 without stragglers.
    """

    operations: tuple[Operation, ...]
    topology: Topology
    rates: Rates
    gossip_steps: int = 1
    staleness: int = 0


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Timeline:
    """The information that a `Clock` needs about a step. Like all metrics, arrays are `[agents]`.

    Attributes:
      program: The operations.
      graph_round: The round of a time-varying graph in which the step begins.
      online: Whether each agent works in this step, which offline and unsampled agents do not.
      late: Whether each agent sends stale messages.
      resent_rounds: For each sum that can drop messages, the rounds that sending them again took.
      seconds: The duration of an asynchronous step, which has no operations to replay; otherwise None.
    """

    program: Program = dataclasses.field(metadata={"static": True})
    graph_round: jax.Array
    online: jax.Array
    late: jax.Array
    resent_rounds: tuple[jax.Array, ...] = ()
    seconds: jax.Array | None = None
