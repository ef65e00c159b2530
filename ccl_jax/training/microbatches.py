"""Splits an agent's batch into microbatches, if that is faster or needs less memory.

The results equal those of the whole batch, except for rounding and the draws of dropout.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import lowering, trees
from ccl_jax._core import jaxprs, separability
from ccl_jax._core.batch import Batch
from ccl_jax._core.plain_layers import plain_layers
from ccl_jax.devices import memory
from ccl_jax.training import batch_statistics, custom_loss, trimming
from ccl_jax.training._model import FunctionalModel
from ccl_jax.training.objective import Objective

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


def count_parts(
    model: FunctionalModel,
    objective: Objective,
    params: PyTree,
    model_state: PyTree,
    batch: Batch,
    key: Any,
) -> int:
    """Returns the number of microbatches over which one agent's gradient is accumulated.

    With feature losses or batch statistics, the batch stays whole. A `loss_fn`, and a model that is not
    declared `per_sample`, are split only on a CPU, if their operations keep the samples apart.
    """
    if objective.microbatch_size is not None:
        if any(batch_statistics.updated_leaves(model, params, model_state, batch.inputs)):
            raise ValueError(
                "microbatch_size would change the model's batch statistics. Remove it, or use a "
                "normalization without state, such as GroupNorm."
            )
        return math.ceil(len(batch.mask) / objective.microbatch_size)
    if objective.reported or jax.tree.leaves(model_state) or not isinstance(batch, Batch):
        return 1
    if isinstance(model, trimming.Trimmed):
        return model.count_parts(len(batch.mask))
    is_declared = model.per_sample and objective.loss_fn is None
    if not is_declared and not lowering.uses_cpu_kernels():
        return 1
    count = _count_for_size(model, params, batch.inputs, model_state)
    if count == 1 or (is_declared and model.module is None):
        return count

    def per_sample(part: Batch) -> PyTree:
        outputs, _ = model.train(params, model_state, part.inputs, key)
        if objective.loss_fn is None:
            return outputs
        return custom_loss.call(objective.loss_fn, outputs, part.labels, part.mask)

    part_size = math.ceil(len(batch.mask) / count)
    with plain_layers():
        if is_declared:  # A converted module promises this only for its evaluation mode.
            return 1 if separability.has_batch_statistics(per_sample, batch, part_size) else count
        return count if separability.is_separable(per_sample, batch, part_size) else 1


def accumulate(
    gradient_of: Callable[[Batch, Any], tuple[PyTree, Any]],
    model: FunctionalModel,
    params: PyTree,
    batch: Batch,
    key: jax.Array | None,
    count: int,
) -> tuple[PyTree, jax.Array, jax.Array, PyTree]:
    """Combines `gradient_of(part, key) -> (grads, Seen)` over `count` parts of a batch.

    Returns:
      The gradient, the cross-entropy, the number of correct predictions, and the metrics.
    """

    def add(total: Any, part_and_key: Any) -> tuple[Any, PyTree]:
        part, key = part_and_key
        grads, seen = gradient_of(part, key)
        share = part.mask.sum() / trees.nonzero(batch.mask.sum())
        means = trees.axpy(share, (grads, seen.cross_entropy), total[0])
        metrics = jax.tree.map(lambda x: share.astype(x.dtype) * x, seen.metrics)
        return (means, total[1] + seen.correct), metrics

    zeros = jax.tree.map(jnp.zeros_like, (params, jnp.zeros((), trees.sum_type(params))))
    if isinstance(model, trimming.Trimmed):
        order = trimming.by_length(batch.inputs)
        batch = jax.tree.map(lambda x: x[order], batch)
    parts = _split(batch, count)
    keys = None if key is None else jax.random.split(key, count)
    ((grads, cross_entropy), correct), shares = jax.lax.scan(
        add, (zeros, jnp.int32(0)), (parts, keys)
    )
    return grads, cross_entropy, correct, jax.tree.map(lambda x: x.sum(axis=0), shares)


def microbatched_forward(model: FunctionalModel) -> Callable[..., Any]:
    """Returns `model.forward`, which on a CPU computes a few samples at a time if that is faster."""

    def forward(variables: tuple[PyTree, PyTree], inputs: PyTree) -> PyTree:
        count = 1
        if model.per_sample and lowering.uses_cpu_kernels():
            count = _count_for_size(model, variables[0], inputs, variables[1])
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


def _count_for_size(
    model: FunctionalModel, params: PyTree, inputs: PyTree, model_state: PyTree = None
) -> int:
    """Returns the number of parts that suits the sizes of the activations and the parameters."""
    batch_size = jax.tree.leaves(inputs)[0].shape[0]
    fewest = math.ceil(batch_size / _MOST_SAMPLES)
    most = batch_size // _FEWEST_IMAGES if lowering.platform() == "cpu" else 1
    if max(fewest, most) < 2:
        return 1
    variables = (params, {} if model_state is None else model_state)
    program = _forward_program(model, variables, inputs)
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
