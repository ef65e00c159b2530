"""The public functions that evaluate the model of a step from `make_train_step`."""

from collections.abc import Callable, Iterable
from typing import Any

import jax
import numpy as np
import optax

from ccl_jax import _messages, ranges, trees
from ccl_jax._library import class_metrics, evaluator, examples, step_parts
from ccl_jax._library.functions import consensus
from ccl_jax._library.parameters import Layout
from ccl_jax.algorithms import Algorithm
from ccl_jax.training.step import TrainState

PyTree = Any


@_messages.python_names(_messages.LIBRARY_SPELLINGS)
def evaluate(
    step: Callable[..., Any],
    state: PyTree,
    data: Any,
    *,
    batch_size: int = 32,
    metrics: str | Iterable[str] = (),
    model_state: PyTree = None,
) -> dict[str, float]:
    """Computes the loss and metrics of a step on held-out data, as `train_at_site` does.

    The loss is that of training, with its class weights and label smoothing, but without feature losses
    and weight decay. The metrics are the accuracy, or those that a `loss_fn` returns. They are weighted
    like the loss and averaged over all axes, but per-example metrics ignore token weights. A scalar
    metric must be a mean over the batch or over its mask. The last batch is padded only if the model or
    the loss requires a fixed batch size.

    Args:
      step: The step from `make_train_step`.
      state: A `TrainState`, to evaluate the consensus of its `evaluation_params`; or the parameters of
        one model.
      data: `(inputs, targets)` or `(inputs, targets, weights)` with leaves `[examples, ...]`, or a
        random-access source of such tuples. Weights are per example or per token.
      batch_size: The number of examples that are evaluated at once.
      metrics: Any of "balanced_accuracy", "macro_f1" and "auc". Each is a mean over the classes for
        which it is defined. The AUC compares each class with the rest, from a histogram of at most 4,096
        bins; the result's entry "auc_error" bounds its difference from the exact value. The model must
        return logits, not probabilities; one logit per label means two classes.
      model_state: The other variables of the model, if `state` holds only parameters.

    Returns:
      The "loss" and the metrics, by name.

    Raises:
      ValueError: If the data do not fit the model, or if a metric is unknown.

    Example:
      >>> def apply_fn(w, x):
      ...     return x, x @ w
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> init, step = ccl_jax.make_train_step(apply_fn, ring, optax.sgd(0.1))
      >>> x, y = np.eye(2, dtype=np.float32)[[0, 0, 0, 0]], np.array([0, 0, 0, 1])
      >>> state = init(jnp.eye(2), x[:1])
      >>> scores = ccl_jax.evaluate(step, state, (x, y), metrics=["balanced_accuracy"])
      >>> scores["accuracy"], scores["balanced_accuracy"]
      (0.75, 0.5)
    """
    parts = step_parts.of(step)
    ranges.check_range("batch_size", batch_size, ranges.COUNT)
    requested = evaluator.class_metric_names(metrics)
    if not isinstance(state, TrainState):
        variables = step_parts.initial_variables(state, model_state)
    elif model_state is None:
        variables = _consensus((evaluation_params(step, state), state.model_state))
    else:
        raise ValueError("model_state cannot be combined with a TrainState. Remove model_state.")
    held_out = examples.held_out("data", data)
    size = min(batch_size, parts.objective.microbatch_size or batch_size)
    batch = held_out.batch(np.zeros((1, size), int))
    totals = evaluator.Evaluator(parts, variables, batch, requested).totals(variables, held_out)
    means = {name: evaluator.mean_of(sums) for name, sums in totals.sums.items()}
    return means | class_metrics.compute(totals.counts, requested)


def evaluation_params(step: Callable[..., Any], state: TrainState) -> PyTree:
    """Returns the parameters with which each agent's model should be evaluated or saved.

    They differ from `state.params` for push-sum algorithms and for schedule-free optimizers.

    Args:
      step: The step from `make_train_step`.
      state: A state of that step.

    Returns:
      A pytree like `state.params`, with leaves `[agents, ...]`.

    Example:
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> optimizer = optax.contrib.schedule_free_sgd(0.1)
      >>> init, step = ccl_jax.make_train_step(lambda w, x: (x, x @ w), ring, optimizer)
      >>> state = init(jnp.eye(2), jnp.ones((1, 2)))
      >>> ccl_jax.consensus(ccl_jax.evaluation_params(step, state)).shape
      (2, 2)
    """
    parts = step_parts.of(step)
    layout = Layout(trees.shapes_of_one(state.params), parts.trainable)
    trained = trained_params(parts.algorithm, layout.for_algorithm(state))
    return layout.complete(trained, state.params)


def trained_params(algorithm: Algorithm, state: TrainState) -> PyTree:
    """Like `evaluation_params`, for a result of `Layout.for_algorithm`."""
    # With `optax.partition`, an optimizer's state covers only some of the parameters.
    by_path = {
        path: optimizer._replace(z=z)
        for optimizer in schedule_free_states(state)
        for path, z in jax.tree.leaves_with_path(optimizer.z)
    }

    def convert(path: Any, y: jax.Array) -> jax.Array:
        if (optimizer := by_path.get(path)) is None:
            return y
        b1, z = optimizer.b1.ravel()[0].astype(y.dtype), optimizer.z.astype(y.dtype)
        return optax.contrib.schedule_free_eval_params(optimizer._replace(b1=b1, z=z), y)

    return jax.tree.map_with_path(convert, algorithm.models(state.params, state.algorithm))


def schedule_free_states(state: TrainState) -> list[Any]:
    """Returns the states of the schedule-free optimizers inside the algorithm's state."""

    def is_schedule_free(node: Any) -> bool:
        return isinstance(node, optax.contrib.ScheduleFreeState)

    return list(
        filter(is_schedule_free, jax.tree.leaves(state.algorithm, is_leaf=is_schedule_free))
    )


_consensus = jax.jit(consensus)
