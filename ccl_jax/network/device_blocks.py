"""Blocks: which agents a device holds, and how it comes by the values of the others.

The agents axis is cut into equal blocks, one a device. A step works on its block; where it needs
values of agents on other devices it collects them into a buffer: all of them (all-gather), or, where
the graph is sparse, only those that some edge needs, each device passing rows to the device `shift`
places on (ppermute). Both are computed from the graph, and the one that moves fewer bytes is taken.

With one block that holds everybody, nothing moves.
"""

import contextvars
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import lowering
from ccl_jax.graphs.topology import Topology

PyTree = Any

AXIS = "agents"

HOLDS_BLOCKS = contextvars.ContextVar("holds_blocks", default=False)
"""Whether each device is known to hold a block of agents. A user's own pmap may map anything."""


def on_blocks(step: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a step that sets `HOLDS_BLOCKS` while it is traced."""

    @functools.wraps(step)
    def marked_step(*arguments: Any) -> Any:
        token = HOLDS_BLOCKS.set(True)
        try:
            return step(*arguments)
        finally:
            HOLDS_BLOCKS.reset(token)

    return marked_step


class Shift(NamedTuple):
    """Rows that devices pass to the device a fixed number of places on, where an edge needs some.

    Attributes:
      rows: `[devices, count]` int32: which of its own rows each device passes on; padding repeats
        its row 0.
      pairs: Which devices pass rows to which.
    """

    rows: np.ndarray
    pairs: Sequence[tuple[int, int]]


class Schedule(NamedTuple):
    """How the buffer of every device is filled.

    Attributes:
      devices: Number of blocks.
      shifts: What is passed; None for an all-gather.
      place: `[devices, agents]` int32: the row of each agent; 0 for agents that are not there.
    """

    devices: int
    shifts: Sequence[Shift] | None
    place: np.ndarray

    @property
    def rows_moved(self) -> int:
        """The number of rows that each device receives."""
        agents = self.place.shape[1]
        if self.shifts is None:
            return agents - agents // self.devices
        return sum(shift.rows.shape[1] for shift in self.shifts)


def make_schedule(topology: Topology, devices: int, sites: bool = False) -> Schedule:
    """The cheaper of an all-gather and passing what edges need, over all rounds of a graph.

    Args:
      topology: The graph.
      devices: Number of blocks.
      sites: Whether nothing must come to devices that no edge leads to.

    Raises:
      ValueError: The agents cannot be divided evenly among the devices.
    """
    agents = topology.agents
    if devices < 1 or agents % devices:
        raise ValueError(
            f"{agents} agents cannot be divided evenly among {devices} devices. Use a number of "
            f"devices that divides {agents}."
        )
    passed = _passing(topology, devices)
    gathered = Schedule(devices, None, np.tile(np.arange(agents, dtype=np.int32), (devices, 1)))
    return passed if sites or passed.rows_moved < gathered.rows_moved else gathered


class Block:
    """The agents that this device holds; made inside the step.

    Args:
      schedule: How values are collected; with one device nothing is.

    Attributes:
      ids: `[block]` int32, the agents here.
      place: `[agents]` int32, the row of each agent in what `collect` returns.
    """

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        size = schedule.place.shape[1] // schedule.devices
        here = jax.lax.axis_index(AXIS) if schedule.devices > 1 else 0
        self._here = here
        self.ids = here * size + jnp.arange(size, dtype=jnp.int32)
        self.place = jnp.asarray(schedule.place)[here]

    def own(self, tree: PyTree) -> PyTree:
        """The rows of the agents here, of values as receivers know them. Only a site holds others."""
        return tree

    def collect(self, tree: PyTree) -> PyTree:
        """`[block, ...]` here -> `[buffer, ...]` with the rows that agents here need, leaf by leaf.

        All leaves of a dtype cross together: a network has many small ones, and each crossing costs
        more to start than to move.
        """
        schedule = self._schedule
        if schedule.devices == 1:
            return tree
        if schedule.shifts is None:
            return self.all_gather(tree)
        received = [self._receive(shift, tree) for shift in schedule.shifts]
        return jax.tree.map(lambda *parts: jnp.concatenate(parts), tree, *received)

    def all_gather(self, tree: PyTree) -> PyTree:
        """Returns the rows of all agents, `[agents, ...]`, for leaves `[block, ...]`."""
        if self._schedule.devices == 1:
            return tree
        return _together(lambda x: jax.lax.all_gather(x, AXIS, tiled=True), tree)

    def _receive(self, shift: Shift, tree: PyTree) -> PyTree:
        """What another device passes on to this one."""
        rows = jnp.asarray(shift.rows)[self._here]
        passed = jax.tree.map(lambda x: x[rows], tree)
        return _together(lambda x: jax.lax.ppermute(x, AXIS, shift.pairs), passed)

    def mean(self, x: jax.Array) -> jax.Array:
        """The mean over all agents of `[block, ...]`."""
        mean = x.mean(axis=0)
        return mean if self._schedule.devices == 1 else jax.lax.pmean(mean, AXIS)

    def sum(self, tree: PyTree) -> PyTree:
        """Returns the sum over all agents of every leaf `[block, ...]`."""
        sums = jax.tree.map(lambda x: x.sum(axis=0, dtype=x.dtype), tree)
        return sums if self._schedule.devices == 1 else jax.lax.psum(sums, AXIS)


def _together(move: Callable[[jax.Array], jax.Array], tree: PyTree) -> PyTree:
    """Moves leaves `[rows, ...]` as one buffer per dtype; `move` may change the number of rows."""
    leaves, structure = jax.tree.flatten(tree)
    moved = list(leaves)
    for dtype in dict.fromkeys(x.dtype for x in leaves):
        places = [place for place, x in enumerate(leaves) if x.dtype == dtype]
        flat = [leaves[place].reshape(len(leaves[place]), -1) for place in places]
        widths = [x.shape[1] for x in flat]
        parts = lowering.split_columns(move(jnp.concatenate(flat, axis=1)), widths)
        for place, part in zip(places, parts, strict=True):
            moved[place] = part.reshape(len(part), *leaves[place].shape[1:])
    return jax.tree.unflatten(structure, moved)


def _passing(topology: Topology, devices: int) -> Schedule:
    """Device d needs the rows of all agents that its own agents ever receive from or send to."""
    agents, size = topology.agents, topology.agents // devices
    receivers, senders = topology.sparse.incoming.pairs.T
    needed: np.ndarray = np.zeros((devices, agents), bool)
    needed[receivers // size, senders] = needed[senders // size, receivers] = True
    # By the device that needs a row, the device that holds it, and its number there.
    needed = needed.reshape(devices, devices, size)
    place = np.zeros(needed.shape, np.int32)
    place[range(devices), range(devices)] = np.arange(size)

    shifts, filled = [], size
    for distance in range(1, devices):
        pairs = [(d, (d + distance) % devices) for d in range(devices)]
        passed = {pair: np.flatnonzero(needed[pair[::-1]]) for pair in pairs}
        rows = np.zeros((devices, max(map(len, passed.values()))), np.int32)
        for (source, target), numbers in passed.items():
            rows[source, : len(numbers)] = numbers
            place[target, source, numbers] = filled + np.arange(len(numbers))
        if rows.size:
            shifts.append(Shift(rows, [pair for pair in pairs if len(passed[pair])]))
            filled += rows.shape[1]
    return Schedule(devices, shifts, place.reshape(devices, agents))
