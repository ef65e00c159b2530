"""Step 5 of a training step: the algorithm's update, and the state for the next step."""

from typing import Any, NamedTuple

import jax

from ccl_jax import trees
from ccl_jax.algorithms import Algorithm, contracts
from ccl_jax.network import Network, Round
from ccl_jax.training import batch_statistics
from ccl_jax.training.exchange import Sent, Targets
from ccl_jax.training.local_gradients import Local
from ccl_jax.training.state import TrainState

PyTree = Any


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


def update(
    algorithm: Algorithm, state: TrainState, sent: Sent, local: Local, comm: Round, lr: jax.Array
) -> Update:
    """Applies the gradients. An algorithm with exact averages also averages the batch statistics."""
    comm.losses, comm.statistics = local.disclosed_losses, dict(local.statistics)
    result = algorithm.update(local.grads, sent.params, local.algorithm, comm, lr)
    params, algorithm_state = contracts.of_update(result, before=(state.params, state.algorithm))
    return Update(params, algorithm_state, comm.statistics, comm.used_gradients)


def next_state(
    network: Network,
    state: TrainState,
    sent: Sent,
    targets: Targets,
    local: Local,
    updated: Update,
    comm: Round,
) -> TrainState:
    """Returns the state after a step. Agents that took no part in it keep their old values."""
    model_state, kept = batch_statistics.insert(local.model_state, updated.statistics), local.kept
    if updated.used is not None:
        kept = trees.where_agent(updated.used, kept, {name: state.kept[name] for name in kept})
        # An asynchronous algorithm knows only after its update which gradients it has used.
        if sent.sampled is None:
            model_state = trees.where_agent(updated.used, model_state, sent.model_state)

    new = (updated.params, model_state, updated.state, kept | targets.kept)
    if network.faults.offline:
        old = (state.params, state.model_state, state.algorithm, state.kept)
        new = trees.where_agent(comm.conditions.online, new, old)
    return TrainState(state.step + 1, *new, comm.memory(), state.key)
