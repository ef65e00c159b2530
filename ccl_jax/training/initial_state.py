"""The state before the first step, in which all agents have the same model."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ccl_jax import losses, models, trees
from ccl_jax._core.batch import Batch
from ccl_jax.algorithms import Algorithm, ExactUpdate, contracts
from ccl_jax.devices.compilation import quick_jit
from ccl_jax.losses import needs
from ccl_jax.models.finetuning import Model
from ccl_jax.network import Memory, Network, OutlineNetwork, Round
from ccl_jax.network.round import StepInputs
from ccl_jax.training import evaluated_weights, logit_adjustment
from ccl_jax.training._model import FunctionalModel, as_functional
from ccl_jax.training.exchange import forward_for_losses, lazy_matrix_axes
from ccl_jax.training.objective import Objective
from ccl_jax.training.state import TrainState
from ccl_jax.training.step import make_step

PyTree = Any


def init_state(
    model: Model,
    algorithm: Algorithm,
    network: Network,
    objective: Objective,
    image_shape: tuple[int, ...],
    key: jax.Array,
    *,
    params: PyTree | None = None,
    gossip_batch_stats: bool = False,
) -> TrainState:
    """The state before the first step: all agents start from the same model.

    Args:
      model: Returns (features, logits).
      algorithm: The method.
      network: What it talks through.
      objective: The loss.
      image_shape: `(H, W, C)`.
      key: `jax.random.key` of the run.
      params: Parameters of one agent from which all start; default: drawn with the key.
      gossip_batch_stats: As for `make_step`.
    """
    image = jax.ShapeDtypeStruct((1, *image_shape), jnp.result_type(float))

    def build(variables: tuple[PyTree, PyTree], run_key: jax.Array) -> TrainState:
        parts = (as_functional(model), algorithm, network, objective)
        return start_state(*parts, variables, image, run_key, gossip_batch_stats)

    return for_one_call(build)(*make_draw(model, image_shape)(key, params))


def start_state(
    model: FunctionalModel,
    algorithm: Algorithm,
    network: Network,
    objective: Objective,
    variables: tuple[PyTree, PyTree],
    inputs: PyTree,
    key: jax.Array,
    gossip_batch_stats: bool,
    with_memory: bool = True,
) -> TrainState:
    """The state before the first step, as a pure function.

    All agents start from `variables`, one agent's (params, model_state). Only the shapes and dtypes of
    `inputs`, one agent's batch, are used. Unless `with_memory`, the network's memory is empty, which
    suffices to trace a step.
    """
    agents, network = network.topology.agents, network.whole()
    objective = objective.on(network)
    params, model_state = trees.stack(variables, agents)
    matrix_axes = lazy_matrix_axes(model, *variables, inputs)
    comm = Round(network, 0, inputs=StepInputs(matrix_axes=matrix_axes))
    algorithm_state = algorithm.init(params, comm)
    contracts.check_start(algorithm_state, agents)
    evaluated_weights.check_state(params, algorithm_state)

    kept = {}
    if objective.weights:
        features, logits = jax.eval_shape(forward_for_losses(model, objective), variables, inputs)
        own = losses.Own(features, logits, *_shapes_of_labels_and_mask(features))
        stored_models = (params, model_state) if network.local_steps > 1 else None
        kept = needs.start(objective.needs, agents, objective.num_classes, features, stored_models)
        if memories := objective.memories(own):
            kept["memory"] = trees.stack(memories, agents)
    if objective.logit_adjustment:
        kept |= logit_adjustment.start(agents, objective.num_classes, params)
    state = TrainState(jnp.int32(0), params, model_state, algorithm_state, kept, Memory(), key)

    memory = Memory()
    if with_memory and network.remembers:
        parts = (model, algorithm, network, objective)
        memory = _memory_shapes(*parts, state, inputs, gossip_batch_stats)
    return state._replace(memory=Memory.before(memory))


def _memory_shapes(
    model: FunctionalModel,
    algorithm: Algorithm,
    network: Network,
    objective: Objective,
    state: TrainState,
    inputs: PyTree,
    gossip_batch_stats: bool,
) -> Memory:
    """Returns the shapes of the network's memory, by tracing a step that sends the same messages.

    Tracing takes seconds for a deep model, so this step omits the work on which no message's shape
    depends: the backward pass, compression, privacy, and an optimizer that follows an exact mean.
    """

    def train(params: PyTree, *arguments: PyTree) -> Any:
        return model.train(jax.lax.stop_gradient(params), *arguments)

    if isinstance(update := algorithm.update, ExactUpdate):
        only_average = ExactUpdate(update.average, lambda grads, params, own, *_: (params, own))
        algorithm = algorithm._replace(update=only_average)
    objective = dataclasses.replace(objective, privacy=None)
    if objective.loss_fn is not None:  # The targets that it takes are not known yet.
        objective = dataclasses.replace(
            objective, loss_fn=lambda _, labels: jnp.zeros(labels.shape)
        )
    step = make_step(
        dataclasses.replace(model, train=train),
        algorithm,
        OutlineNetwork(network),
        objective,
        optax.constant_schedule(0.0),
        gossip_batch_stats=gossip_batch_stats,
    )
    agents, one_batch = network.topology.agents, Batch(inputs, *_shapes_of_labels_and_mask(inputs))
    batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((agents, *x.shape), x.dtype), one_batch)
    with models.plain_layers():
        return jax.eval_shape(step, state, batch)[0].memory


def _shapes_of_labels_and_mask(rows: PyTree) -> tuple[Any, Any]:
    shape = jax.tree.leaves(rows)[0].shape[:1]
    return jax.ShapeDtypeStruct(shape, jnp.int32), jax.ShapeDtypeStruct(shape, bool)


@models.shared_by_runs
def make_draw(model: Model, image_shape: tuple[int, ...]) -> Callable[..., Any]:
    """`draw(key, params or None) -> ((params, model_state), the run's key)`, for runs of any method."""

    def drawn(key: jax.Array, given: PyTree) -> tuple[PyTree, jax.Array]:
        init_key, run_key = jax.random.split(key)
        params, model_state = models.init(model, init_key, image_shape)
        return (params if given is None else given, model_state), run_key

    return for_one_call(drawn)


def for_one_call(fn: Callable[..., Any]) -> Callable[..., Any]:
    """One compilation instead of one for every small operation; on a CPU not worth optimising."""
    return quick_jit(fn, level=0)
