"""Synchronous data-parallel training over the links of the graph.

Agent i has the mean gradient g_i of the n_i samples in its batch. The agents add up n_i g_i and n_i
along a spanning tree, the root sends both sums back, and every agent takes the same step:

    g = sum_i n_i g_i / sum_i n_i;   x <- x + optimizer(g)

The models therefore stay identical, and training equals that of a single model on the union of the
batches, however the data are partitioned. This is the usual all-reduce of data centres (for example
Goyal et al., arXiv:1706.02677), routed between neighbours. With weighted examples, n_i is their total
weight. With `weighting="agents"`, n_i is 1 for every batch that is not empty. The running statistics of
batch norm are averaged in the same messages. `Round.tree_sum` divides a large sum among several trees.

A step takes twice the depth of the tree in communication rounds and needs every agent. The method is
therefore meant for few steps with large batches, and for an optimizer that makes good use of them.
"""

from typing import Any, NamedTuple

import jax
import optax

from ccl_jax import trees
from ccl_jax.algorithms import _exact, _named_optimizers, _optax, _soap, base, graph_checks
from ccl_jax.network import Round

PyTree = Any

NAME = "tree-all-reduce"
OWN_OPTIMIZERS = {"sgd": _named_optimizers.sgd}
CAPABILITIES = base.Capabilities(
    "average",
    rarely=False,
    lossless="needs every agent in every average. Remove --offline",
    along_tree=True,
)
GRAPH: dict[str, Any] = {
    "graph": "static, undirected, connected",
    "check": (graph_checks.static, graph_checks.undirected, graph_checks.connected),
}

# XLA rounds an update differently if it is computed once and then copied. Up to this number of agents,
# each computes its own, so that stored runs and recorded results can be repeated bit for bit.
_FEW_AGENTS = 64


class TreeState(NamedTuple):
    """The state of `tree-all-reduce`.

    Attributes:
      optimizer: The state of the Optax optimizer, which is the same at every agent. SOAP's is stored
        only once, because its factors can be several times as large as the model.
    """

    optimizer: optax.OptState


@base.register(
    NAME,
    summary="exact mean gradient along a spanning tree, then any Optax optimizer",
    reference="data-parallel training, e.g. Goyal et al., arXiv:1706.02677",
    capabilities=CAPABILITIES,
    **GRAPH,
)
def tree_all_reduce(
    *,
    optimizer: str | optax.GradientTransformation = "sgd",
    weighting: str = "samples",
    **options: Any,
) -> base.Algorithm:
    """Averages the gradients exactly, and applies an Optax optimizer.

    Args:
      optimizer: "sgd", "muon", "soap", the name of another Optax optimizer such as "adamw", or an
        optimizer object. The updates of an object are multiplied by the learning rate of the step.
      weighting: "samples" gives every sample the same weight, as in training on pooled data. "agents"
        gives every agent with a nonempty batch the same weight, as in gossip.
      **options: The arguments of a named optimizer. "sgd" and "muon" accept `momentum` (default 0.9),
        `nesterov` (True) and `weight_decay` (1e-4). "muon" also accepts `matrix_axes` and the other
        arguments of `optax.contrib.muon`. "soap" accepts `matrix_axes` and the arguments of
        `algorithms.soap`. Other names accept their arguments in Optax.

    Raises:
      ValueError: If the optimizer or the weighting is unknown, or the optimizer does not accept the
        options.
    """
    base.choice("weighting", weighting, _exact.WEIGHTINGS)
    _named_optimizers.check_ranges(NAME, options)
    for_step = _named_optimizers.make(optimizer, options, **OWN_OPTIMIZERS)
    needs_loss: bool | None = None

    def init(params: PyTree, comm: Round) -> TreeState:
        transform = for_step(params, comm, 1.0)
        state = transform.init(jax.tree.map(lambda x: x[0], params))
        if _soap.is_in(state) and comm.local_steps == 1:
            return TreeState(trees.Shared(state))
        return TreeState(jax.vmap(transform.init)(params))

    def communicate(
        params: PyTree, state: TreeState, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, TreeState, None]:
        return params, state, None

    def average(grads: PyTree, comm: Round) -> tuple[PyTree, jax.Array | None]:
        nonlocal needs_loss
        if needs_loss is None:  # The answer takes a trace of the optimizer, and never changes.
            needs_loss = _optax.needs_loss(for_step(grads, comm, 1.0), grads)
        losses = _optax.losses_of(comm) if needs_loss else None
        weights = _exact.agent_weights(weighting, comm.batch_weights)
        return _exact.mean_along_tree(comm, "gradients", grads, weights, losses)

    def apply(
        grads: PyTree,
        params: PyTree,
        state: TreeState,
        comm: Round,
        lr: jax.Array,
        losses: jax.Array | None,
    ) -> tuple[PyTree, TreeState]:
        # Local steps, which an object runs with a warning, let the agents differ.
        are_many_equal = comm.agents > _FEW_AGENTS and comm.local_steps == 1
        is_shared = isinstance(state.optimizer, trees.Shared)
        update = _optax.update_once if is_shared or are_many_equal else _optax.update_each
        updates, optimizer_state = update(
            for_step(params, comm, lr), grads, state.optimizer, params, losses
        )
        return trees.axpy(lr, updates, params), TreeState(optimizer_state)

    return base.Algorithm(init, communicate, _exact.ExactUpdate(average, apply))
