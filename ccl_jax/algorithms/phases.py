"""An `Algorithm`, and the three phases of its step, each followed by a check of its results.

The checks run while a step is traced, so they cost nothing at run time.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from ccl_jax._deprecation import TRANSLATORS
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


def communicate(
    algorithm: Algorithm, params: PyTree, state: PyTree, comm: Round, lr: jax.Array
) -> tuple[PyTree, PyTree, Message | None]:
    """Runs the exchange that precedes the gradient.

    Returns:
      The parameters at which to take the gradient, the algorithm's state, and the message that holds
      the models, or None if the algorithm sends no models.
    """
    result = algorithm.communicate(params, state, comm, lr)
    if (
        isinstance(result, tuple) and len(result) == 2
    ):  # An algorithm written for the first release.
        result = TRANSLATORS["without_models"](result, algorithm, params, state, comm)
    eval_params, state, models = contracts.parts(
        "communicate", result, "(eval_params, state, models)"
    )
    contracts.check_exchange(eval_params, models, params)
    if models is None:  # The algorithm may have sent the models without returning the message.
        models = comm.sent(params)
    return eval_params, state, models


def combine(
    algorithm: Algorithm, grads: PyTree, cross_grads: PyTree, state: PyTree, comm: Round
) -> tuple[PyTree, PyTree]:
    """Combines the local gradients with cross-gradients; returns the gradients and the state."""
    assert algorithm.combine is not None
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
    like: tuple[PyTree, PyTree],
) -> tuple[PyTree, PyTree]:
    """Takes the local step; the new (params, state) must have the shapes and dtypes of `like`."""
    result = algorithm.update(grads, eval_params, state, comm, lr)
    params, state = contracts.parts("update", result, "(params, state)")
    contracts.check_step((params, state), like)
    return params, state
