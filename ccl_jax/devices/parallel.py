"""The same step over many devices and hosts.

The agents axis is cut into equal blocks, one for each device. The step of `ccl_jax.training` runs on
each block under the axis name "agents"; the network collects what crosses devices
(`ccl_jax.network.device_blocks`). By default this is `jax.jit` of `jax.shard_map`; `jax.pmap` is there
too and gives equal numbers. Where agents are few, several devices can share the batches of a block: a
second axis, which the compiler sees to. The devices may be those of several processes
(`ccl_jax.devices.hosts`). There `jax.pmap` cannot be called inside of a jitted step, and both forms are
jit of shard_map.

On a CPU agents are spread over virtual devices (`cpu_devices`).
"""

import functools
import os
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from ccl_jax import trees
from ccl_jax.devices import hosts, memory
from ccl_jax.network import device_blocks
from ccl_jax.network.device_blocks import AXIS

PyTree = Any
Step = Callable[..., tuple[PyTree, PyTree]]

FORMS = ("shard_map", "pmap")

BATCH = "batch"

# More virtual CPU devices take long to compile for.
MOST_CPU_DEVICES = 64


# What has been requested; another number in JAX's setting is the user's.
_requested = -1


def request_cpu_devices(count: int) -> None:
    """Asks for virtual CPU devices of this process; of no effect once JAX runs, or elsewhere.

    A number that the user has set stays: by JAX_NUM_CPU_DEVICES, by `jax.config`, or in XLA_FLAGS.
    """
    global _requested
    if _chosen_by() is not None:
        return
    try:
        jax.config.update("jax_num_cpu_devices", count)
        _requested = count
    except RuntimeError:  # JAX is running: what is there is what we use.
        # Where an earlier run has asked for another number, nobody has done anything wrong.
        if _requested == -1 and jax.default_backend() == "cpu":
            _say_too_few(jax.local_device_count(), count)


@functools.cache
def _say_too_few(there: int, wanted: int) -> None:
    """Says it once: several runs of a program may find JAX running."""
    if there < wanted:
        devices = f"{there} CPU device{'s' * (there > 1)}"
        hosts.note(
            f"note: JAX had started before this run, with {devices}. Training can be faster on "
            f"{wanted}; to use them, start Python with JAX_NUM_CPU_DEVICES={wanted}"
        )


def cpu_devices(agents: int, processes: int = 1) -> int:
    """On how many virtual CPU devices agents are trained fastest, a divisor of their number.

    That is one for each processor: agents on the same device come one after another.

    Args:
      agents: Number of agents.
      processes: Number of processes that share the agents.
    """
    here = memory.usable_cores()
    possible = [n for n in range(1, min(agents, MOST_CPU_DEVICES) + 1) if agents % n == 0]
    return next((n for n in possible if n >= here * processes), possible[-1])


def _chosen_by() -> str | None:
    """By what the user has set the number of CPU devices, if so."""
    if jax.config.values["jax_num_cpu_devices"] not in (-1, _requested):
        return "JAX_NUM_CPU_DEVICES"
    flag = "--xla_force_host_platform_device_count"
    return flag if flag in os.environ.get("XLA_FLAGS", "") else None


def _or_more() -> str:
    """What else helps where there are too few devices: a user's setting may limit them."""
    setting = _chosen_by() if jax.default_backend() == "cpu" else None
    return f", or set {setting} to another number" if setting else ""


def usable_devices(agents: int, batch_devices: int = 1) -> int:
    """The largest number of devices at hand, as many of each process, over which agents can be spread.

    Args:
      agents: Number of agents.
      batch_devices: Devices that share each agent's batch.

    Raises:
      ValueError: There is none.
    """
    here, processes = _devices_a_process(), hosts.count()
    possible = [
        d
        for d in range(processes, here * processes + 1, processes)
        if d % batch_devices == 0 and agents % (d // batch_devices) == 0
    ]
    if not possible:
        raise ValueError(
            f"{agents} agents with batch_devices {batch_devices} cannot be spread evenly over "
            f"{processes} processes of {here} devices. The number of devices must be batch_devices "
            f"x a divisor of {agents}, a multiple of {processes} and at most "
            f"{here * processes}{_or_more()}"
        )
    used, there = max(possible), here * processes
    if used < there and jax.default_backend() != "cpu":  # A CPU's are as many as we have asked for.
        hosts.note(
            f"note: using {used} of {there} devices, the most that {agents} agents spread over evenly; "
            "with batch_devices, several devices share an agent's batch"
        )
    return used


class Plan:
    """Where the agents are, and their batches.

    Args:
      devices: Number of devices, the same of each process: blocks of agents x batch_devices.
      form: "shard_map" or "pmap".
      batch_devices: Devices that share the batches of each block of agents. The compiler divides the
        batch axis among them, and sums over it stay sums over all of it.
      among: The devices to choose from. They need not be at hand for a program that is only compiled
        for them (`jax.experimental.topologies`). Default: those of all processes.

    Attributes:
      blocks: Number of blocks of agents.
      mesh: The devices, in an order of its own, which suits how they are wired.
      processes: Number of processes that have them.

    Raises:
      ValueError: The devices are not there or cannot be divided so, or the form is unknown or cannot
        do this.
    """

    def __init__(
        self,
        devices: int = 1,
        form: str = "shard_map",
        batch_devices: int = 1,
        *,
        among: Sequence[jax.Device] | None = None,
    ) -> None:
        if form not in FORMS:
            raise ValueError(f"spmd is {form!r}; it must be {' or '.join(FORMS)}")
        processes, here = (
            (hosts.count(), _devices_a_process()) if among is None else (1, len(among))
        )
        if form == "pmap" and batch_devices > 1:
            raise ValueError(
                f"spmd is 'pmap' and batch_devices is {batch_devices}; with pmap it must be 1. "
                "Remove --batch_devices, or use --spmd=shard_map."
            )
        if not 1 <= devices <= processes * here:
            raise ValueError(
                f"{devices} devices were requested, but {processes * here} are available. Use 1 to "
                f"{processes * here}{_or_more() if among is None else ''}"
            )
        for name, part in (("batch_devices", batch_devices), ("num_processes", processes)):
            if devices % part:
                raise ValueError(
                    f"{devices} devices cannot be divided by {name} {part}. Set --devices to a "
                    f"multiple of {part}."
                )
        self.devices = devices
        self.form = form
        self.batch_devices = batch_devices
        self.blocks = devices // batch_devices
        self.mesh = _mesh(
            (self.blocks, batch_devices),
            _of_each_process(devices // processes) if among is None else among[:devices],
        )
        self.processes = len({device.process_index for device in self.mesh.devices.flat})

    @property
    def platform(self) -> str:
        """What the devices are: "cpu", "gpu" or "tpu"."""
        return self.mesh.devices.flat[0].platform

    def wrap(self, step: Step) -> Step:
        """Turns a step of a block into a step of all agents.

        A loop of one's own has to wait for the results of a step now and then: with more than 32 steps
        under way on virtual CPU devices, all of XLA's threads can end up waiting for each other.

        Args:
          step: `step(state, batch, *shared) -> (state, metrics)` of a block. Leaves of the state are
            scalars or lead with the agents axis, those of the metrics all do. What is `shared`, if
            anything, every block is given whole.
        """
        if self.devices == 1:
            return step
        step = device_blocks.on_blocks(step)
        # Several processes cannot call jax.pmap inside of a jitted step. It is made of shard_map, too.
        if self.form == "shard_map" or self.processes > 1:
            return self._shard_map(step)
        return self._pmap(step)

    def put(self, tree: PyTree) -> PyTree:
        """Spreads stacked leaves over the devices; what has no agents axis goes to all of them.

        With several processes each gives the whole tree, and keeps its part.
        """
        if self.devices == 1:
            return tree
        return jax.tree.map(self._place, tree, _specs(tree))

    def expected(self, tree: PyTree) -> PyTree:
        """Shapes, dtypes and places of what `put` gives a program: to compile it without the values."""

        def describe(x: Any, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            sharding = NamedSharding(self.mesh, spec)
            return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

        return jax.tree.map(describe, tree, _specs(tree))

    def replicate(self, tree: PyTree) -> PyTree:
        """Gives every device a copy; virtual ones of a CPU share it."""
        return tree if self.devices == 1 else self.copy_to_all(tree)

    def copy_to_all(self, tree: PyTree) -> PyTree:
        """Like `replicate`, but also puts the arrays on a mesh of one device."""
        return jax.tree.map(lambda x: self._place(x, PartitionSpec()), tree)

    def on_mesh(self, tree: PyTree) -> PyTree:
        """Stacked leaves where the mesh has them, also if it is of one device; copies what must move."""
        if hosts.count() > 1:
            return jax.tree.map(lambda x: self._place(x, PartitionSpec(AXIS)), tree)
        return jax.device_put(tree, NamedSharding(self.mesh, PartitionSpec(AXIS)))

    def each(self, values: np.ndarray) -> jax.Array:
        """Gives every device an equal part of `[devices n]` integers, blocks of agents first."""
        return self._place(values.astype(np.int32), PartitionSpec((AXIS, BATCH)))

    def fetch(self, tree: PyTree) -> PyTree:
        """NumPy copies of whole arrays, on every host."""
        return jax.device_get(hosts.whole(tree))

    def begin_fetch(self, tree: PyTree) -> PyTree:
        """Begins to copy whole arrays to the host and does not wait; `jax.device_get` then does."""
        tree = hosts.whole(tree)
        for leaf in jax.tree.leaves(tree):
            leaf.copy_to_host_async()
        return tree

    def agents_here(self, agents: int) -> np.ndarray | None:
        """The agents whose data this process needs, in increasing order; None: it is the only one."""
        if hosts.count() == 1:
            return None
        sharding = NamedSharding(self.mesh, PartitionSpec(AXIS))
        blocks = sharding.addressable_devices_indices_map((agents,)).values()
        return np.unique(np.concatenate([np.arange(agents)[block] for block in blocks]))

    def items(self, shapes: PyTree, axis: int = 0) -> PyTree:
        """What a program that is compiled has to expect of `put_items`.

        Args:
          shapes: `jax.ShapeDtypeStruct` leaves, with all agents.
          axis: The agents axis of all leaves.
        """
        if hosts.count() == 1:
            return shapes
        spread = self._over_agents(axis)
        return jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=spread), shapes
        )

    def put_items(self, items: PyTree, axis: int = 0) -> PyTree:
        """Hands over items of a feed, of which every process has those of its own agents.

        Args:
          items: NumPy leaves.
          axis: The agents axis of all leaves.
        """
        if hosts.count() == 1:
            return items
        spread = self._over_agents(axis)
        return jax.tree.map(lambda x: jax.make_array_from_process_local_data(spread, x), items)

    def _over_agents(self, axis: int) -> NamedSharding:
        return NamedSharding(self.mesh, PartitionSpec(*[None] * axis, AXIS))

    def _place(self, x: jax.Array | np.ndarray, spec: PartitionSpec) -> jax.Array:
        sharding, is_key = (
            NamedSharding(self.mesh, spec),
            jnp.issubdtype(x.dtype, jax.dtypes.prng_key),
        )
        if hosts.count() == 1:
            if self.platform == "cpu" and not is_key and _is_on_one_device(x):
                # JAX copies its own arrays and compiles a program for each shape, unlike for NumPy's.
                x = np.asarray(x)
            return jax.device_put(x, sharding)
        if isinstance(x, jax.Array) and not x.is_fully_addressable:
            return x  # It is there already, and no process can read all of it.
        if is_key:
            data = self._place(jax.random.key_data(x), spec)
            return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
        values = np.asarray(x)
        return jax.make_array_from_callback(x.shape, sharding, lambda index: values[index])

    def _shard_map(self, step: Step) -> Step:
        divided = self.batch_devices > 1

        def sharded(state, batch, *shared):
            specs = _specs((state, batch))
            if divided:
                batch = self._constrain(batch, PartitionSpec(AXIS, BATCH))
            new, metrics = jax.shard_map(
                step,
                mesh=self.mesh,
                in_specs=(*specs, *(PartitionSpec() for _ in shared)),
                out_specs=(specs[0], PartitionSpec(AXIS)),
                axis_names={AXIS} if divided else set(self.mesh.axis_names),
                # Scalars come out the same everywhere, which the checker cannot see.
                check_vma=False,
            )(state, batch, *shared)
            if divided:
                # The next step expects the state where this one found it.
                new = jax.tree.map(self._constrain, new, specs[0])
            return new, metrics

        return sharded

    def _constrain(self, tree: PyTree, spec: PartitionSpec) -> PyTree:
        return jax.lax.with_sharding_constraint(tree, NamedSharding(self.mesh, spec))

    def _pmap(self, step: Step) -> Step:
        def cut(x):
            return x.reshape(self.devices, x.shape[0] // self.devices, *x.shape[1:])

        def join(x):
            return x.reshape(x.shape[0] * x.shape[1], *x.shape[2:])

        def sharded(state, batch, *shared):
            axes = jax.tree.map(
                lambda stacked: 0 if stacked else None, trees.is_stacked((state, batch))
            )
            mapped = jax.pmap(
                step,
                axis_name=AXIS,
                in_axes=(*axes, *(None for _ in shared)),
                out_axes=(axes[0], 0),
                # In the mesh's own order, which is not that of the numbers on every machine.
                devices=self.mesh.devices.ravel().tolist(),
            )
            new, metrics = mapped(*trees.map_stacked(cut, (state, batch)), *shared)
            new = trees.map_stacked(join, new)
            return new, jax.tree.map(join, metrics)

        return sharded


def _devices_a_process() -> int:
    """The devices that every process has.

    Raises:
      ValueError: There are those of other hosts, whose processes have not been joined.
    """
    if (processes := jax.process_count()) > hosts.count():  # As on the hosts of a large TPU.
        raise ValueError(
            f"the devices belong to {processes} hosts, whose processes train together; start the same "
            "command on each, with --distributed"
        )
    owners = [device.process_index for device in jax.devices()]
    return min(owners.count(process) for process in set(owners))


def _of_each_process(count: int) -> list[jax.Device]:
    """The first `count` devices of every process, process by process."""
    return [
        device
        for process in range(hosts.count())
        for device in [d for d in jax.devices() if d.process_index == process][:count]
    ]


def _mesh(shape: tuple[int, int], devices: Sequence[jax.Device]) -> jax.sharding.Mesh:
    """Devices in the order that suits how they are wired, or else as they come.

    JAX knows no order for TPU chips that are no cuboid, as 5 of 8, or whose sides do not give the axes.
    """
    how: Any = {"axis_types": (jax.sharding.AxisType.Auto,) * 2}
    try:
        return jax.make_mesh(shape, (AXIS, BATCH), devices=devices, **how)
    except (AssertionError, NotImplementedError):
        return jax.sharding.Mesh(np.array(devices).reshape(shape), (AXIS, BATCH), **how)


def _is_on_one_device(x: Any) -> bool:
    return isinstance(x, jax.Array) and len(x.devices()) == 1


def _specs(tree: PyTree) -> PyTree:
    return jax.tree.map(
        lambda stacked: PartitionSpec(AXIS) if stacked else PartitionSpec(), trees.is_stacked(tree)
    )
