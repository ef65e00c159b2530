"""Synchronous data-parallel training over the links of the graph.

Agent i has the mean gradient g_i of the n_i samples in its batch. The agents add up n_i g_i and n_i
along a spanning tree, the root sends both sums back, and every agent takes the same step:

    g = sum_i n_i g_i / sum_i n_i;   x <- x + optimizer(g)

The models therefore stay identical, and training equals that of a single model on the union of the
batches, however the data are partitioned. This is the usual all-reduce of data centres (for example
Goyal et al., arXiv:1706.02677), routed between neighbours.

A step takes twice the depth of the tree in communication rounds and needs every agent. The method is
therefore meant for few steps with large batches, and for an optimizer that makes good use of them.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import ranges, trees
from ccl_jax.algorithms import _optax, base, graph_checks, optimizers
from ccl_jax.network import Round

PyTree = Any

NAME = "tree-all-reduce"


class TreeState(NamedTuple):
    """The state of `tree-all-reduce`.

    Attributes:
      optimizer: The state of the Optax optimizer, which is the same at every agent.
    """

    optimizer: optax.OptState


@base.register(
    NAME,
    summary="exact mean gradient along a spanning tree, then any Optax optimizer",
    reference="data-parallel training, e.g. Goyal et al., arXiv:1706.02677",
    capabilities=base.Capabilities(
        "average",
        rarely=False,
        lossless=(
            "needs every agent in every step, so it does not support dropped messages. Remove "
            "--drop and --offline"
        ),
    ),
    graph="static, undirected, connected",
    check=(graph_checks.static, graph_checks.undirected, graph_checks.connected),
)
def tree_all_reduce(
    *, optimizer: str | optax.GradientTransformation = "sgd", **options: Any
) -> base.Algorithm:
    """Averages the gradients exactly, and applies an Optax optimizer.

    Args:
      optimizer: "sgd", "muon", the name of another Optax optimizer such as "adamw", or an optimizer
        object. The updates of an object are multiplied by the learning rate of the step.
      **options: The arguments of a named optimizer. "sgd" and "muon" accept `momentum` (default 0.9),
        `nesterov` (True) and `weight_decay` (1e-4). Other names accept their arguments in Optax.

    Raises:
      ValueError: If the optimizer is unknown or does not accept the options.
    """
    transform = _make_optimizer(optimizer, options)

    def init(params: PyTree, comm: Round) -> TreeState:
        return TreeState(jax.vmap(transform.init)(params))

    def communicate(
        params: PyTree, state: TreeState, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, TreeState, None]:
        return params, state, None

    def update(
        grads: PyTree, params: PyTree, state: TreeState, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, TreeState]:
        losses = _optax.losses_of(comm) if _optax.needs_loss(transform, params) else None
        grads, losses = _mean_over_samples((grads, losses), comm)
        updates, optimizer_state = _optax.update_each(
            transform, grads, state.optimizer, params, losses
        )
        return trees.axpy(lr, updates, params), TreeState(optimizer_state)

    return base.Algorithm(init, communicate, update)


def _mean_over_samples(means: PyTree, comm: Round) -> PyTree:
    """Turns each agent's means over its own batch into the means over all samples of the step."""
    dtype = trees.sum_type(means)
    sizes = comm.batch_sizes.astype(dtype)
    weighted = jax.tree.map(lambda x: trees.per_agent(sizes, x) * x.astype(dtype), means)
    sums, total_size = comm.tree_sum("gradients", (weighted, sizes))

    def divide(total: jax.Array, like: jax.Array) -> jax.Array:
        return (total / trees.per_agent(jnp.maximum(total_size, 1), total)).astype(like.dtype)

    return jax.tree.map(divide, sums, means)


def _make_optimizer(
    optimizer: str | optax.GradientTransformation, options: dict[str, Any]
) -> optax.GradientTransformation:
    """Returns an optimizer whose updates are those of a learning rate of 1."""
    if isinstance(optimizer, str):
        for name, value in options.items():
            if name in ranges.OPTIONS:
                ranges.check_option(NAME, name, value, None)
        own = {"sgd": _sgd, "muon": _muon}.get(optimizer)
        return optimizers._by_name(optimizer, options, own)
    if options:
        raise ValueError(
            f"{', '.join(options)} cannot be set, because the optimizer is already built. Pass "
            "hyperparameters to the function that builds the optimizer."
        )
    return optimizer


def _sgd(
    learning_rate: float, momentum: float = 0.9, nesterov: bool = True, weight_decay: float = 1e-4
) -> optax.GradientTransformation:
    """SGD with the defaults of `dsgdm-n`. `optax.sgd` has no weight decay."""
    return optax.chain(
        optax.add_decayed_weights(weight_decay), optax.sgd(learning_rate, momentum, nesterov)
    )


def _muon(
    learning_rate: float, momentum: float = 0.9, nesterov: bool = True, weight_decay: float = 1e-4
) -> optax.GradientTransformation:
    """Muon with decoupled weight decay for kernels; Adam for vectors and for a layer named "head"."""
    return optax.contrib.muon(
        learning_rate,
        beta=momentum,
        nesterov=nesterov,
        weight_decay=weight_decay,
        muon_weight_dimension_numbers=functools.partial(jax.tree.map_with_path, _as_matrix),
    )


def _as_matrix(
    path: tuple[Any, ...], parameter: jax.Array
) -> "optax.contrib.MuonDimensionNumbers | None":
    """Treats a hidden kernel `[..., outputs]` as a matrix whose rows are all of its other axes."""
    names = jax.tree_util.keystr(path, simple=True, separator="/").split("/")
    if parameter.ndim < 2 or "head" in names:
        return None
    last = parameter.ndim - 1
    return optax.contrib.MuonDimensionNumbers(tuple(range(last)), last)
