"""The loss of one agent on its batch, and its gradient."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import losses
from ccl_jax._core import jaxprs
from ccl_jax._core.batch import Batch
from ccl_jax.losses import needs
from ccl_jax.models.finetuning import Model
from ccl_jax.training import (
    batch_statistics,
    custom_loss,
    example_weights,
    logit_adjustment,
    microbatches,
    trimming,
)
from ccl_jax.training._model import FunctionalModel, as_functional
from ccl_jax.training.objective import LAMBDAS, Objective

PyTree = Any


class Seen(NamedTuple):
    """What one agent's forward pass tells beside its loss.

    Attributes:
      cross_entropy: Mean over the batch, scalar.
      losses: By name, the feature losses without weights, scalars.
      correct: int32, how many samples were classified rightly.
      model_state: New model collections.
      kept: What feature losses keep for the next exchange.
      metrics: The metrics of the objective's `loss_fn`, averaged over the batch.
    """

    cross_entropy: jax.Array
    losses: dict[str, jax.Array]
    correct: jax.Array
    model_state: PyTree
    kept: dict[str, PyTree]
    metrics: PyTree = None


def make_loss_fn(model: Model | FunctionalModel, objective: Objective) -> Callable[..., Any]:
    """The loss of one agent.

    Returns:
      `loss_fn(params, model_state, batch, received, rise, key) -> (loss, Seen)` with one agent's
      `Batch`, what it has received (`needs.collect`), the warm-up factor of the feature losses
      (`Objective.rise`), and a key for dropout.
    """
    functions = as_functional(model)
    distance = losses.DISTANCES[objective.distance]

    def task_loss(outputs, batch, received):
        if objective.loss_fn is None:
            return _classification(objective, outputs, batch, received.get(logit_adjustment.SHIFT))
        return _custom_task(objective, outputs, batch)

    def feature_losses(names, own, received):
        """Returns the values of these losses, and their new memories."""
        parts, memories = {}, {}
        for name in names:
            entry = losses.get(name)
            needed = {need: received[need] for need in objective.needs_of(name)}
            if entry.memory is not None:
                needed["memory"] = received["memory"][name]
            options = objective.loss_options.get(name, {})
            parts[name], memory = entry.value_and_memory(own, needed, distance, **options)
            uses_neighbors = needs.foreign(objective.needs_of(name))
            is_subsampled = uses_neighbors and needs.NEIGHBOR_SCALE in received
            if is_subsampled and entry.over_neighbors == "sum":
                parts[name] *= received[needs.NEIGHBOR_SCALE].astype(parts[name].dtype)
            if entry.memory is not None:
                memories[name] = memory
        return parts, memories

    def loss_fn(params, model_state, batch, received, rise=1.0, key=None):
        outputs, new_state = functions.train(params, model_state, batch.inputs, key)
        total, own, aux = task_loss(outputs, batch, received)
        parts, memories = feature_losses(objective.reported, own, received)
        # A loss of weight 0 stays out of the sum: 0 * inf would be NaN.
        for name, weight in objective.weights.items():
            total += jnp.asarray(rise * weight, total.dtype) * parts[name].astype(total.dtype)
        kept = needs.keep(objective.needs, own, objective.num_classes)
        if memories:
            kept["memory"] = memories
        if objective.measure and _has_training_mode(functions, params, model_state, batch.inputs):
            variables = jax.lax.stop_gradient((params, model_state))
            # Cross-features come from evaluation mode, so dropout would look like heterogeneity.
            _, evaluated, _ = task_loss(functions.forward(variables, batch.inputs), batch, received)
            parts |= feature_losses(LAMBDAS, evaluated, received)[0]
        return total, aux._replace(losses=parts, model_state=new_state, kept=kept)

    return loss_fn


def _has_training_mode(model: FunctionalModel, *arguments: PyTree) -> bool:
    """Whether a model draws random numbers or updates statistics in training."""
    program = jax.make_jaxpr(model.train)(*jax.eval_shape(lambda: arguments), jax.random.key(0))
    is_random = any(x.primitive.name == "random_bits" for x in jaxprs.walk(program))
    return is_random or any(batch_statistics.updated_leaves(model, *arguments))


def _classification(
    objective: Objective,
    outputs: tuple[jax.Array, jax.Array],
    batch: Batch,
    shift: jax.Array | None,
) -> tuple[jax.Array, losses.Own, Seen]:
    """Returns the built-in loss, the input of the feature losses, and the loss's own metrics.

    Only the cross-entropy with the labels sees the `shift` of logit adjustment. Label smoothing of
    shifted logits would raise the logits of the classes that the agent lacks.
    """
    own = losses.Own(*outputs, batch.labels, example_weights.counted(batch.mask))
    per_sample = optax.losses.softmax_cross_entropy_with_integer_labels(own.logits, own.labels)
    hit = (own.logits.argmax(axis=-1).astype(own.labels.dtype) == own.labels) & own.mask
    aux = Seen(losses.masked_mean(per_sample, batch.mask), {}, hit.sum(dtype=jnp.int32), None, {})
    if shift is not None:
        shifted = own.logits + shift[None].astype(own.logits.dtype)
        per_sample = optax.losses.softmax_cross_entropy_with_integer_labels(shifted, own.labels)
    return classification_loss(objective, own, per_sample, batch.mask), own, aux


def _custom_task(
    objective: Objective, outputs: PyTree, batch: Batch
) -> tuple[jax.Array, losses.Own | None, Seen]:
    """Like `_classification`, for a `loss_fn`. Without feature losses, the model needs no features."""
    assert objective.loss_fn is not None
    loss, metrics = custom_loss.mean_loss(objective.loss_fn, outputs, batch)
    own = (
        custom_loss.as_rows(outputs, batch, objective.reported_needs)
        if objective.reported
        else None
    )
    return loss, own, Seen(loss, {}, jnp.int32(0), None, {}, metrics)


def classification_loss(
    objective: Objective, outputs: losses.Own, cross_entropies: jax.Array, mask: jax.Array
) -> jax.Array:
    """The mean of the per-sample cross-entropies, with class weights and label smoothing."""

    def weighted_mean(values: jax.Array) -> jax.Array:
        if objective.class_weights:
            values *= jnp.asarray(objective.class_weights, values.dtype)[outputs.labels]
        return losses.masked_mean(values, mask)

    loss = weighted_mean(cross_entropies)
    if smoothing := objective.label_smoothing:
        uniform = jax.nn.logsumexp(outputs.logits, axis=-1) - outputs.logits.mean(axis=-1)
        loss += smoothing * (weighted_mean(uniform) - loss)
    return loss


def make_gradient_fn(model: Model | FunctionalModel, objective: Objective) -> Callable[..., Any]:
    """The gradient of `make_loss_fn` by the parameters, accumulated over microbatches if that helps.

    Returns:
      `gradient_fn(params, model_state, batch, received, rise, key) -> (grads, Seen)`.
    """
    grad_fn = jax.grad(make_loss_fn(model, objective), has_aux=True)
    functions = as_functional(model)

    def gradient_fn(params, model_state, batch, received, rise=1.0, key=None):
        def of_part(part: Batch, key: jax.Array | None) -> tuple[PyTree, Seen]:
            def of_trimmed(trimmed: Batch) -> tuple[PyTree, Seen]:
                return grad_fn(params, model_state, trimmed, received, rise, key)

            return trimming.at_shortest(functions, of_trimmed, part, part.inputs)

        count = microbatches.count_parts(functions, objective, params, model_state, batch, key)
        if count == 1:
            return of_part(batch, key)
        grads, cross_entropy, correct, metrics = microbatches.accumulate(
            of_part, functions, params, batch, key, count
        )
        return grads, Seen(cross_entropy, {}, correct, model_state, {}, metrics)

    return gradient_fn
