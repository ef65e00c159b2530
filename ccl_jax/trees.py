"""Arithmetic on trees of stacked arrays, whose leaves lead with the agents axis.

What `optax.tree` has is taken from there.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

PyTree = Any


class Shared(NamedTuple):
    """Marks a part of the state that is equal for all agents, and is stored without an agents axis."""

    shared: PyTree


def is_stacked(tree: PyTree) -> PyTree:
    """Returns whether each leaf has an agents axis; scalars and `Shared` leaves have none."""

    def of_node(node: Any) -> PyTree:
        return jax.tree.map(lambda _: False, node) if _is_shared(node) else np.ndim(node) > 0

    return jax.tree.map(of_node, tree, is_leaf=_is_shared)


def map_stacked(fn: Callable[..., Any], tree: PyTree, *others: PyTree) -> PyTree:
    """Like `jax.tree.map`, but leaves without an agents axis keep their value in `tree`."""
    return jax.tree.map(
        lambda stacked, x, *rest: fn(x, *rest) if stacked else x, is_stacked(tree), tree, *others
    )


def _is_shared(node: Any) -> bool:
    return isinstance(node, Shared)


def axpy(a: jax.Array | float, x: PyTree, y: PyTree) -> PyTree:
    """a * x + y, leaf by leaf, with a scalar `a`, in the dtype of y."""
    return jax.tree.map(lambda u, v: jnp.asarray(a, v.dtype) * u.astype(v.dtype) + v, x, y)


def moving_average(decay: float, old: PyTree, new: PyTree) -> PyTree:
    """decay * old + (1 - decay) * new, leaf by leaf."""
    return jax.tree.map(lambda a, b: decay * a + (1 - decay) * b, old, new)


def nonzero(total: jax.Array) -> jax.Array:
    """Replaces a total weight of 0 by 1, so that the mean over no samples is 0."""
    return jnp.where(total == 0, 1, total)


def sum_type(tree: PyTree) -> jnp.dtype:
    """The type of averages of a tree, and of weights and rates beside it: float32, or float64 for it."""
    double = any(x.dtype == jnp.float64 for x in jax.tree.leaves(tree))
    return jnp.dtype(jnp.float64 if double else jnp.float32)


def form(x: Any) -> str:
    """Type and shape of a leaf in words, as float32[2, 3]; of what is no array, what it is."""
    kind = _dtype(x)
    return type(x).__name__ if kind is None else f"{kind}{list(jnp.shape(x))}"


def is_number(x: Any) -> bool:
    """Whether a leaf is a number or an array of numbers or truths, and no text or key."""
    kind = _dtype(x)
    return kind is not None and any(jnp.issubdtype(kind, of) for of in (jnp.number, jnp.bool_))


def _dtype(x: Any) -> Any:
    """Of an array or number; of a text, which may name a type, None."""
    known = hasattr(x, "dtype") or isinstance(x, (bool, int, float, complex))
    return jnp.result_type(x) if known else None


class Difference(NamedTuple):
    """Where two trees differ.

    Attributes:
      at: Path of a leaf; "" for the tree itself.
      now: What is there, in words; None for no leaf.
      before: What was there.
    """

    at: str
    now: str | None
    before: str | None


def difference(now: PyTree, before: PyTree) -> Difference | None:
    """The first leaf that has another type or shape than before; None where none has.

    Where only containers differ, as a list and a tuple, it is the tree itself.
    """
    new, old = (
        {jax.tree_util.keystr(at): form(x) for at, x in jax.tree_util.tree_leaves_with_path(tree)}
        for tree in (now, before)
    )
    for at in [*new, *old]:
        if new.get(at) != old.get(at):
            return Difference(at, new.get(at), old.get(at))
    if jax.tree.structure(now) != jax.tree.structure(before):
        return Difference("", None, None)
    return None


def copy(tree: PyTree) -> PyTree:
    """Buffers of their own: the step gives its buffers away, and each only once."""
    return jax.tree.map(jnp.copy, tree)


def stack(tree: PyTree, agents: int) -> PyTree:
    """Gives every agent its own copy: leaves `[...]` become `[agents, ...]`."""
    return jax.tree.map(
        lambda x: jnp.tile(jnp.asarray(x)[None], (agents,) + (1,) * jnp.ndim(x)), tree
    )


def shapes_of_one(tree: PyTree) -> PyTree:
    """Returns the shapes and dtypes of one agent's leaves."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), tree)


def pandas_labels(x: Any) -> list[list[str]]:
    """Returns the labels along each axis of a pandas object; [] for anything else."""
    return [list(map(str, axis)) for axis in x.axes] if hasattr(x, "iloc") else []


def name_of(path: tuple[Any, ...]) -> str:
    """Returns the path of a leaf as text, such as "block/0/kernel"."""
    # The array of an NNX variable is its attribute `value`.
    if len(path) > 1 and path[-1] == jax.tree_util.GetAttrKey("value"):
        path = path[:-1]
    return jax.tree_util.keystr(path, simple=True, separator="/")


def per_agent(values: jax.Array, x: jax.Array) -> jax.Array:
    """`[agents]` values in the shape in which they broadcast against `x [agents, ...]`."""
    return values.reshape(values.shape + (1,) * (x.ndim - 1))


def per_edge(tree: PyTree, degree: int) -> PyTree:
    """Zeros `[agents, degree, ...]` for every leaf `[agents, ...]`: something for each neighbour."""
    return jax.tree.map(lambda x: jnp.zeros((x.shape[0], degree, *x.shape[1:]), x.dtype), tree)


def where(condition: jax.Array, x: PyTree, y: PyTree) -> PyTree:
    """x where the scalar condition holds, else y, leaf by leaf."""
    return jax.tree.map(lambda a, b: jnp.where(condition, a, b), x, y)


def where_agent(chosen: jax.Array, new: PyTree, old: PyTree) -> PyTree:
    """For each agent, `new` where `chosen [agents]`, else `old`; scalars, which all share, are new."""
    return map_stacked(lambda x, y: jnp.where(per_agent(chosen, x), x, y), new, old)


def to_plain(tree: PyTree) -> PyTree:
    """Converts random keys and narrow floats, which NumPy files cannot hold, without any loss."""

    def convert(x: jax.Array) -> jax.Array:
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return jax.random.key_data(x)
        is_narrow = jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize < 4
        return x.astype(jnp.float32) if is_narrow else x

    return jax.tree.map(convert, tree)


def from_plain(tree: PyTree, like: PyTree) -> PyTree:
    """The inverse of `to_plain`; `like` has the original dtypes."""

    def convert(x: jax.Array, original: Any) -> jax.Array:
        if isinstance(x, jax.Array) and x.dtype == original.dtype and not jax.typeof(x).weak_type:
            return (
                x  # This runs after every step, and jnp.asarray is slow even if it changes nothing.
            )
        if jnp.issubdtype(original.dtype, jax.dtypes.prng_key):
            return jax.random.wrap_key_data(
                x, impl=jax.random.key_impl(jnp.zeros((), original.dtype))
            )
        return jnp.asarray(x, original.dtype)

    return jax.tree.map(convert, tree, like)
