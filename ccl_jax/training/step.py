"""One training step of all agents, in the order of the CCL paper (arXiv:2310.15890).

docs/method.md has the equations of its five steps. All arrays are stacked over agents, and the step is
one pure function. The trainer, `ccl_jax.make_train_step` and real sites all use it. The algorithm's
`communicate` performs steps 1 and 2, and its `update` performs step 5.
"""

from collections.abc import Callable

import jax.numpy as jnp
import optax

from ccl_jax import lowering, trees
from ccl_jax._core.batch import Batch
from ccl_jax.algorithms import Algorithm, base
from ccl_jax.models.finetuning import Model
from ccl_jax.network import Network
from ccl_jax.training import allocator, private_step
from ccl_jax.training._model import FunctionalModel, as_functional
from ccl_jax.training.exchange import communicate, cross_features, disclosed, mixes_statistics
from ccl_jax.training.local_gradients import make_gradients
from ccl_jax.training.local_update import next_state, update
from ccl_jax.training.objective import Objective
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics, report

Step = Callable[[TrainState, Batch], tuple[TrainState, StepMetrics]]


def make_step(
    model: Model | FunctionalModel,
    algorithm: Algorithm,
    network: Network,
    objective: Objective,
    schedule: optax.Schedule,
    *,
    gossip_batch_stats: bool = False,
    agents_at_once: int | None = None,
) -> Step:
    """Builds one training step of all agents, a pure function to be jitted.

    Args:
      model: Returns (features, logits) for one agent.
      algorithm: The method.
      network: The graph, with its compression and faults.
      objective: The loss.
      schedule: Learning rate by step.
      gossip_batch_stats: Mix the running statistics of batch norm by the graph's weights, whatever the
        gossip rate, and count them as traffic; otherwise each agent keeps its own. Algorithms with an
        exact mean gradient always average them.
      agents_at_once: The largest number of agents whose models a device computes at once; default: all.

    Returns:
      `step(state, batch) -> (state, metrics)`. If the objective has a privacy mechanism, the batch
      is a `PrivateBatch`.

    Raises:
      ValueError: Statistics cannot be mixed because the weights do not average (push-sum), or the
        algorithm cannot be made private.
    """
    objective = objective.on(network)
    model, is_private = as_functional(model), objective.privacy is not None
    if is_private:
        model = private_step.protect(model, algorithm)
    with_statistics = mixes_statistics(gossip_batch_stats, algorithm, network)
    algorithm = base.clip(algorithm, objective.clip_norm)
    gradients = make_gradients(model, algorithm, network, objective)

    def step(state: TrainState, batch: Batch) -> tuple[TrainState, StepMetrics]:
        lr = jnp.asarray(schedule(state.step), trees.sum_type(state.params))
        comm = network.round(state.step, state.memory, disclosed(model, objective, state, batch))

        # 1. Send the parameters to the neighbours and mix.
        # 2. Update the algorithm's state, for example the quasi-global momentum.
        sent = communicate(algorithm, state, comm, lr, with_statistics)

        # 3. Compute cross-features with the models as they were received, before mixing.
        targets = cross_features(model, objective, state, sent, batch, comm)

        # 4. Take the gradient of the loss at the mixed parameters, on the local batch.
        local = gradients(state, sent, targets, batch, comm)

        # 5. Apply the local update, for example Nesterov momentum.
        updated = update(algorithm, state, sent, local, comm, lr)

        new_state = next_state(network, state, sent, targets, local, updated, comm)
        return new_state, report(local, updated, comm, lr)

    def step_in_groups(state: TrainState, batch: Batch) -> tuple[TrainState, StepMetrics]:
        group_size = private_step.group_size(agents_at_once) if is_private else agents_at_once
        with lowering.in_groups(group_size):
            allocator.tune(model, network, state, batch)
            return step(state, batch)

    return step_in_groups
