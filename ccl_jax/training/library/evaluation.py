"""The public functions that evaluate the model of a step from `make_train_step`."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax._core import messages, ranges
from ccl_jax.data.examples import Reader
from ccl_jax.training.library import bad_data, examples, step_parts
from ccl_jax.training.library.functions import consensus
from ccl_jax.training.library.parameters import weights_in_use
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.metrics import Metric
from ccl_jax.training.scorer import Scorer, Variables
from ccl_jax.training.state import TrainState

PyTree = Any


@messages.python_names(messages.LIBRARY_SPELLINGS)
def evaluate(
    step: Callable[..., Any],
    state: PyTree,
    data: Any,
    *,
    batch_size: int = 32,
    metrics: str | Metric | Iterable[str | Metric] = (),
    model_state: PyTree = None,
) -> dict[str, float]:
    """Computes the loss and metrics of a step on held-out data, as `train_at_site` does.

    The loss is that of training, with its class weights and label smoothing, but without feature losses
    and weight decay. The metrics are the accuracy, or those that a `loss_fn` returns. They are weighted
    like the loss and averaged over all axes, but per-example metrics ignore token weights. A scalar
    metric must be a mean over the batch or over its mask. The last batch is padded only if the model or
    the loss requires a fixed batch size.

    Args:
      step: The step from `make_train_step`, which may have been passed to `jax.jit` or `shard_step`.
      state: A `TrainState`, to evaluate the consensus of its `evaluation_params`; or the parameters of
        one model.
      data: `(inputs, targets)` or `(inputs, targets, weights)` with leaves `[examples, ...]`, or a
        random-access source of such tuples. Weights are per example or per token.
      batch_size: The number of examples that are evaluated at once.
      metrics: Any of "balanced_accuracy", "macro_f1" and "auc". Each is a mean over the classes for
        which it is defined, and NaN unless two classes occur. The AUC compares each class with the rest,
        and keeps all logits in memory. It is exact, so "auc_error", its bound at real sites, is 0. The
        model must return logits, not probabilities; one logit per label means two classes. Metrics
        that are registered with `training.metrics.register` are also accepted; they omit rows of weight
        0, and ignore other weights. A `Metric` with a function sees all outputs and targets at once.
      model_state: The other variables of the model, if `state` holds only parameters.

    Returns:
      The "loss" and the metrics, by name. If the loss is NaN, so are its metrics. If an example's loss
      is not finite, a warning names its row.

    Raises:
      ValueError: If the data do not fit the model, have masked values or numbers beyond 32 bits, or if
        a metric is unknown.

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
    if not isinstance(state, TrainState):
        variables = step_parts.initial_variables(state, model_state)
    elif model_state is None:
        variables = _consensus((evaluation_params(step, state), state.model_state))
    else:
        raise ValueError("model_state cannot be combined with a TrainState. Remove model_state.")
    held_out = examples.held_out("data", data)
    requested = [metrics] if isinstance(metrics, str | Metric) else list(metrics)
    scorer = checked_scorer(parts, variables, held_out, requested, batch_size)
    values = scorer.compute(scorer.totals(variables, held_out))
    if "auc" in scorer.requested:
        values["auc_error"] = 0.0
    if not np.isfinite(values["loss"]):
        _warn_about_bad_example(parts, variables, held_out, scorer.batch_size)
    return values


def checked_scorer(
    parts: StepParts,
    variables: Variables,
    data: Reader,
    metrics: Sequence[str | Metric],
    batch_size: int,
) -> Scorer:
    """Raises ValueError if the loss or a metric would ignore a class because its label is -1."""
    scorer = Scorer.of(parts, variables, data, metrics, batch_size)
    if parts.objective.loss_fn is None:
        inputs = data.batch(np.zeros((1, scorer.batch_size), int)).inputs
        examples.check_labels("data", data, bad_data.count_logits(parts, variables, inputs))
    elif scorer.requested:
        examples.check_labels("data", data, scorer.num_classes)
    return scorer


def _warn_about_bad_example(
    parts: StepParts, variables: Variables, data: Reader, batch_size: int
) -> None:
    """Parameters that are not finite fail on all examples, which says nothing about the data."""
    if not all(np.isfinite(x).all() for x in jax.tree.leaves(variables[0])):
        return
    test = bad_data.loss_test(parts, [variables], is_training=False)
    if found := next(bad_data.search(test, data.batch, np.arange(data.size), batch_size), None):
        messages.warn(
            f"The loss of row {found.row} of the data is not finite. Check that example for missing "
            "values, and for labels or token ids outside the model's range. If it is valid, the model "
            "has diverged."
        )


def evaluation_params(step: Callable[..., Any], state: TrainState) -> PyTree:
    """Returns the parameters with which each agent's model should be evaluated or saved.

    They differ from `state.params` for push-sum algorithms and for schedule-free optimizers. The trainer
    and real sites evaluate and return the same weights.

    With gossip or "diloco", the agents do not share the state of a schedule-free optimizer. If their
    data differ, each agent's averaged weights can be close to chance, although their mean is a good
    model. Use the `consensus` of the result in that case, or train with "tree-all-reduce".

    Args:
      step: The step from `make_train_step`, which may have been passed to `jax.jit` or `shard_step`.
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
    return weights_in_use(parts.algorithm, parts.trainable, state)


_consensus = jax.jit(consensus)
