"""An `Algorithm`, and the three phases of its step, each followed by a check of its results.

The checks run while a step is traced, so they cost nothing at run time.

An algorithm reads the losses and statistics from its `Round`, and may leave results there. The phases
convert between this and their own arguments and results, so that no caller depends on it.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax

from ccl_jax.algorithms import contracts
from ccl_jax.network import Message, Round

PyTree = Any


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


class Exchange(NamedTuple):
    """The result of `communicate`.

    Attributes:
      eval_params: The parameters at which to take the gradient.
      state: The algorithm's state.
      models: The message that holds the models; None if the algorithm sends no models.
      sampled: `[agents]` bool, the agents that train in this step; None if all do.
    """

    eval_params: PyTree
    state: PyTree
    models: Message | None
    sampled: jax.Array | None


class Update(NamedTuple):
    """The result of `update`.

    Attributes:
      params: The new parameters.
      state: The algorithm's new state.
      statistics: The running statistics, which the algorithm may have averaged.
      used: `[agents]` bool, the agents whose gradients the algorithm has used; None if it uses all.
    """

    params: PyTree
    state: PyTree
    statistics: dict[int, jax.Array]
    used: jax.Array | None


def communicate(
    algorithm: Algorithm, params: PyTree, state: PyTree, comm: Round, lr: jax.Array
) -> Exchange:
    """Runs the exchange that precedes the gradient."""
    result = algorithm.communicate(params, state, comm, lr)
    eval_params, state, models = contracts.parts(
        "communicate", result, "(eval_params, state, models)"
    )
    contracts.check_exchange(eval_params, models, params)
    if models is None:  # The algorithm may have sent the models without returning the message.
        models = comm.sent(params)
    return Exchange(eval_params, state, models, comm.used_gradients)


def combine(
    algorithm: Algorithm,
    grads: PyTree,
    cross_grads: PyTree,
    state: PyTree,
    comm: Round,
    losses: jax.Array | None,
) -> tuple[PyTree, PyTree]:
    """Combines the local gradients with cross-gradients; returns the gradients and the state."""
    assert algorithm.combine is not None
    comm.losses = losses
    result = algorithm.combine(grads, cross_grads, state, comm)
    return contracts.parts("combine", result, "(grads, state)")


def update(
    algorithm: Algorithm,
    grads: PyTree,
    eval_params: PyTree,
    state: PyTree,
    comm: Round,
    lr: jax.Array,
    *,
    losses: jax.Array | None,
    statistics: Mapping[int, jax.Array],
    like: tuple[PyTree, PyTree],
) -> Update:
    """Takes the local step; the new (params, state) must have the shapes and dtypes of `like`.

    `Round` documents `losses` and `statistics`.
    """
    comm.losses, comm.statistics = losses, dict(statistics)
    result = algorithm.update(grads, eval_params, state, comm, lr)
    params, state = contracts.parts("update", result, "(params, state)")
    contracts.check_step((params, state), like)
    return Update(params, state, comm.statistics, comm.used_gradients)
