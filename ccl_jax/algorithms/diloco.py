"""DiLoCo: local steps, an exact average, and an outer Nesterov step.

Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
arXiv:2311.08105. From the common model z, each agent takes `local_steps` steps of its inner optimizer on
n_i samples, and reaches x_i. Then:

    d = sum_i n_i (z - x_i) / sum_i n_i;   m <- beta m + d;   z <- z - eta_outer (d + beta m);   x_i <- z

The sum travels along a spanning tree of the graph. The state of the inner optimizer stays local.
With `weighting="agents"`, n_i is 1 for every agent that had any samples.
"""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax.algorithms import _exact, _families, base, optimizers, tree_all_reduce
from ccl_jax.network import Round

PyTree = Any


class DilocoState(NamedTuple):
    """The state of `diloco`.

    Attributes:
      inner: The state of each agent's inner optimizer.
      common: z, like the parameters.
      momentum: m, like the parameters.
      samples: `[agents]`, n_i.
    """

    inner: PyTree
    common: PyTree
    momentum: PyTree
    samples: jax.Array


@base.register(
    "diloco",
    summary="local steps of any optimizer, an exact average along a tree, an outer Nesterov step",
    reference="Douillard et al., arXiv:2311.08105",
    capabilities=dataclasses.replace(tree_all_reduce.CAPABILITIES, rarely=True),
    **tree_all_reduce.GRAPH,
)
def diloco(
    *,
    optimizer: str | optax.GradientTransformation = "adamw",
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    weighting: str = "samples",
    **options: Any,
) -> base.Algorithm:
    """DiLoCo with the paper's optimizers. The network's `local_steps` is the number of inner steps.

    Args:
      optimizer: The inner optimizer: "muon", "soap", the name of an Optax optimizer, or an object.
      outer_learning_rate: eta_outer.
      outer_momentum: beta.
      weighting: Whether all "samples" or all "agents" have the same weight in the average.
      **options: The arguments of a named inner optimizer.
    """
    base.choice("weighting", weighting, _exact.WEIGHTINGS)
    inner = optimizers._from_transformation(optimizer, 1.0, **options)
    nesterov = base.heavy_ball(outer_momentum, nesterov=True, weight_decay=0.0)

    def init(params: PyTree, comm: Round) -> DilocoState:
        zeros, samples = (
            optax.tree.zeros_like(params),
            jnp.zeros(len(comm.ids), trees.sum_type(params)),
        )
        return DilocoState(inner.init(params, comm), trees.copy(params), zeros, samples)

    def update(
        grads: PyTree, params: PyTree, state: DilocoState, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, DilocoState]:
        params, inner_state = inner.update(grads, params, state.inner, comm, lr)
        samples = state.samples + comm.batch_weights.astype(state.samples.dtype)
        samples = _exact.agent_weights(weighting, samples)
        local = state._replace(inner=inner_state, samples=samples)

        changes = optax.tree.sub(state.common, params)
        mean, _ = _exact.mean_along_tree(comm, "outer gradients", changes, samples)
        direction, momentum = nesterov(mean, state.common, state.momentum)
        common = trees.axpy(-outer_learning_rate, direction, state.common)
        averaged = DilocoState(inner_state, common, momentum, jnp.zeros_like(samples))
        return trees.where(comm.active, (common, averaged), (params, local))

    return base.Algorithm(init, _communicate, update)


@_families.mark(_families.DILOCO)
def _communicate(
    params: PyTree, state: DilocoState, comm: Round, lr: jax.Array
) -> tuple[PyTree, DilocoState, None]:
    return params, state, None
