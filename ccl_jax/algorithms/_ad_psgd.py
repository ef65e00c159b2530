"""AD-PSGD: asynchronous decentralized parallel SGD.

Lian et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML 2018,
arXiv:1710.06952, Algorithm 1 with pairwise averages. Agent i computes a gradient at a copy xh_i of its
model. Neighbours may average with x_i meanwhile, so the gradient is stale. Then it draws a
neighbour j:

    x_i <- x_i - eta g_i(xh_i);   xh_i <- x_i;   x_i, x_j <- (x_i + x_j) / 2

The average is atomic, so it preserves the mean of the models. As in the paper's wait-free
implementation, the update comes first, and the next gradient is computed during the exchange.

Every agent starts averages, as in the paper's Algorithm 1. The paper's implementation and the
simulator sacs-epfl/decentralized-learning-simulator instead divide the agents into active and passive
ones, and a passive agent never starts an exchange. In that simulator, the average is not atomic: each
side averages when the other's model arrives.
"""

from typing import Any

import jax

from ccl_jax import trees
from ccl_jax.algorithms import base, graph_checks
from ccl_jax.algorithms._asynchronous import ASYNCHRONOUS, Event, asynchronous

PyTree = Any


@base.register(
    "ad-psgd",
    summary="asynchronous: each stale gradient is followed by an average with one neighbour",
    reference="Lian et al., ICML 2018, arXiv:1710.06952",
    graph="static, undirected",
    check=(graph_checks.static, graph_checks.undirected),
    capabilities=ASYNCHRONOUS,
)
def ad_psgd(
    *, momentum: float = 0.0, nesterov: bool = False, weight_decay: float = 1e-4
) -> base.Algorithm:
    """Builds AD-PSGD.

    Args:
      momentum: beta of each agent's local momentum. The paper's experiments use 0.9.
      nesterov: Whether to use Nesterov's form of the momentum.
      weight_decay: lam, added to the gradient.
    """
    direction = base.sgd_of_one_agent(momentum, nesterov, weight_decay)

    def update(
        grads: PyTree, eval_params: PyTree, params: PyTree, state: PyTree, event: Event
    ) -> tuple[PyTree, PyTree]:
        step, state = direction.update(grads, state, eval_params)
        return trees.axpy(-event.lr, step, params), state

    def receive(
        message: PyTree, params: PyTree, state: PyTree, event: Event
    ) -> tuple[PyTree, PyTree]:
        return jax.tree.map(lambda x, y: (x + y) / 2, params, message), state

    return asynchronous(init=direction.init, update=update, receive=receive, mutual=True)
