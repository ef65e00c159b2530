"""The building blocks of decentralized training, as pure functions of stacked pytrees."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np

from ccl_jax import losses, trees
from ccl_jax._core import ranges
from ccl_jax._core.batch import Batch
from ccl_jax._core.names import look_up
from ccl_jax.graphs.topology import Topology
from ccl_jax.losses.base import Distance
from ccl_jax.losses.cross_features import data_variant_loss, model_variant_loss
from ccl_jax.network import Links, Network, Round, graph_rows, mixing
from ccl_jax.network.device_blocks import AXIS, Block, make_schedule
from ccl_jax.training.library import arguments
from ccl_jax.training.library.arguments import ApplyFn, Outputs, TopologyLike, is_float
from ccl_jax.training.library.speed import with_fast_convolutions

PyTree = Any


def replicate(params: PyTree, agents: int) -> PyTree:
    """Gives every agent its own copy of a pytree.

    Args:
      params: One agent's parameters, or any other pytree of arrays, such as an optimizer state.
      agents: The number of agents.

    Returns:
      The same pytree, in which every leaf has a new leading axis: `[agents, ...]`.

    Raises:
      ValueError: If `agents` is not a positive integer.

    Example:
      >>> params = ccl_jax.replicate({"w": jnp.ones((3, 2))}, 4)
      >>> params["w"].shape
      (4, 3, 2)
    """
    if not isinstance(agents, (int, np.integer)) or agents < 1:
        raise ValueError(
            f"agents is {agents!r}. Pass a positive integer, which must be static under jax.jit."
        )
    return trees.stack(params, int(agents))


def gossip(
    params: PyTree,
    topology: TopologyLike,
    *,
    gossip_rate: float | jax.Array = 1.0,
    step: int | jax.Array = 0,
) -> PyTree:
    """Averages every agent's parameters with those of its neighbours.

    With the mixing matrix W and the gossip rate γ, agent i gets::

        x_i + γ (Σ_j W[i, j] x_j - x_i)

    The sum is `jnp.einsum("ij,j...->i...", W, x)` for every leaf x, accumulated in at least float32.
    For a large, sparse `Topology` the same sum is computed neighbour by neighbour.

    Args:
      params: A pytree with leaves `[agents, ...]`. Leaves that are not floating-point arrays, such
        as counters and random keys, are returned unchanged.
      topology: A `Topology`, or a mixing matrix of shape `[agents, agents]` or
        `[rounds, agents, agents]`. A matrix may be a traced value, and is used as it is.
      gossip_rate: γ, in (0, 1].
      step: The training step. A time-varying graph uses the matrix of round `step % rounds`.

    Returns:
      The mixed parameters, with the structure, shapes and dtypes of `params`.

    Raises:
      ValueError: If the shapes do not match the graph, or if no leaf is a floating-point array.

    Example:
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> print(ccl_jax.gossip(jnp.array([0.0, 3.0, 6.0, 9.0]), ring))
      [4. 3. 6. 5.]
      >>> matrix = jnp.array([[0.75, 0.25], [0.25, 0.75]])
      >>> print(ccl_jax.gossip(jnp.array([0.0, 4.0]), matrix, gossip_rate=0.5))
      [0.5 3.5]
    """
    arguments.check_not_mapped("gossip")
    is_number = isinstance(gossip_rate, (int, float))
    if is_number:
        ranges.check_range("gossip_rate", gossip_rate, ranges.UP_TO_1)
    if isinstance(topology, (Topology, nx.Graph, str)):
        topology = arguments.as_topology(topology)
        agents, mix = topology.agents, _graph_mixer(topology, step)
    else:
        matrix = _matrix_of_step(topology, step)
        agents, mix = len(matrix), _matrix_mixer(matrix)
    arguments.check_stacked(params, agents)

    def move(x: jax.Array, mixed: jax.Array) -> jax.Array:
        return x + jnp.asarray(gossip_rate, x.dtype) * (mixed - x)

    leaves, structure = _flatten(params)
    floats = [x for x in leaves if is_float(x)]
    results = mix(floats)
    if not (is_number and gossip_rate == 1):
        results = jax.tree.map(move, floats, results)
    remaining = iter(results)
    return structure.unflatten([next(remaining) if is_float(x) else x for x in leaves])


def consensus(params: PyTree) -> PyTree:
    """Computes the consensus model, the mean of all agents' parameters.

    Args:
      params: A pytree with leaves `[agents, ...]`. For leaves that are not floating-point arrays,
        such as counters and random keys, the first agent's value is returned.

    Returns:
      One agent's pytree, without the agents axis.

    Raises:
      ValueError: If the leaves have no common leading axis, or if none is a floating-point array.

    Example:
      >>> params = {"w": jnp.array([[1.0, 2.0], [3.0, 6.0]])}
      >>> print(ccl_jax.consensus(params)["w"])
      [2. 4.]
    """
    arguments.check_not_mapped("consensus")
    if not jax.tree.leaves(params):  # Such as the state of a model without batch statistics.
        return params
    leaves, structure = _flatten(params)
    fix = "Pass the stacked parameters of all agents."
    arguments.check_leading_axes("params", params, leaves[0].shape[:1] or (1,), fix)
    sharded = arguments.count_shards() > 1

    def mean(x: jax.Array) -> jax.Array:
        if not is_float(x):
            return jax.lax.all_gather(x[0], AXIS)[0] if sharded else x[0]
        local = x.mean(axis=0)
        # Rounding must not change a parameter on which all agents agree, such as a frozen one.
        is_common = (x == x[:1]).all(axis=0) & jnp.isfinite(local)
        local += jax.lax.stop_gradient(jnp.where(is_common, x[0] - local, 0))
        return jax.lax.pmean(local, AXIS) if sharded else local

    return structure.unflatten([mean(x) for x in leaves])


def consensus_distance(params: PyTree) -> jax.Array:
    """Measures how much the agents disagree.

    Args:
      params: A pytree with leaves `[agents, ...]`. Only floating-point leaves count.

    Returns:
      A scalar: the root mean square, over agents, of the l2 distance to the consensus model.

    Example:
      >>> print(ccl_jax.consensus_distance(jnp.array([[3.0, 4.0], [-3.0, -4.0]])))
      5.0
    """
    arguments.check_not_mapped("consensus_distance")
    floats = [x for x in _flatten(params)[0] if is_float(x)]
    dtype = trees.sum_type(floats)
    squares = [
        jnp.square(jnp.abs(x - mean[None]).astype(dtype)).reshape(len(x), -1).sum(axis=1)
        for x, mean in zip(floats, consensus(floats), strict=True)
    ]
    return jnp.sqrt(consensus(sum(squares)))


class CrossFeatures(NamedTuple):
    """The cross-features of all agents, as returned by `compute_cross_features`.

    Every field has a leading agents axis, so `jax.vmap` passes one agent's part to `ccl_losses`.

    Attributes:
      neighbor_features: `[agents, degree, batch, F]`, the model-variant cross-features. Entry (i, d)
        holds the features that the model of i's d-th neighbour computes on i's batch. Neighbours are
        in increasing order, and the entry is zero where an agent has fewer neighbours.
      neighbor_mask: `[agents, degree]` bool, True where there is a neighbour.
      class_sums: `[agents, classes, F]`, the data-variant cross-features: the features that agent i's
        model computes on its neighbours' batches, summed by class.
      class_counts: `[agents, classes]`, the number of samples in each of these sums.
      sample_mask: `[agents, batch]` bool, False for samples that are padding.

    Example:
      >>> def apply_fn(w, x):
      ...     return w * x, x
      >>> inputs, labels = jnp.ones((3, 1, 2)), jnp.array([[0], [1], [1]])
      >>> chain = ccl_jax.graphs.make("chain", 3)
      >>> cross = ccl_jax.compute_cross_features(apply_fn, jnp.ones(3), inputs, labels, chain, 2)
      >>> cross.neighbor_mask.tolist()
      [[True, False], [True, True], [True, False]]
      >>> cross.class_counts.tolist()
      [[0.0, 1.0], [1.0, 1.0], [0.0, 1.0]]
    """

    neighbor_features: jax.Array
    neighbor_mask: jax.Array
    class_sums: jax.Array
    class_counts: jax.Array
    sample_mask: jax.Array


def compute_cross_features(
    apply_fn: ApplyFn,
    params: PyTree,
    inputs: PyTree,
    labels: jax.Array | np.ndarray,
    topology: TopologyLike,
    num_classes: int,
    *,
    mask: jax.Array | np.ndarray | None = None,
    step: int | jax.Array = 0,
    per_sample: bool = False,
) -> CrossFeatures:
    """Computes the cross-features of CCL for all agents.

    Every model is vmapped over the batches of its neighbours. Agent i gets the features of its
    neighbours' models on its own batch (model-variant), and the class sums of its own model's
    features on its neighbours' batches (data-variant). The results are constants: no gradient flows
    through them.

    Args:
      apply_fn: `apply_fn(params, inputs) -> (features [batch, F], logits [batch, classes])` for one
        agent.
      params: A pytree with leaves `[agents, ...]`. The paper uses the parameters before `gossip`.
      inputs: An array or a pytree with leaves `[agents, batch, ...]`, of any dtype.
      labels: `[agents, batch]` integers below `num_classes`. Samples with a negative label are ignored.
      topology: A `Topology`, or a mixing matrix that is not a traced value. The neighbours of agent i
        are the other agents j with `W[i, j] > 0`.
      num_classes: The number of classes; static under `jax.jit`.
      mask: `[agents, batch]` bool, False for samples that are padding. By default all samples count.
      step: The training step, which selects the round of a time-varying graph.
      per_sample: Whether the features of a sample are independent of the rest of its batch. If so,
        the neighbours' batches are concatenated instead of vmapped, which is faster on accelerators.

    Returns:
      The `CrossFeatures` of all agents.

    Raises:
      ValueError: If the shapes do not match the graph, or if `apply_fn` returns something else.

    Example:
      >>> def apply_fn(params, inputs):
      ...     features = jnp.tanh(inputs @ params["hidden"])
      ...     return features, features @ params["head"]
      >>> params = ccl_jax.replicate({"hidden": jnp.ones((5, 16)), "head": jnp.ones((16, 3))}, 4)
      >>> inputs, labels = jnp.ones((4, 8, 5)), jnp.zeros((4, 8), int)
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> cross = ccl_jax.compute_cross_features(apply_fn, params, inputs, labels, ring, 3)
      >>> cross.neighbor_features.shape, cross.class_sums.shape
      ((4, 2, 8, 16), (4, 3, 16))
    """
    arguments.check_not_mapped("compute_cross_features")
    topology = arguments.as_topology(topology)
    arguments.check_stacked(params, topology.agents)
    batch = Batch(
        *arguments.stacked_batch(inputs, labels, mask, topology.agents // arguments.count_shards())
    )
    batch = batch._replace(mask=_unweighted(batch.mask))
    params, batch = jax.lax.stop_gradient((jax.tree.map(jnp.asarray, params), batch))

    def forward(params: PyTree, inputs: PyTree) -> Outputs:
        return arguments.checked_outputs(apply_fn(params, inputs))

    comm = Round(Network(topology, devices=arguments.count_shards()), step)
    received = losses.collect(
        ("neighbor_features", "class_sums"),
        comm,
        with_fast_convolutions(forward),
        comm.send("params", params),
        batch,
        num_classes,
        per_sample=per_sample,
    )
    neighbor_features, neighbor_mask = received["neighbor_features"]
    class_sums, class_counts = received["class_sums"]
    return CrossFeatures(neighbor_features, neighbor_mask, class_sums, class_counts, batch.mask)


def ccl_losses(
    features: jax.Array,
    labels: jax.Array | np.ndarray,
    cross: CrossFeatures,
    *,
    mask: jax.Array | np.ndarray | None = None,
    distance: str | Distance = "mse",
) -> tuple[jax.Array, jax.Array]:
    """Computes the two cross-feature contrastive losses of one agent.

    With the agent's features z, the features z_j of neighbour j's model on the same batch, and the
    mean feature m[c] of class c over the agent's own batch and its neighbours' batches::

        L_mv = Σ_j mean((z - z_j)²)
        L_dv = mean((z - m[labels])²)

    The means run over samples and features. Gradients flow through z only. Use `jax.vmap` for all
    agents. Reference: Aketi & Roy, WACV 2024, arXiv:2310.15890.

    Args:
      features: `[batch, F]`, the agent's features on its own batch. The paper computes them with the
        parameters after `gossip`.
      labels: `[batch]` integers.
      cross: One agent's part of the `CrossFeatures`, without the agents axis.
      mask: `[batch]` bool, False for padding. The default is the mask that was passed to
        `compute_cross_features`.
      distance: "mse" (the paper's), "l1", "huber", "cosine", or a function that maps two
        `[batch, F]` arrays to `[batch]` distances.

    Returns:
      The scalars `(l_mv, l_dv)`: the model-variant and the data-variant loss.

    Raises:
      ValueError: If the arguments still have the agents axis, or if the distance is unknown.

    Example:
      >>> def apply_fn(w, x):
      ...     return w * x, x
      >>> params = jnp.array([1.0, 3.0])
      >>> inputs, labels = jnp.array([[[1.0]], [[2.0]]]), jnp.array([[0], [0]])
      >>> pair = ccl_jax.graphs.make("ring", 2)
      >>> cross = ccl_jax.compute_cross_features(apply_fn, params, inputs, labels, pair, 1)
      >>> features, _ = jax.vmap(apply_fn)(params, inputs)
      >>> l_mv, l_dv = jax.vmap(ccl_jax.ccl_losses)(features, labels, cross)
      >>> print(l_mv, l_dv)
      [ 4. 16.] [0.25 2.25]
    """
    cross = jax.tree.map(jnp.asarray, cross)
    if cross.neighbor_features.ndim != 3 or np.shape(features) != cross.neighbor_features.shape[1:]:
        raise ValueError(
            f"features have shape {list(np.shape(features))} and cross.neighbor_features has shape "
            f"{list(cross.neighbor_features.shape)}, but one agent's [batch, F] and "
            "[degree, batch, F] are required. For all agents, use jax.vmap(ccl_jax.ccl_losses)."
        )
    if isinstance(distance, str):
        distance = look_up("distance", distance, losses.DISTANCES)
    features, labels = jnp.asarray(features, cross.neighbor_features.dtype), jnp.asarray(labels)
    mask = cross.sample_mask if mask is None else _unweighted(jnp.asarray(mask))
    mask &= labels >= 0
    l_mv = model_variant_loss(
        features, cross.neighbor_features, cross.neighbor_mask, mask, distance
    )
    l_dv = data_variant_loss(features, labels, cross.class_sums, cross.class_counts, mask, distance)
    return l_mv, l_dv


def _flatten(params: PyTree) -> tuple[list[jax.Array], Any]:
    """Returns the leaves as JAX arrays, and the tree structure."""
    leaves, structure = jax.tree.flatten(jax.tree.map(jnp.asarray, params))
    if not any(map(is_float, leaves)):
        raise ValueError(
            "params contains no floating-point array, so there is nothing to average. Convert "
            "integer arrays with .astype(float)."
        )
    return leaves, structure


def _graph_mixer(topology: Topology, step: int | jax.Array) -> Callable[[PyTree], PyTree]:
    """Returns the function that multiplies stacked leaves by the graph's mixing matrix."""
    block = Block(make_schedule(topology, arguments.count_shards()))
    rows = graph_rows(topology, step, block.ids)
    weighted_sums = mixing.choose("auto", topology.degree, topology.agents)
    return Links.from_rows(block, *rows, weighted_sums).mix


def _matrix_of_step(matrices: Any, step: int | jax.Array) -> jax.Array:
    """Returns the `[agents, agents]` matrix that applies in a step."""
    matrices = jnp.asarray(matrices.toarray() if hasattr(matrices, "toarray") else matrices)
    if matrices.ndim not in (2, 3) or matrices.shape[-1] != matrices.shape[-2]:
        raise ValueError(
            f"The mixing matrix has shape {list(matrices.shape)}. Pass a Topology, or a matrix of "
            "shape [agents, agents] or [rounds, agents, agents]."
        )
    return matrices if matrices.ndim == 2 else matrices[step % len(matrices)]


def _matrix_mixer(matrix: jax.Array) -> Callable[[PyTree], PyTree]:
    """Returns the function that multiplies stacked leaves by a matrix, which may be traced."""
    shards = arguments.count_shards()

    def mix(tree: PyTree) -> PyTree:
        if shards == 1:
            return mixing.matrix_product(matrix, tree)
        rows = matrix.reshape(shards, -1, len(matrix))[jax.lax.axis_index(AXIS)]
        return mixing.matrix_product(rows, jax.lax.all_gather(tree, AXIS, tiled=True))

    return mix


def _unweighted(mask: jax.Array) -> jax.Array:
    if mask.dtype != bool:
        raise ValueError(
            f"mask has dtype {mask.dtype}, but CCL's losses weight all samples equally. Pass the "
            "booleans `mask > 0`."
        )
    return mask
