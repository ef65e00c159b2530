"""How the work of several agents on one device is computed: chosen here, by platform.

Models are written for one agent. On a CPU agents come one after another (`over_agents`). Elsewhere
models are vmapped, and what a convolution or a normalisation of many agents with kernels of their own
becomes is carried out by `convolution` and `norm`:

  batched   JAX's own way: one operation with the agents as a batch,
  in turn   one agent after another, where a model is vmapped on a CPU,
  folded    agents side by side in the channels. A TPU works on 128 channels at once and pads what has
            fewer; a block-diagonal kernel of several agents fills them.

Smaller choices by platform stand beside what they choose: how kernel gradients are written for GPUs
(`convolution`), patches and sums over pixels for CPUs (`layers`, `norm`), and how many images and models
evaluation shows together (`ccl_jax.training.evaluation`).

`ccl_jax.models.plain_layers` replaces the optimized layers with plain `jax.lax` operations.
"""

import collections
import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental.xla_metadata import set_xla_metadata
from jax.extend import core
from jax.interpreters import ad, batching, mlir

from ccl_jax._core import constants, jaxprs, plain_layers

# Part of the cache key of `jax.jit`, so that no trace is reused for another platform.
_PLATFORM = jax.make_user_context(default_value=None)
_AGENTS_AT_ONCE = jax.make_user_context(default_value=None)

# A TPU works on so many channels at once.
LANES = 128
# From so many channels on, the arithmetic of folding is no longer free.
_WIDE = 64
# Images of so few channels are pictures: of a network's first layer.
_COLOURS = 4
# Shared weights below this size stay in a CPU's caches from one agent to the next.
_CACHED_BYTES = 1 << 24
# A loop over so many agents with such small activations spends much of its time on the loop itself.
_MANY_AGENTS, _SMALL_BYTES = 64, 1 << 18
_LARGEST_GROUP = 1024
# Under `jax.vmap`, both branches of a condition are computed, and a callback may not be allowed.
_BETTER_IN_TURN = {"cond", "while", "pure_callback", "io_callback"}
# Rows with fewer numbers do not fill a vector register.
_SHORT_ROW = 8
# A shared kernel is not fused with the readers of a part, which is therefore copied once more. That is
# worthwhile for so many parts, if they are narrow enough to stay in a CPU's caches.
_FEWEST_SHARING_PARTS, _WIDEST_SHARING_PART = 4, 1 << 16


def platform() -> str:
    """What is compiled for: "cpu", "gpu" or "tpu"; the platform of the devices that JAX has found."""
    return _PLATFORM.value or jax.default_backend()


@contextlib.contextmanager
def compiled_for(name: str) -> Iterator[None]:
    """What is traced inside is lowered for "cpu", "gpu" or "tpu", whatever devices are here."""
    with _PLATFORM(name):
        yield


def uses_cpu_kernels() -> bool:
    """Whether layers are computed in the forms that are optimized for CPUs."""
    return platform() == "cpu" and not plain_layers.is_enabled()


@contextlib.contextmanager
def in_groups(agents_at_once: int | None) -> Iterator[None]:
    """Limits the number of agents that `over_agents` computes at once; None means all."""
    with _AGENTS_AT_ONCE(agents_at_once):
        yield


def group_size(agents: int, at_most: int | None) -> int:
    """Returns the largest divisor of `agents` up to `at_most`. Unequal groups would compile twice."""
    return next((n for n in range(min(agents, at_most or agents), 1, -1) if agents % n == 0), 1)


def over_agents(fn: Callable[..., Any]) -> Callable[..., Any]:
    """`jax.vmap` of what an agent computes with its model.

    On a CPU agents come one after another. So the numbers of one agent stay in the caches, one agent's
    program is compiled, and its memory does not grow with the agents. Agents with small batches and
    large shared weights are vmapped in groups, so that each product reads its matrix once per group.
    So are many agents with very small models. On an accelerator, `in_groups` limits the memory.
    """

    def mapped(*stacks: Any) -> Any:
        agents = len(jax.tree.leaves(stacks)[0])
        size = group_size(agents, _AGENTS_AT_ONCE.value)
        if platform() == "cpu":
            in_turn = functools.partial(_in_turn, fn)
            program, shapes = jax.make_jaxpr(in_turn, return_shape=True)(stacks)
            size = group_size(agents, _group_size_on_cpu(program, agents))
            if size == 1:
                results = _evaluate(*jax.tree.leaves(stacks), jaxpr=program)
                return jax.tree.unflatten(jax.tree.structure(shapes), results)
        if size >= agents:
            return jax.vmap(fn)(*stacks)
        return jax.lax.map(lambda own: fn(*own), stacks, batch_size=size)

    return mapped


def _in_turn(fn: Callable[..., Any], stacks: Any) -> Any:
    """`jax.lax.map`. XLA copies row by row, so results with short rows are flattened for stacking."""
    shapes = []

    def flattened(own: Any) -> Any:
        results = fn(*own)
        shapes.append(jax.eval_shape(lambda: results))
        return jax.tree.map(lambda x: x.ravel() if _has_short_rows(x) else x, results)

    def restored(x: jax.Array, one: Any) -> jax.Array:
        return x.reshape(len(x), *one.shape)

    return jax.tree.map(restored, jax.lax.map(flattened, stacks), shapes[0])


def _has_short_rows(x: Any) -> bool:
    """Whether an array is like a convolution's kernel in PyTorch, `[features, C, height, width]`."""
    return jnp.ndim(x) >= 3 and x.shape[-1] < min(x.shape[0], _SHORT_ROW)


def _group_size_on_cpu(in_turn: core.ClosedJaxpr, agents: int) -> int:
    """Returns the largest number of agents that are worth vmapping."""
    names = {equation.primitive.name for equation in jaxprs.walk(in_turn)}
    if names & {"conv_general_dilated", "ruled"}:  # Vmapped convolutions are slow.
        return 1
    is_small = "dot_general" in names and jaxprs.activation_bytes(in_turn) <= agents * _SMALL_BYTES
    if agents >= _MANY_AGENTS and is_small and not names & _BETTER_IN_TURN:
        return _LARGEST_GROUP
    return _agents_per_product(in_turn, agents)


def _agents_per_product(in_turn: core.ClosedJaxpr, agents: int) -> int:
    """Returns the number of agents whose matrix products are together as large as the shared weights.

    Beyond that, a group's activations cost more memory traffic than sharing the weights saves.
    """
    shared = sum(x.size * x.dtype.itemsize for x in constants.of(in_turn))
    if shared < _CACHED_BYTES:
        return 1
    product_bytes = lambda x: jaxprs.result_bytes(x) if x.primitive.name == "dot_general" else 0
    products = jaxprs.activation_bytes(in_turn, product_bytes)
    return max(1, agents * shared // products) if products else 1


def unfused(fn: Callable[..., jax.Array], *arrays: jax.Array) -> jax.Array:
    """`fn(*arrays)`, on a CPU compiled apart from what is around it: from memory, to memory.

    There XLA fuses through `jax.lax.optimization_barrier`. It then computes a value anew wherever it is
    read, and often without vector instructions. Derivatives are those of `fn`, and are fused as usual.

    Args:
      fn: Of arrays, to one; it must not close over traced values.
      *arrays: Its arguments.
    """
    # Outside of `jax.jit` nothing is fused, and `fn` would be compiled in every call.
    in_jit = lambda: isinstance(jax.lax.iota(jnp.int32, 1), jax.core.Tracer)
    return _apart(fn, *arrays) if uses_cpu_kernels() and in_jit() else fn(*arrays)


def in_one_call(fn: Callable[..., Any], *trees: Any) -> Any:
    """Like `unfused`, for pytrees: all results are computed before any of them is used.

    It must be called while a function is traced, and `fn` may close over traced values.
    """
    results = jax.jit(fn)(*trees)
    return set_xla_metadata(results, inlineable="false") if uses_cpu_kernels() else results


def split_columns(x: jax.Array, widths: Sequence[int]) -> list[jax.Array]:
    """Splits the last axis into parts of these widths.

    On a CPU, XLA compiles a kernel for every constant offset. A deep model has many leaves of equal
    size, so their parts share one kernel, which takes the offset as an argument.
    """
    parts = list(jax.lax.split(x, widths, x.ndim - 1))
    if uses_cpu_kernels():
        counts, starts = collections.Counter(widths), [0, *itertools.accumulate(widths)]
        for k, width in enumerate(widths):
            if counts[width] >= _FEWEST_SHARING_PARTS and width <= _WIDEST_SHARING_PART:
                start = jax.lax.optimization_barrier(starts[k])  # XLA would inline the constant.
                parts[k] = unfused(_columns_of_width(width), x, start)
    return parts


@functools.cache
def _columns_of_width(width: int) -> Callable[[jax.Array, jax.Array], jax.Array]:
    return lambda x, start: jax.lax.dynamic_slice_in_dim(
        x, start, width, x.ndim - 1, allow_negative_indices=False
    )


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _apart(fn: Callable[..., jax.Array], *arrays: jax.Array) -> jax.Array:
    return set_xla_metadata(jax.jit(fn)(*arrays), inlineable="false")


_apart.defjvp(lambda fn, values, tangents: (_apart(fn, *values), jax.jvp(fn, values, tangents)[1]))


def way_of_convolution(inputs: int, outputs: int, side_by_side: bool = True) -> str:
    """How a convolution of several agents on one device is computed.

    Args:
      inputs: Channels of the images.
      outputs: Channels of the result.
      side_by_side: Whether agents may be folded.
    """
    if platform() == "cpu":
        return "in turn"
    # Colours, or channels in eights: what is between would be laid out anew in every layer.
    fits = outputs % 8 == 0 and (inputs <= _COLOURS or inputs % 8 == 0)
    return "folded" if platform() == "tpu" and side_by_side and fits else "batched"


def together(agents: int, inputs: int, outputs: int) -> int:
    """How many agents lie side by side in the channels of one image.

    Args:
      agents: How many there are.
      inputs: Channels of one agent's images.
      outputs: Channels of what is made of them.

    Returns:
      A divisor of `agents`; 1 where an image is wide enough alone.
    """
    channels = outputs if inputs <= _COLOURS else inputs
    if channels >= _WIDE:
        return 1
    return max(n for n in range(1, LANES // channels + 1) if agents % n == 0)


def with_rule(op: Callable[..., Any], rule: Callable[..., Any]) -> Callable[..., Any]:
    """A function with a batching rule of its own, for what is not differentiated.

    Unlike `jax.custom_batching.custom_vmap`, it is told where the axis of agents lies, and says where
    it lies in the results. So agents that lie side by side stay there through all that JAX does in
    between.

    Args:
      op: Of arrays, to a tuple of arrays.
      rule: `rule(agents, axes, *arrays) -> (results, axes)`; an axis is None where an array is the same
        for all agents. The agents of several runs, which are one more axis, are to it as many agents.
    """

    def call(*arrays):
        return tuple(_ruled.bind(*arrays, jaxpr=jax.make_jaxpr(op)(*arrays), rule=rule))

    return call


def stacked(agents: int, axis: int | None, x: jax.Array) -> jax.Array:
    """`[agents, ...]`, wherever the axis is."""
    if axis is None:
        return jnp.broadcast_to(x[None], (agents, *x.shape))
    return jnp.moveaxis(x, axis, 0)


def fold(agents: int, axis: int | None, x: jax.Array, count: int) -> jax.Array:
    """Lays agents side by side: `[..., C]` of each -> `[..., agents / count, count C]`."""
    if axis is None:
        x = jnp.broadcast_to(x[..., None, :], (*x.shape[:-1], agents, x.shape[-1]))
    else:
        x = jnp.moveaxis(x, axis, -2)
    return x.reshape(*x.shape[:-2], agents // count, -1)


def unfold(agents: int, x: jax.Array) -> tuple[jax.Array, int]:
    """The way back, `[..., agents, C]`, and where the axis of agents lies in it."""
    return x.reshape(*x.shape[:-2], agents, -1), x.ndim - 2


def fold_kernels(kernels: jax.Array, count: int) -> jax.Array:
    """`[agents, h, w, C, F]` -> block-diagonal kernels `[agents / count, h, w, count C, count F]`."""
    agents, *size, inputs, outputs = kernels.shape
    kernels = kernels.reshape(agents // count, count, *size, inputs, outputs)
    own = jnp.eye(count, dtype=kernels.dtype)
    wide = jnp.einsum("gahwio,ab->ghwaibo", kernels, own)
    return wide.reshape(-1, *size, count * inputs, count * outputs)


def unfold_kernels(kernels: jax.Array, count: int) -> jax.Array:
    """The diagonal blocks: `[groups, h, w, count C, count F]` -> `[groups count, h, w, C, F]`."""
    groups, *size, inputs, outputs = kernels.shape
    kernels = kernels.reshape(groups, *size, count, inputs // count, count, outputs // count)
    blocks = jnp.einsum("ghwaiao->gahwio", kernels)
    return blocks.reshape(groups * count, *size, inputs // count, outputs // count)


def _evaluate(*arrays: jax.Array, jaxpr: core.ClosedJaxpr, **_: Any) -> list[jax.Array]:
    return core.jaxpr_as_fun(jaxpr)(*arrays)


def _batch(arrays, axes, *, jaxpr, rule):
    """Over agents. Where all arrays are theirs, the result can be batched once more, in one piece."""
    del jaxpr
    agents, found = _size(arrays, axes), []
    if None in axes:
        return rule(agents, axes, *arrays)

    def apply(*arrays):
        results, found[:] = rule(agents, axes, *arrays)
        return tuple(results)

    jaxpr = jax.make_jaxpr(apply)(*arrays)
    return _of_agents.bind(*arrays, jaxpr=jaxpr, rule=rule, axes=axes, found=tuple(found)), found


def _batch_again(arrays, outer, *, jaxpr, rule, axes, found):
    """Over several runs: their agents are as many more, side by side with those of one run."""
    runs = _size(arrays, outer)
    if None in outer:
        results = jax.vmap(core.jaxpr_as_fun(jaxpr), outer)(*arrays)
        return results, [0] * len(results)
    beside = [jnp.moveaxis(*each) for each in zip(arrays, outer, axes, strict=True)]
    agents = beside[0].shape[axes[0] + 1]
    join = lambda x, at: x.reshape(*x.shape[:at], runs * agents, *x.shape[at + 2 :])
    results, ends = rule(runs * agents, axes, *map(join, beside, axes))
    part = lambda x, at: x.reshape(*x.shape[:at], runs, agents, *x.shape[at + 1 :])
    # Without the axis of runs, that of agents lies where it lies for one run.
    place = lambda x, end, at: jnp.moveaxis(part(x, end), (end, end + 1), (at, at + 1))
    return [place(*each) for each in zip(results, ends, found, strict=True)], list(found)


def _size(arrays: Any, axes: Any) -> int:
    return next(x.shape[axis] for x, axis in zip(arrays, axes, strict=True) if axis is not None)


_ruled = core.Primitive("ruled")
_ruled.multiple_results = True
_ruled.def_impl(_evaluate)
_ruled.def_abstract_eval(lambda *_, jaxpr, rule: jaxpr.out_avals)
mlir.register_lowering(_ruled, mlir.lower_fun(_evaluate, multiple_results=True))
batching.primitive_batchers[_ruled] = _batch
ad.primitive_jvps[_ruled] = plain_layers.refuse_derivative

_of_agents = core.Primitive("ruled_of_agents")
_of_agents.multiple_results = True
_of_agents.def_impl(_evaluate)
_of_agents.def_abstract_eval(lambda *_, jaxpr, **__: jaxpr.out_avals)
mlir.register_lowering(_of_agents, mlir.lower_fun(_evaluate, multiple_results=True))
batching.primitive_batchers[_of_agents] = _batch_again
ad.primitive_jvps[_of_agents] = plain_layers.refuse_derivative
