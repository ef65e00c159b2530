"""The public function that gives an agent a personal model, and the checks of its arguments."""

import numbers
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from ccl_jax._core import messages, ranges
from ccl_jax._core.names import look_up
from ccl_jax.data.examples import Reader
from ccl_jax.data.missing_values import refuse_masked
from ccl_jax.training import metrics, scorer
from ccl_jax.training.library import bad_data, examples, step_parts
from ccl_jax.training.library.evaluation import checked_scorer
from ccl_jax.training.library.personalization.selection import NOT_PRIVATE, PersonalModel, adapt
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.metrics import Metric
from ccl_jax.training.objective import Objective
from ccl_jax.training.state import TrainState

PyTree = Any


@messages.python_names(messages.LIBRARY_SPELLINGS)
def personalize(
    step: Callable[..., Any],
    params: PyTree,
    data: Any,
    *,
    model_state: PyTree = None,
    groups: Any = None,
    metric: str | Metric | None = None,
    batch_size: int = 32,
    seed: int = 0,
) -> PersonalModel:
    """Adapts a trained model to the training data of one agent. Nothing is sent.

    It tries a shift of the logits by the agent's class frequencies, and then a short fine-tuning. Each
    change is fitted to half of the examples, and kept only if it reliably lowers the loss on the other
    half, and does not worsen the metric there. The result is exactly a model that has passed this test.
    An agent with fewer than 10 different examples or groups keeps the shared model.
    docs/personal.md describes the method and its limits.

    The result is not differentially private, even if the step is.

    Args:
      step: The step from `make_train_step`. Its model, loss and trainable parameters are used, but not
        its algorithm, learning rate or feature losses.
      params: The trained parameters of one model, without an agents axis.
      data: The agent's training examples, in a form that `evaluate` accepts. Never pass test examples.
      model_state: The other variables of the model, such as batch statistics, which are not changed.
      groups: `[examples]` integers or strings, such as the patient of each example. The examples of a
        group stay in one half, and count as one observation. By default, copies form a group.
      metric: A `Metric`, or a name such as "auc". The default is "accuracy"; "balanced_accuracy" if the
        step has class weights or logit adjustment; and "loss" if it has a `loss_fn`.
      batch_size: The number of examples per step.
      seed: The seed of the halves and the batches.

    Returns:
      A named tuple with the personal `params`, and the chosen strengths `shift` and `fine_tuning`. Each
      is between 0 and 1, and 0 if that change was not kept.

    Raises:
      ValueError: If the parameters, the model state, the data or the groups do not fit the model.

    Example:
      >>> def apply_fn(params, x):
      ...     return x @ params["kernel"] + params["bias"][None]
      >>> _, step = ccl_jax.make_train_step(apply_fn, ccl_jax.graphs.make("ring", 4), optax.sgd(0.1))
      >>> shared = {"kernel": jnp.eye(3), "bias": jnp.zeros(3)}
      >>> x, y = np.random.default_rng(0).normal(size=(100, 3)), np.full(100, 2)
      >>> personal = ccl_jax.personalize(step, shared, (x, y))
      >>> scores = ccl_jax.evaluate(step, personal.params, (x, y))
      >>> personal.shift, scores["accuracy"] > 0.95
      (1.0, True)
    """
    parts = step_parts.of(step)
    ranges.check_range("batch_size", batch_size, ranges.COUNT)
    ranges.check_range("seed", seed, ranges.SEED)
    if isinstance(params, TrainState):
        raise ValueError(
            "params is a TrainState, which holds all agents. Pass the parameters of one model, such as "
            "ccl_jax.consensus(ccl_jax.evaluation_params(step, state))."
        )
    variables = step_parts.initial_variables(params, model_state)
    own = examples.held_out("data", data)
    if groups is not None:
        groups = _checked_groups(groups, own.size)
    size = scorer.at_once(parts, batch_size)
    _check_model(parts, variables, own, size)
    if not isinstance(metric, Metric):
        metric = look_up("metric", metric or _default_metric(parts.objective), metrics.named())
    checked_scorer(parts, variables, own, [metric], size)
    if parts.objective.privacy is not None:
        messages.warn(NOT_PRIVATE)
    return adapt(parts, variables, own, size, groups, seed, metric)


def _default_metric(objective: Objective) -> str:
    if objective.loss_fn is not None:
        return "loss"
    is_balanced = objective.class_weights or objective.logit_adjustment
    return "balanced_accuracy" if is_balanced else "accuracy"


def _checked_groups(groups: Any, size: int) -> np.ndarray:
    """Returns the groups of `size` examples as an array that can be sorted."""
    refuse_masked("groups", groups)
    if np.shape(groups) != (size,):
        raise ValueError(
            f"groups has shape {list(np.shape(groups))}. Pass one group for each of the {size:,} "
            "examples."
        )
    # Without this dtype, NumPy would turn a NaN among strings into the group "nan".
    for row, group in enumerate(np.asarray(groups, object)):
        is_number = isinstance(group, numbers.Real) and np.isfinite(float(group))
        if not is_number and not isinstance(group, str | bytes):
            raise ValueError(
                f"The group of row {row} is {group!r}. Pass an integer or a string for every example, "
                "and give an example without a known group a group of its own."
            )
    array = np.asarray(groups)
    return array.astype(str) if array.dtype == object else array


def _check_model(
    parts: StepParts, variables: scorer.Variables, data: Reader, batch_size: int
) -> None:
    """Raises ValueError if the variables or the examples do not fit the model and its loss."""
    batch = data.batch(np.zeros((1, batch_size), int))
    inputs = jax.tree.map(lambda x: x[0], parts.checked_batch(batch).inputs)
    try:
        outputs = jax.eval_shape(parts.outputs, variables, inputs)
    except Exception as error:  # A model can raise errors of any type.
        _check_not_stacked(parts, variables)
        if jax.tree.leaves(variables[1]):
            raise
        raise ValueError(
            f"The model fails without a model_state: {str(error).rstrip('.')}. If it has batch "
            "statistics or other state, pass model_state=ccl_jax.consensus(state.model_state). "
            "Otherwise, check that params and the inputs fit the model."
        ) from error
    try:
        scorer.Scorer(parts, variables, batch)
    except Exception:  # A model may broadcast stacked parameters, so that only its loss fails.
        _check_not_stacked(parts, variables)
        raise
    # Reading all examples from a disk could take longer than the personalization.
    if parts.objective.loss_fn is None and data.is_in_memory:
        label, classes = bad_data.largest_label(data), outputs[1].shape[-1]
        if label.value >= classes:
            raise ValueError(
                f"The data contain the label {label.value}, but the model has only {classes} logits. "
                "Number the classes from 0, as in the joint training."
            )


def _check_not_stacked(parts: StepParts, variables: scorer.Variables) -> None:
    """Explains a failure of the model. Alone, the shapes prove nothing: a layer may have this width."""
    agents = parts.network.topology.agents
    for name, tree in zip(("params", "model_state"), variables, strict=True):
        if {np.shape(x)[:1] for x in jax.tree.leaves(tree)} == {(agents,)}:
            raise ValueError(
                f"Every array in {name} has a leading axis of {agents}, so it seems to hold the models "
                f"of all agents. Pass one model, such as ccl_jax.consensus({name})."
            )
