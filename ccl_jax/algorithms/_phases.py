"""The three phases of an algorithm's step, each followed by a check of what the algorithm returned.

The checks run while a step is traced, so they cost nothing at run time.
"""

from typing import TYPE_CHECKING, Any

import jax

from ccl_jax._deprecation import TRANSLATORS
from ccl_jax.algorithms import contracts
from ccl_jax.network import Message, Round

if TYPE_CHECKING:
    from ccl_jax.algorithms.base import Algorithm

PyTree = Any


def communicate(
    algorithm: "Algorithm", params: PyTree, state: PyTree, comm: Round, lr: jax.Array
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
    algorithm: "Algorithm", grads: PyTree, cross_grads: PyTree, state: PyTree, comm: Round
) -> tuple[PyTree, PyTree]:
    """Combines the local gradients with cross-gradients; returns the gradients and the state."""
    assert algorithm.combine is not None
    result = algorithm.combine(grads, cross_grads, state, comm)
    return contracts.parts("combine", result, "(grads, state)")


def update(
    algorithm: "Algorithm",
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
