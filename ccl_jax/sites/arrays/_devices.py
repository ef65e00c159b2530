"""Places a site's arrays on its devices. Other sites never learn how many there are."""

import contextlib
import numbers
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

PyTree = Any


class Placement:
    """The shardings of the parameters, the optimizer state and the batches.

    Sharded parameters keep their mesh and their sharding. Any other array with the shape of such a
    parameter, for example its gradient or momentum, is sharded in the same way. The rest is replicated.

    Args:
      params: The user's parameters.
      is_stacked: Whether they have an agents axis.
      devices: The argument of `train_at_site`.

    Attributes:
      mesh: The devices; None if the site uses only the default device.
      params: The sharding of each parameter, without an agents axis.
    """

    def __init__(self, params: PyTree, is_stacked: bool, devices: Any) -> None:
        leaves, structure = jax.tree.flatten(params)
        specs = [_spec_of(x)[is_stacked:] for x in leaves]
        sharded = [x for x, spec in zip(leaves, specs, strict=True) if any(spec)]
        self.mesh = _choose_mesh(leaves, sharded, devices)
        self.params = jax.tree.unflatten(structure, [self._sharding(*spec) for spec in specs])
        self._user_mesh = sharded[0].sharding.mesh if sharded else None
        self._specs = {
            np.shape(x)[is_stacked:]: spec
            for x, spec in zip(leaves, specs, strict=True)
            if any(spec)
        }

    def as_context(self) -> contextlib.AbstractContextManager[Any]:
        """Replaces the mesh of an enclosing `jax.set_mesh`, whose axes may be explicit."""
        is_set = self.mesh is not None and not jax.sharding.get_mesh().empty
        return jax.set_mesh(self.mesh) if is_set else contextlib.nullcontext()

    def for_user(self, params: PyTree) -> PyTree:
        """Returns parameters on the user's own mesh, if the initial ones were sharded."""
        if (mesh := self._user_mesh) is None:
            return params
        return jax.device_put(
            params, jax.tree.map(lambda x: NamedSharding(mesh, x.spec), self.params)
        )

    def sharding_of(self, shape: tuple[int, ...]) -> Any:
        """Returns the sharding of an array, which may have an agents axis of length 1."""
        if shape[:1] == (1,) and shape[1:] in self._specs:
            return self._sharding(None, *self._specs[shape[1:]])
        return self._sharding(*self._specs.get(shape, ()))

    def stacked(self, sharding: Any) -> Any:
        """Adds an agents axis to one of the shardings in `params`."""
        return sharding if self.mesh is None else self._sharding(None, *sharding.spec)

    def divide(self, batch: PyTree) -> PyTree:
        """Divides leaves `[1, batch, ...]` among the devices, inside a compiled function."""
        if self.mesh is None:
            return batch
        of_params = set(jax.tree.leaves(list(self._specs.values())))
        free = tuple(name for name in self.mesh.axis_names if name not in of_params)
        # Without a free axis, each device has a part of both the parameters and the batch.
        sharding = self._sharding(None, free or self.mesh.axis_names)
        return jax.lax.with_sharding_constraint(batch, sharding)

    def _sharding(self, *spec: Any) -> Any:
        if self.mesh is None:
            return jax.sharding.make_single_device_sharding(_default_device())
        return NamedSharding(self.mesh, PartitionSpec(*spec))


def with_agents_axis(x: jax.Array) -> jax.Array | np.ndarray:
    """Returns `x[None]` without a second copy on any device.

    JAX has no views. On a CPU, the result shares the memory of `x` through NumPy. For an accelerator, it
    is a NumPy array on the host.
    """
    if jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key):
        return x[None]
    if any(device.platform != "cpu" for device in x.devices()):
        return np.asarray(x)[None]
    sharding = x.sharding
    if isinstance(sharding, NamedSharding):
        sharding = NamedSharding(sharding.mesh, PartitionSpec(None, *sharding.spec))
    return jax.make_array_from_single_device_arrays((1, *x.shape), sharding, _views(x, None))


def surviving_donation(tree: PyTree) -> PyTree:
    """Returns equal arrays that stay valid if `tree` is donated to a compiled function.

    On a CPU they are views. XLA does not overwrite memory to which NumPy refers, so a copy is made only
    if the view is still in use at that time. On an accelerator they are copies.
    """
    leaves, structure = jax.tree.flatten(tree)
    whole = {}
    for k, x in enumerate(leaves):
        if not isinstance(x, jax.Array):
            continue
        is_key = jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
        devices = x.devices()
        if is_key or not x.ndim or any(device.platform != "cpu" for device in devices):
            leaves[k] = x.copy()
        elif len(devices) == 1:
            whole[k] = x
        else:
            leaves[k] = jax.make_array_from_single_device_arrays(
                x.shape, x.sharding, _views(x, ...)
            )
    # This runs after every step, and one call for all arrays is several times faster than one for each.
    shardings = {k: x.sharding for k, x in whole.items()}
    views = jax.device_put({k: np.asarray(x) for k, x in whole.items()}, shardings, may_alias=True)
    return jax.tree.unflatten(structure, [views.get(k, x) for k, x in enumerate(leaves)])


def _views(x: jax.Array, index: Any) -> list[jax.Array]:
    """Returns `shard[index]` for each shard of an array on a CPU, in the memory of that shard."""
    return [
        jax.device_put(np.asarray(shard.data)[index], shard.device, may_alias=True)
        for shard in x.addressable_shards
    ]


def _spec_of(x: Any) -> tuple[Any, ...]:
    sharding = getattr(x, "sharding", None)
    return tuple(sharding.spec) if isinstance(sharding, NamedSharding) else ()


def _choose_mesh(leaves: Sequence[Any], sharded: Sequence[Any], devices: Any) -> Mesh | None:
    meshes = {x.sharding.mesh for x in sharded}
    if not (context := jax.sharding.get_mesh()).empty:
        meshes.add(context)
    if not meshes:
        chosen = _choose_devices(leaves, devices)
        return None if chosen == [_default_device()] else Mesh(np.array(chosen), ("data",))
    mesh, *others = meshes
    if others or mesh.is_multi_process:
        raise ValueError(
            "The parameters are sharded over several meshes or processes. Use one mesh of this "
            "process's devices for all parameters, and for jax.set_mesh if you call it."
        )
    if devices is not None:
        raise ValueError(
            "devices cannot be combined with sharded parameters or jax.set_mesh, whose mesh determines "
            "the devices. Remove devices."
        )
    # With explicit axes, every operation of the algorithm would need a rule for its sharding.
    return Mesh(mesh.devices, mesh.axis_names, axis_types=(AxisType.Auto,) * len(mesh.axis_names))


def _choose_devices(leaves: Sequence[Any], devices: Any) -> list[Any]:
    local = jax.local_devices()
    if devices is None:
        committed = [x for x in leaves if isinstance(x, jax.Array) and x.committed]
        if used := {device for x in committed for device in x.devices()}:
            return sorted(used, key=lambda device: device.id)
        return local if jax.default_device.value is None else [_default_device()]
    if isinstance(devices, numbers.Integral) and 1 <= int(devices) <= len(local):
        return local[: int(devices)]
    chosen = list(devices) if np.iterable(devices) else []
    if not chosen or not all(x in local for x in chosen) or len(set(chosen)) < len(chosen):
        raise ValueError(
            f"devices is {devices!r}. Pass a number from 1 to {len(local)}, or a list of different "
            "devices from jax.local_devices()."
        )
    return chosen


def _default_device() -> Any:
    default = jax.default_device.value
    return default if isinstance(default, jax.Device) else jax.local_devices(backend=default)[0]
