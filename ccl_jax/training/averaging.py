"""The consensus model of agents that are spread over devices, and their distances to it."""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec

from ccl_jax import trees
from ccl_jax.devices.parallel import Plan
from ccl_jax.network.device_blocks import AXIS
from ccl_jax.training import stacks
from ccl_jax.training.scorer import Variables


class Average(NamedTuple):
    """The mean of the agents' models.

    Attributes:
      consensus: The mean of `(params, model_state)`, on every device. For a leaf that is not a
        floating-point array, it has the first agent's value.
      distance: The root mean square, over the agents, of the l2 distance of their parameters to it.
      are_identical: Whether all agents have this model.
    """

    consensus: Variables
    distance: float
    are_identical: bool


def average(stacked: Variables, plan: Plan) -> Average:
    """Averages leaves `[agents, ...]` on the plan's mesh, with the same result on any mesh."""
    consensus, by_agent = _program(plan.mesh)(stacked)
    squares, is_equal = plan.fetch(by_agent)
    return Average(consensus, math.sqrt(squares.mean(dtype=np.float64)), bool(is_equal.all()))


@functools.lru_cache(maxsize=16)
def _program(mesh: jax.sharding.Mesh) -> Callable[..., Any]:
    specs = (PartitionSpec(), PartitionSpec(AXIS))
    return jax.jit(
        jax.shard_map(_of_block, mesh=mesh, in_specs=specs[1], out_specs=specs, check_vma=False)
    )


def _of_block(stacked: Variables) -> tuple[Variables, tuple[jax.Array, jax.Array]]:
    dtype, consensus, squares, is_equal = trees.sum_type(stacked[0]), [], [], []
    for tree, are_parameters in zip(stacked, (True, False), strict=True):
        arrays, split = stacks.join_small(tree)
        means = [jax.lax.optimization_barrier(_mean(x)) for x in arrays]
        consensus.append(split(means))
        for joined, mean in zip(arrays, means, strict=True):
            is_equal.append((joined == mean[None]).all(axis=1))
            if are_parameters and jnp.issubdtype(joined.dtype, jnp.inexact):
                squares.append(jnp.square(jnp.abs(joined - mean[None]).astype(dtype)).sum(axis=1))
    by_agent = functools.reduce(jnp.add, squares), jnp.stack(is_equal).all(axis=0)
    return (consensus[0], consensus[1]), by_agent


def _mean(x: jax.Array) -> jax.Array:
    """Averages `[agents, numbers]` over the agents of all devices."""
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):  # JAX cannot gather typed keys.
        return jax.random.wrap_key_data(_mean(jax.random.key_data(x)), impl=jax.random.key_impl(x))
    if not jnp.issubdtype(x.dtype, jnp.inexact) or not x.size:
        return jax.lax.all_gather(x[0], AXIS)[0]
    # Each device sums a part of the numbers, in the order of the agents. The sums are then the same on
    # any number of devices, and none has to hold all models.
    padded = jnp.pad(x, [(0, 0), (0, -x.shape[1] % jax.lax.axis_size(AXIS))])
    part = jax.lax.all_to_all(padded, AXIS, split_axis=1, concat_axis=0, tiled=True)
    # For `part.mean(axis=0)`, XLA would choose the order of the sum by shape and layout.
    wide = part.astype(np.float32) if x.dtype.itemsize < 4 else part
    total, _ = jax.lax.scan(lambda total, row: (total + row, None), wide[0], wide[1:])
    # The mean of equal numbers can round to another, which would hide that models are identical.
    mean = jnp.where((part == part[:1]).all(axis=0), part[0], (total / len(part)).astype(x.dtype))
    return jax.lax.all_gather(mean, AXIS, tiled=True)[: x.shape[1]]
