"""Steps 1 to 3 of a training step: the messages of the agents, and the cross-features."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import algorithms, trees
from ccl_jax._core.batch import Batch
from ccl_jax.algorithms import Algorithm, ExactUpdate, contracts
from ccl_jax.losses import needs
from ccl_jax.network import Message, Network, Round
from ccl_jax.network.round import StepInputs
from ccl_jax.privacy import CENTRE
from ccl_jax.training import custom_loss, example_weights
from ccl_jax.training._model import FunctionalModel
from ccl_jax.training.microbatches import microbatched_forward
from ccl_jax.training.objective import Objective
from ccl_jax.training.state import TrainState

PyTree = Any


class Sent(NamedTuple):
    """The result of `communicate`. All leaves are `[agents, ...]`.

    Attributes:
      params: The mixed parameters, at which the gradient is taken.
      model_state: The batch statistics from which the forward pass starts.
      algorithm: The algorithm's state.
      sampled: `[agents]` bool, the agents that train in this step; None if all do.
      unmixed: The agents' own pairs (params, model_state) before mixing.
      as_received: `as_received(comm)` returns these pairs as neighbours know them. It sends those
        parts that the algorithm has not sent.
    """

    params: PyTree
    model_state: PyTree
    algorithm: PyTree
    sampled: jax.Array | None
    unmixed: tuple[PyTree, PyTree]
    as_received: Callable[[Round], Message]


class Targets(NamedTuple):
    """The result of `cross_features`.

    Attributes:
      received: The inputs of the feature losses, by name; see `needs.collect`.
      kept: The entries of `TrainState.kept` that must last until the next exchange.
    """

    received: dict[str, Any]
    kept: dict[str, PyTree]


def communicate(
    algorithm: Algorithm, state: TrainState, comm: Round, lr: jax.Array, with_statistics: bool
) -> Sent:
    """Runs the algorithm's exchange, and if `with_statistics` also mixes the batch statistics."""
    result = algorithm.communicate(state.params, state.algorithm, comm, lr)
    mixed, algorithm_state, models = contracts.of_communicate(result, state.params, comm)
    model_state, statistics = state.model_state, None
    has_statistics = bool(jax.tree.leaves(model_state))
    if with_statistics and has_statistics:
        statistics = _send_statistics(comm, model_state)
        model_state = comm.mix(statistics)

    @functools.cache
    def as_received(comm: Round) -> Message:
        params = comm.send("models", state.params, after_mix=False) if models is None else models
        if has_statistics:
            return params.join(statistics or _send_statistics(comm, state.model_state))
        return params.map(lambda x: (x, state.model_state))

    # An algorithm may send models that differ from its parameters, as push-sum does.
    unmixed = (state.params if models is None else models.own), state.model_state
    return Sent(mixed, model_state, algorithm_state, comm.used_gradients, unmixed, as_received)


def cross_features(
    model: FunctionalModel,
    objective: Objective,
    state: TrainState,
    sent: Sent,
    batch: Batch,
    comm: Round,
) -> Targets:
    """Exchanges the inputs of all feature losses. Without such a loss, it computes and sends nothing."""
    now = {"previous_features": sent.unmixed, "mixed_features": (sent.params, sent.model_state)}
    own_models = {need: now[need] for need in needs.own_models(objective.needs)}
    kept = {}
    if "models" in state.kept:  # Local steps use the models of the last exchange.
        own_models = kept["models"] = trees.where(comm.active, own_models, state.kept["models"])

    batch = _batch_for_losses(model, objective, state, batch)
    received = {name: state.kept[name] for name in ("memory", CENTRE) if name in state.kept}
    # `Objective.measure` reports losses without training on them. They cause no traffic, and cannot
    # change the inputs of the other losses.
    for wanted, where in ((objective.needs, comm), (objective.measured_needs, comm.measuring())):
        # The models are sent in the step's own round if training needs them.
        sender = comm if needs.foreign(objective.needs) else where
        received = needs.collect(
            wanted,
            where,
            forward_for_losses(model, objective),
            sent.as_received(sender) if needs.foreign(wanted) else None,
            batch,
            objective.num_classes,
            state.kept,
            received,
            own_models,
            per_sample=model.per_sample,
            cross_neighbors=objective.cross_neighbors,
        )
    return Targets(received, kept)


def disclosed(
    model: FunctionalModel, objective: Objective, state: TrainState, batch: Batch
) -> StepInputs:
    """Returns the facts about the model and the batches that the algorithm may read."""
    shapes = trees.shapes_of_one((state.params, state.model_state, batch.inputs))
    matrix_axes = lazy_matrix_axes(model, *shapes)
    if objective.privacy is not None:  # The size of a Poisson sample is private.
        return StepInputs(matrix_axes=matrix_axes)
    weights = None if batch.mask.dtype == bool else batch.mask
    return StepInputs(example_weights.batch_sizes(batch.mask), weights, matrix_axes)


def mixes_statistics(gossip_batch_stats: bool, algorithm: Algorithm, network: Network) -> bool:
    """Whether `communicate` mixes the batch statistics. An exact update averages them itself."""
    if gossip_batch_stats and network.topology.stochastic != "row":
        raise ValueError(
            "gossip_batch_stats needs weights whose rows sum to 1. With a push-sum method, remove "
            "--gossip_batch_stats."
        )
    return gossip_batch_stats and not isinstance(algorithm.update, ExactUpdate)


def lazy_matrix_axes(model: FunctionalModel, *arguments: PyTree) -> Callable[[], Any]:
    """Only matrix optimizers call the result, so other algorithms do not pay for another trace."""
    return functools.cache(lambda: algorithms.trace_matrix_axes(model.train, *arguments))


def forward_for_losses(model: FunctionalModel, objective: Objective) -> Callable[..., Any]:
    """Returns `forward(variables, inputs) -> (features [rows, F], logits [rows, classes])`."""
    if objective.loss_fn is None:
        return microbatched_forward(model)

    def forward(variables: tuple[PyTree, PyTree], inputs: PyTree) -> tuple[jax.Array, jax.Array]:
        outputs = model.forward(variables, inputs)
        return custom_loss.features_and_logits(outputs, objective.reported_needs)

    return forward


def _send_statistics(comm: Round, model_state: PyTree) -> Message:
    # Compression or noise could make a variance negative.
    return comm.send("batch statistics", model_state, compress=False, noise=False, after_mix=False)


def _batch_for_losses(
    model: FunctionalModel, objective: Objective, state: TrainState, batch: Batch
) -> Batch:
    """Returns the agents' batches with one label and one mask entry for each row of features."""
    is_counted = jax.vmap(example_weights.counted)(batch.mask)
    if objective.loss_fn is None:
        return Batch(batch.inputs, batch.labels, is_counted)
    if not objective.reported:
        return Batch(batch.inputs, jnp.zeros(is_counted.shape, jnp.int32), is_counted)

    def of_agent(variables: tuple[PyTree, PyTree], batch: Batch) -> tuple[jax.Array, jax.Array]:
        outputs = jax.eval_shape(model.forward, variables, batch.inputs)
        placeholders = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), outputs)
        wanted = objective.reported_needs
        return custom_loss.labels_and_mask(placeholders, batch.labels, batch.mask, wanted)

    return Batch(batch.inputs, *jax.vmap(of_agent)((state.params, state.model_state), batch))
