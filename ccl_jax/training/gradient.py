"""The loss of one agent on its batch, and its gradient."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import losses, lowering, trees
from ccl_jax._core import jaxprs
from ccl_jax._core.batch import Batch
from ccl_jax._core.plain_layers import plain_layers
from ccl_jax._core.separability import has_batch_statistics, is_separable
from ccl_jax.devices import memory
from ccl_jax.losses import needs
from ccl_jax.models.finetuning import Model
from ccl_jax.training import (
    batch_statistics,
    custom_loss,
    example_weights,
    logit_adjustment,
    trimming,
)
from ccl_jax.training._model import FunctionalModel, as_functional
from ccl_jax.training.objective import LAMBDAS, Objective

PyTree = Any

# On a CPU, the activations of few images stay in a core's cache from layer to layer. But each microbatch
# adds to all gradients: where activations are not many times larger than the parameters, nothing is
# gained.
_FEWEST_IMAGES = 8
_TIMES_PARAMETERS = 12
# A recurrent layer works on one position at a time, so its products need more samples to be fast.
_FEWEST_SEQUENCES = 32

# On every platform, larger batches are split, so that memory does not grow with the batch size.
_MOST_SAMPLES = 256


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
      `Batch`, what it has received (`needs.collect`), `Objective.rise`, and a key for dropout.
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
    """The gradient of `make_loss_fn` by the parameters, accumulated over microbatches where that helps.

    With feature losses or batch statistics, the batch stays whole. A `loss_fn`, and a model that is not
    declared `per_sample`, are split only on a CPU, if their operations keep the samples apart.

    Returns:
      `gradient_fn(params, model_state, batch, received, rise, key) -> (grads, Seen)`.
    """
    of_any_length = jax.grad(make_loss_fn(model, objective), has_aux=True)
    functions = as_functional(model)

    def gradient_fn(params: PyTree, model_state: PyTree, batch: Batch, *others: Any) -> PyTree:
        def of_batch(batch: Batch) -> PyTree:
            return of_any_length(params, model_state, batch, *others)

        return trimming.at_shortest(functions, of_batch, batch, batch.inputs)

    def count_parts(params: PyTree, model_state: PyTree, batch: Batch, key: jax.Array) -> int:
        if objective.microbatch_size is not None:
            if any(batch_statistics.updated_leaves(functions, params, model_state, batch.inputs)):
                raise ValueError(
                    "microbatch_size would change the model's batch statistics. Remove it, or use a "
                    "normalization without state, such as GroupNorm."
                )
            return math.ceil(len(batch.mask) / objective.microbatch_size)
        if objective.reported or jax.tree.leaves(model_state) or not isinstance(batch, Batch):
            return 1
        if isinstance(functions, trimming.Trimmed):
            return functions.count_parts(len(batch.mask))
        is_declared = functions.per_sample and objective.loss_fn is None
        if not is_declared and not lowering.uses_cpu_kernels():
            return 1
        count = _microbatches(model, params, batch.inputs, model_state)
        if count == 1 or (is_declared and functions.module is None):
            return count

        def per_sample(part: Batch) -> PyTree:
            outputs, _ = functions.train(params, model_state, part.inputs, key)
            if objective.loss_fn is None:
                return outputs
            return custom_loss.call(objective.loss_fn, outputs, part.labels, part.mask)

        part_size = math.ceil(len(batch.mask) / count)
        with plain_layers():
            if is_declared:  # A converted module promises this only for its evaluation mode.
                return 1 if has_batch_statistics(per_sample, batch, part_size) else count
            return count if is_separable(per_sample, batch, part_size) else 1

    def accumulated(params, model_state, batch, received, rise=1.0, key=None):
        count = count_parts(params, model_state, batch, key)
        if count == 1:
            return gradient_fn(params, model_state, batch, received, rise, key)

        def add(total, own):
            part, key = own
            grads, seen = gradient_fn(params, model_state, part, received, rise, key)
            share = part.mask.sum() / trees.nonzero(batch.mask.sum())
            means = trees.axpy(share, (grads, seen.cross_entropy), total[0])
            metrics = jax.tree.map(lambda x: share.astype(x.dtype) * x, seen.metrics)
            return (means, total[1] + seen.correct), metrics

        none = jax.tree.map(jnp.zeros_like, (params, jnp.zeros((), trees.sum_type(params))))
        if isinstance(functions, trimming.Trimmed):
            order = trimming.by_length(batch.inputs)
            batch = jax.tree.map(lambda x: x[order], batch)
        parts = _split(batch, count)
        keys = None if key is None else jax.random.split(key, count)
        ((grads, cross_entropy), correct), shares = jax.lax.scan(
            add, (none, jnp.int32(0)), (parts, keys)
        )
        metrics = jax.tree.map(lambda x: x.sum(axis=0), shares)
        return grads, Seen(cross_entropy, {}, correct, model_state, {}, metrics)

    return accumulated


def microbatched_forward(model: FunctionalModel) -> Callable[..., Any]:
    """Returns `model.forward`, which on a CPU computes a few samples at a time if that is faster."""

    def forward(variables: tuple[PyTree, PyTree], inputs: PyTree) -> PyTree:
        count = 1
        if model.per_sample and lowering.uses_cpu_kernels():
            count = _microbatches(model, variables[0], inputs, variables[1])
        if count == 1 or len(jax.tree.leaves(inputs)[0]) % count:
            return model.forward(variables, inputs)
        parts = jax.tree.map(lambda x: x.reshape(count, -1, *x.shape[1:]), inputs)
        outputs = jax.lax.map(lambda part: model.forward(variables, part), parts)
        return jax.tree.map(lambda x: jax.lax.collapse(x, 0, 2), outputs)

    return forward


def _split(batch: Batch, count: int) -> Batch:
    """Splits a batch into equal parts, and pads the last ones with masked copies of a sample."""
    if padding := -len(batch.mask) % count:

        def pad(x: jax.Array, mode: str = "edge") -> jax.Array:
            return jnp.pad(x, [(0, padding)] + [(0, 0)] * (x.ndim - 1), mode=mode)

        batch = jax.tree.map(pad, batch)._replace(mask=pad(batch.mask, "constant"))
    return jax.tree.map(lambda x: x.reshape(count, -1, *x.shape[1:]), batch)


def _microbatches(
    model: Model | FunctionalModel, params: PyTree, inputs: PyTree, model_state: PyTree = None
) -> int:
    """Returns the number of parts in which to compute a batch."""
    batch_size = jax.tree.leaves(inputs)[0].shape[0]
    fewest = math.ceil(batch_size / _MOST_SAMPLES)
    most = batch_size // _FEWEST_IMAGES if lowering.platform() == "cpu" else 1
    if max(fewest, most) < 2:
        return 1
    variables = (params, {} if model_state is None else model_state)
    program = _forward_program(as_functional(model), variables, inputs)
    activations = jaxprs.activation_bytes(program)
    if activations < memory.LARGE:
        return 1
    if any(x.primitive.name == "scan" for x in jaxprs.walk(program, enter_custom_rules=False)):
        most = min(most, batch_size // _FEWEST_SEQUENCES)
    parameters = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(params))
    most = min(most, activations // (_TIMES_PARAMETERS * max(parameters, 1)))
    fastest = max(n for n in range(1, max(1, most) + 1) if batch_size % n == 0)
    return max(fastest, fewest)


def activation_bytes(
    model: FunctionalModel, variables: tuple[PyTree, PyTree], inputs: PyTree
) -> int:
    """The total size of all intermediate results of one forward pass."""
    return jaxprs.activation_bytes(_forward_program(model, variables, inputs))


def _forward_program(
    model: FunctionalModel, variables: tuple[PyTree, PyTree], inputs: PyTree
) -> jaxprs.Program:
    return jax.make_jaxpr(model.forward)(*jax.eval_shape(lambda: (variables, inputs)))
