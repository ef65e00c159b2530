"""The interface `Algorithm`, and the operations from which most algorithms are built.

An algorithm is a record of pure functions, built by a function that closes over hyper-parameters
(as an optax transform is). The functions act on whole stacks: every leaf of `params` leads with the
agents axis. One step calls them in this order:

    eval_params, state, models = algorithm.communicate(params, state, comm, lr)
    grads = ...                                   # of each agent's loss, at eval_params
    params, state = algorithm.update(grads, eval_params, state, comm, lr)

`params` is what agents send to each other. For most methods it is the model after the local step, which
is mixed when the next step begins. Many papers instead mix at the end of a step. The sequence of
operations is the same: the mixing of their step t happens here at the start of step t + 1, and the first
exchange of a run is of equal models. Evaluation uses `params`, the models before they are mixed.

Every leaf of the state is a scalar or leads with the agents axis. All messages go through `comm`, the
`ccl_jax.network.Round` of the step, which counts the bytes.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax.network import Message, Round

PyTree = Any

# gamma in (0, 1]: a number, or by step.
GossipRate: TypeAlias = optax.ScalarOrSchedule


class Algorithm(NamedTuple):
    """A decentralized optimization algorithm, as pure functions of stacked pytrees.

    Every leaf of `params` has a leading agents axis. Every leaf of the state is a scalar or has one,
    too. The functions exchange values only through `comm`, the `Round` of the step.

    Attributes:
      init: `init(params, comm) -> state`.
      communicate: `communicate(params, state, comm, lr) -> (eval_params, state, models)`, the exchange
        before the gradient. The gradient is taken at `eval_params`. `models` is the `Message` that
        carried the models, from which cross-features are computed, or None if none were sent.
      update: `update(grads, eval_params, state, comm, lr) -> (params, state)`, the local step.
      combine: None, or for cross-gradient algorithms `combine(grads, cross, state, comm) ->
        (grads, state)`, which is called before `update`. `cross` has leaves `[agents, degree, ...]`:
        the gradients of the neighbours' models on the agent's own batch.
      models: `models(params, state) -> params`, the models to evaluate. They differ from `params` in
        push-sum, which divides by a weight, and in federated averaging with a server model.

    Example:
      >>> def communicate(params, state, comm, lr):
      ...     models = comm.send("params", params)
      ...     return comm.mix(models), state, models
      >>> def update(grads, mixed, state, comm, lr):
      ...     return jax.tree.map(lambda x, g: x - lr * jnp.sign(g), mixed, grads), state
      >>> method = ccl_jax.algorithms.Algorithm(lambda params, comm: (), communicate, update)
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> init, step = ccl_jax.make_train_step(lambda w, x: (x, x @ w), ring, method, learning_rate=0.1)
    """

    init: Callable[..., PyTree]
    communicate: Callable[..., tuple[PyTree, PyTree, Message | None]]
    update: Callable[..., tuple[PyTree, PyTree]]
    combine: Callable[..., tuple[PyTree, PyTree]] | None = None
    models: Callable[[PyTree, PyTree], PyTree] = lambda params, state: params


def rate_at(gossip_rate: GossipRate, talk: Round) -> jax.Array | float:
    """Returns the gossip rate gamma of a step. It is 1 for an exact average, which all must reach."""
    gamma = gossip_rate(talk.step) if callable(gossip_rate) else gossip_rate
    return gamma if talk.exact is None else jnp.where(talk.exact, 1.0, gamma)


def gossip(talk: Round, message: Message, gossip_rate: GossipRate) -> tuple[PyTree, PyTree]:
    """x + r with r = gamma * (W - I) x.

    Returns:
      The mixed values and the displacement r.
    """
    return talk.approach(message, rate_at(gossip_rate, talk))


def heavy_ball(
    momentum: float, nesterov: bool, weight_decay: float
) -> Callable[[PyTree, PyTree, PyTree], tuple[PyTree, PyTree]]:
    """Returns PyTorch's SGD without the learning rate, as a function `(g, x, m) -> (d, m)`.

    It computes u = g + lam x and m <- beta m + u. The direction d is u + beta m (Nesterov), or m.
    """

    def step(grads: PyTree, params: PyTree, m: PyTree) -> tuple[PyTree, PyTree]:
        u = trees.axpy(weight_decay, params, grads)
        m = trees.axpy(momentum, m, u)
        return trees.axpy(momentum, m, u) if nesterov else m, m

    return step


def no_rate(params: PyTree) -> jax.Array:
    """The learning rate of the step before the first one: 0."""
    return jnp.zeros((), trees.sum_type(params))


def safe_previous(lr_previous: jax.Array, lr: jax.Array) -> jax.Array:
    """The learning rate to divide by: the previous step's, or this one's before there was any.

    At the start of a warm-up both are 0, and models move only by rounding errors. The result is then
    infinite, so that the quotient is 0. The floor of 1e-8 is that of the RelaySGD code.
    """
    rate = jnp.where(lr_previous > 0, lr_previous, lr)
    return jnp.where(rate > 0, jnp.maximum(rate, 1e-8), jnp.inf)
