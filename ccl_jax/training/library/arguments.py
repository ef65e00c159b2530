"""Conversions and checks of the arguments that the library's functions share."""

from collections.abc import Callable
from typing import Any, TypeAlias

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np

from ccl_jax import graphs, trees
from ccl_jax.algorithms import Method
from ccl_jax.graphs.topology import Stochastic, Topology
from ccl_jax.network.device_blocks import AXIS, HOLDS_BLOCKS

PyTree = Any
Outputs = tuple[jax.Array, jax.Array]
ApplyFn = Callable[[PyTree, PyTree], PyTree]
TopologyLike: TypeAlias = Topology | jax.Array | np.ndarray


def count_shards() -> int:
    """The number of devices over which the calling function is sharded; 1 outside of `shard_step`."""
    try:
        return jax.lax.axis_size(AXIS)
    except NameError:
        return 1


def check_not_mapped(function: str) -> None:
    """Raises a ValueError inside a user's own pmap or shard_map, whose layout of agents is unknown."""
    is_mapped = jax.sharding.get_abstract_mesh().manual_axes or count_shards() > 1
    if is_mapped and not HOLDS_BLOCKS.get():
        raise ValueError(
            f"{function} needs all agents, but inside your own jax.pmap or jax.shard_map it cannot "
            "tell which agents a device holds. Divide the agents with ccl_jax.shard_step(step, "
            f'spmd="pmap"), or call {function} outside of the mapped function.'
        )


def check_not_a_name(topology: Any) -> None:
    """Raises a ValueError if the name of a graph is passed in place of the graph."""
    if isinstance(topology, str):
        raise ValueError(
            f"topology is the string {topology!r}. Build the graph first: "
            f"ccl_jax.graphs.make({topology!r}, agents)."
        )


def as_topology(topology: Any, stochastic: Stochastic | None = None) -> Topology:
    """Converts a mixing matrix or a networkx graph; by default a matrix may be of either kind."""
    if isinstance(topology, Topology):
        return topology
    check_not_a_name(topology)
    if isinstance(topology, nx.Graph):
        return graphs.from_networkx(topology, stochastic=stochastic or "row")
    if isinstance(topology, jax.core.Tracer):
        raise ValueError(
            "The mixing matrix is a traced value, but the neighbours must be known at compile time. "
            "Pass ccl_jax.graphs.from_matrix(name, matrix), built outside of jax.jit."
        )
    try:
        return graphs.from_matrix("matrix", topology, stochastic=stochastic or "row")
    except ValueError as error:
        if stochastic is not None:
            raise
        try:
            return graphs.from_matrix("matrix", topology, stochastic="column")
        except ValueError:
            raise error from None


def topology_for(method: Method | None, topology: TopologyLike) -> Topology:
    """The topology, with row-stochastic weights, or column-stochastic ones for push-sum."""
    if method is None:
        return as_topology(topology)
    graph = as_topology(topology, method.stochastic)
    if graph.stochastic == method.stochastic:
        return graph
    if not graph.doubly_stochastic:
        raise ValueError(
            f"{method.name} requires a {method.stochastic}-stochastic mixing matrix. Build the "
            f"graph with stochastic={method.stochastic!r}."
        )
    return Topology(graph.name, graph.sparse, method.stochastic)


def check_leading_axes(name: str, tree: PyTree, shape: tuple[int, ...], fix: str) -> None:
    """Raises a ValueError, which ends with `fix`, unless every leaf's shape starts with `shape`."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if np.shape(leaf)[: len(shape)] != shape:
            raise ValueError(
                f"{name}{jax.tree_util.keystr(path)} has shape {list(np.shape(leaf))}, but must "
                f"have shape [{', '.join(map(str, shape))}, ...]. {fix}"
            )


def check_stacked(params: PyTree, agents: int) -> None:
    """Raises a ValueError unless every leaf has one row for each agent on this device."""
    fix = f"The graph has {agents} agents; stack the parameters with ccl_jax.replicate."
    if jax.sharding.get_abstract_mesh().manual_axes and not HOLDS_BLOCKS.get():
        fix += " To divide them among devices, use ccl_jax.shard_step instead of your own pmap."
    check_leading_axes("params", params, (agents // count_shards(),), fix)


def stacked_batch(
    inputs: PyTree, labels: Any, mask: Any, rows: int
) -> tuple[PyTree, jax.Array, jax.Array]:
    """Checks the batches of `rows` agents, and returns them as JAX arrays with int32 labels and a mask.

    Samples with a negative label are masked like padding. The mask is boolean, or holds weights.
    """
    fix = "Stack one batch per agent, for example with ccl_jax.batches."
    labels = jnp.asarray(labels)
    if labels.ndim != 2 or len(labels) != rows or not jnp.issubdtype(labels.dtype, jnp.integer):
        raise ValueError(
            f"labels are {trees.form(labels)}, but must be integer class indices of shape "
            f"[{rows}, batch]. {fix} For other targets, pass a loss_fn to make_train_step."
        )
    check_leading_axes("inputs", inputs, (rows,), fix)
    mask = as_mask(mask, labels.shape)
    if mask.shape != labels.shape:
        raise ValueError(
            f"mask has shape {list(mask.shape)}. Pass one value per label, {list(labels.shape)}."
        )
    labels = labels.astype(jnp.int32)
    mask = jnp.where(labels >= 0, mask, jnp.zeros_like(mask))
    return jax.tree.map(jnp.asarray, inputs), jnp.maximum(labels, 0), mask


def stacked_examples(
    inputs: PyTree, targets: PyTree, mask: Any, rows: int
) -> tuple[PyTree, PyTree, jax.Array]:
    """Like `stacked_batch`, for the targets of a `loss_fn`, which are not changed."""
    fix = "Stack one batch per agent, for example with ccl_jax.batches."
    inputs, targets = jax.tree.map(jnp.asarray, (inputs, targets))
    check_leading_axes("inputs", inputs, (rows,), fix)
    shape = (rows, *(jax.tree.leaves(inputs)[0].shape[1:2] or (1,)))
    check_leading_axes("targets", targets, shape, fix)
    mask = as_mask(mask, shape)
    if mask.shape[:2] != shape:
        raise ValueError(
            f"mask has shape {list(mask.shape)}. Pass one value per example, {list(shape)}, or one "
            "per token, [agents, batch, tokens]."
        )
    return inputs, targets, mask


def as_mask(mask: Any, shape: tuple[int, ...]) -> jax.Array:
    """Returns one boolean per example, or else floating-point weights."""
    mask = jnp.ones(shape, bool) if mask is None else jnp.asarray(mask)
    is_plain = mask.dtype == bool and mask.shape == shape
    return mask if is_plain else mask.astype(trees.sum_type(mask))


def is_float(x: Any) -> bool:
    """Whether an array has a floating-point or complex dtype."""
    return jnp.issubdtype(x.dtype, jnp.inexact)


def classifier_outputs(outputs: Any) -> Outputs:
    """Like `checked_outputs`, but the logits of two classes or more may come alone, with 0 features."""
    are_logits = getattr(outputs, "ndim", None) == 2 and outputs.shape[1] > 1
    return checked_outputs((outputs[:, :0], outputs) if are_logits else outputs)


def checked_outputs(outputs: Any) -> Outputs:
    """Checks that a model returned (features, logits), and converts them to at least float32."""
    is_pair = isinstance(outputs, (tuple, list)) and len(outputs) == 2
    if not is_pair or any(getattr(x, "ndim", None) != 2 for x in outputs):
        raise ValueError(
            f"The model returns {jax.tree.map(trees.form, outputs)}. It must return the pair "
            "(features [batch, F], logits [batch, classes]); the features are usually the input of "
            "the last linear layer. Keep the batch axis even for one example, which squeeze() "
            "removes. For other outputs, pass a loss_fn to make_train_step."
        )
    features, logits = outputs
    return features.astype(trees.sum_type(features)), logits.astype(trees.sum_type(logits))
