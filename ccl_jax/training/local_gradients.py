"""Step 4 of a training step: every agent's gradient, which may be private or sharpness-aware."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from ccl_jax import lowering, trees
from ccl_jax._core import randomness
from ccl_jax._core.batch import Batch
from ccl_jax.algorithms import Algorithm, contracts
from ccl_jax.models.kernels import with_fast_gradients
from ccl_jax.network import Network, Round
from ccl_jax.training import (
    batch_statistics,
    example_weights,
    logit_adjustment,
    private_step,
    sam,
    secure_sums,
)
from ccl_jax.training._model import FunctionalModel
from ccl_jax.training.exchange import Sent, Targets
from ccl_jax.training.gradient import Seen, make_gradient_fn
from ccl_jax.training.objective import Objective
from ccl_jax.training.state import TrainState

PyTree = Any


class Local(NamedTuple):
    """The results of the agents' work on their own batches. All leaves are `[agents, ...]`.

    Attributes:
      grads: The gradients.
      algorithm: The algorithm's state.
      model_state: The model state after the forward pass.
      statistics: The part of it that the algorithm may average; see `batch_statistics.select`.
      kept: The new entries of `TrainState.kept`.
      disclosed_losses: The losses that the algorithm may read; None in a private step.
      samples: The number of samples in each batch.
      forward: The losses and metrics of the forward pass.
    """

    grads: PyTree
    algorithm: PyTree
    model_state: PyTree
    statistics: dict[int, jax.Array]
    kept: dict[str, PyTree]
    disclosed_losses: jax.Array | None
    samples: jax.Array
    forward: Seen


def make_gradients(
    model: FunctionalModel, algorithm: Algorithm, network: Network, objective: Objective
) -> Callable[[TrainState, Sent, Targets, Batch, Round], Local]:
    """Builds the function that differentiates every agent's loss on its own batch."""
    is_private = objective.privacy is not None
    if is_private:
        plain_fn = private_step.make_gradient_fn(model, objective, network)
    else:
        plain_fn = make_gradient_fn(model, objective)
    gradient_fn = sam.sharpness_aware(plain_fn, objective.sam_rho, objective.sam_adaptive)
    cross_gradient = _make_cross_gradient(model, objective)

    def gradients(
        state: TrainState, sent: Sent, targets: Targets, batch: Batch, comm: Round
    ) -> Local:
        keys, warmup_factor = _dropout_keys(state, comm), objective.rise(state.step)
        shift, class_counts = logit_adjustment.advance(
            objective.logit_adjustment, state.kept, batch
        )

        def of_agent(key: jax.Array, *arguments: PyTree) -> tuple[PyTree, Seen]:
            return gradient_fn(*arguments, warmup_factor, key)

        grads, forward = with_fast_gradients(lowering.over_agents(of_agent))(
            keys, sent.params, sent.model_state, batch, targets.received | shift
        )
        comm.record_computation()

        algorithm_state, losses = sent.algorithm, None if is_private else forward.cross_entropy
        if (
            algorithm.combine is not None
        ):  # Some algorithms differentiate the neighbours' models, too.
            cross_grads = comm.cross(cross_gradient, sent.as_received(comm), (batch, shift, keys))
            comm.losses = losses
            result = algorithm.combine(grads, cross_grads, algorithm_state, comm)
            grads, algorithm_state = contracts.of_combine(result)

        # The results of an empty or unsampled batch must not enter the algorithm's averages.
        samples = example_weights.batch_sizes(batch.mask)
        has_batch = samples > 0 if sent.sampled is None else (samples > 0) & sent.sampled
        before = sent.model_state, {name: state.kept[name] for name in forward.kept}
        model_state, kept = trees.where_agent(
            has_batch, (forward.model_state, forward.kept), before
        )

        shapes = trees.shapes_of_one((state.params, state.model_state, batch.inputs))
        if network.secure_sums:
            secure_sums.check_model_state(batch_statistics.unaveraged(model, *shapes))
        is_updated = batch_statistics.updated_leaves(model, *shapes)
        return Local(
            grads=grads,
            algorithm=algorithm_state,
            model_state=model_state,
            statistics=batch_statistics.select(model_state, is_updated),
            kept=kept | class_counts,
            disclosed_losses=losses,
            samples=samples,
            forward=forward,
        )

    return gradients


def _make_cross_gradient(model: FunctionalModel, objective: Objective) -> Callable[..., PyTree]:
    """Builds the gradient of a neighbour's model on the local batch, without feature losses."""
    cross_entropy = dataclasses.replace(
        objective, lambda_m=0.0, lambda_d=0.0, feature_losses=(), measure=False
    )
    gradient_fn = sam.sharpness_aware(
        make_gradient_fn(model, cross_entropy), objective.sam_rho, objective.sam_adaptive
    )

    def cross_gradient(variables: tuple[PyTree, PyTree], local_data: tuple[Any, ...]) -> PyTree:
        batch, shift, key = local_data
        return gradient_fn(*variables, batch, shift, 1.0, key)[0]

    return cross_gradient


def _dropout_keys(state: TrainState, comm: Round) -> jax.Array:
    """One random key per agent, which depends only on the run's key, the step and the agent."""
    key = randomness.step_key(state.key, randomness.Stream.DROPOUT, state.step)
    return jax.vmap(jax.random.fold_in, (None, 0))(key, comm.ids)
