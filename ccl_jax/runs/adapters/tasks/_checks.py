"""Initializes the model of a task, and checks it against the data before training."""

import math
import warnings
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import privacy, trees
from ccl_jax._core.batch import Batch
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.preparation.untrained import blaming
from ccl_jax.tasks import Task, TaskDataset
from ccl_jax.training import FunctionalModel, class_metrics, scorer
from ccl_jax.training.library import arguments, examples, loss_checks, step_parts
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.scorer import Variables

PyTree = Any

_CHECKED_EXAMPLES = 4


class InitialModel(NamedTuple):
    """The model of a task before training.

    Attributes:
      model: Its functions.
      variables: One agent's `(params, model_state)`.
      inputs: An example batch of one agent.
      num_classes: The number of classes if every example has one label; otherwise None.
    """

    model: FunctionalModel
    variables: Variables
    inputs: PyTree
    num_classes: int | None


def initialize(task: Task, dataset: TaskDataset, seed: int) -> InitialModel:
    """Draws the initial parameters, and checks that the model accepts the training inputs."""
    inputs = dataset.train.example_inputs()
    with blaming(f"The model of the task {task.name} fails on the inputs {_form(inputs)}"):
        model, params, model_state = task.init(jax.random.key(seed), inputs)
        variables = step_parts.initial_variables(params, model_state)
        outputs = jax.eval_shape(model.forward, variables, inputs)
    num_classes = task.num_classes
    if task.loss_fn is None:
        num_classes = _count_logits(task, dataset, outputs)
    if task.loss_fn is None or any(
        x.name in class_metrics.NAMES and not x.function for x in task.metrics
    ):
        examples.check_labels(f"the task {task.name}", dataset.train, num_classes)
    if num_classes is None or dataset.train.labels is None:
        return InitialModel(model, variables, inputs, None)
    for split in (dataset.train, dataset.test):
        if split.labels is not None and split.labels.max() >= num_classes:
            raise ValueError(
                f"The task {task.name} has the label {split.labels.max()}, but only {num_classes} "
                f"classes; see {dataset.locate(split, int(split.labels.argmax()))}. Number the classes "
                "from 0, and give the model one logit for each."
            )
    return InitialModel(model, variables, inputs, num_classes)


def gaps_of_start(config: Config, task: Task, initial: InitialModel) -> tuple[str, ...]:
    """Refuses a private run whose initial model depends on the example that `initialize` has used.

    For a run that has already begun, it returns the reason why the run is not private.
    """
    if config.init_from:
        return ()
    zeros = jax.tree.map(np.zeros_like, initial.inputs)
    with blaming(f"The model of the task {task.name} cannot be initialized from zeros"):
        _, params, model_state = task.init(jax.random.key(config.seed), zeros)
    both = trees.to_plain((initial.variables, step_parts.initial_variables(params, model_state)))
    of_example, of_zeros = ([np.asarray(x).tobytes() for x in jax.tree.leaves(y)] for y in both)
    if of_example == of_zeros:
        return ()
    if not config.resume:
        raise ValueError(
            f"The task {task.name} initializes its model from the values of a training example, which "
            "differential privacy cannot protect. Use only the shape of the inputs to initialize the "
            "model, or remove --dp_epsilon."
        )
    return (privacy.INITIALIZED_FROM_DATA,)


def _count_logits(task: Task, dataset: TaskDataset, outputs: PyTree) -> int:
    """Checks that the cross-entropy applies, and returns the number of classes."""
    subject = f"The task {task.name} has no loss_fn, so it is a classification task"
    fix = "or pass a loss_fn to tasks.register."
    if dataset.train.labels is None or dataset.test.labels is None:
        raise ValueError(f"{subject}. Pass one integer label per example as the targets, {fix}")
    try:
        return jax.eval_shape(arguments.classifier_outputs, outputs)[1].shape[-1]
    except ValueError:
        raise ValueError(
            f"{subject}, but its model returns {_form(outputs)}. Return logits [batch, classes] or "
            f"(features [batch, F], logits), with two classes or more, {fix}"
        ) from None


def of_training(run: Run, parts: StepParts, initial: InitialModel, trained: Variables) -> list[str]:
    """Checks the shapes of the model and the loss, and returns the warnings.

    Args:
      run: The run.
      parts: The step of all parameters.
      initial: The untrained model.
      trained: Its variables without the frozen parameters.
    """
    dataset = run.dataset
    with blaming(f"The task {dataset.name} cannot be trained"):
        with warnings.catch_warnings(record=True) as problems:
            warnings.simplefilter("always", UserWarning)
            parts.check_model(*jax.eval_shape(lambda: (initial.variables, initial.inputs)))
        if initial.model.check is not None:
            rows = np.arange(min(dataset.train.size, _CHECKED_EXAMPLES))
            initial.model.check(dataset.train.take(rows)[0])
        batch = dataset.train.batch(np.zeros((1, run.data.padded_batch_size), int))
        scorer.Scorer(run.parts, trained, batch, ())
        if run.privacy is not None:
            _check_private_loss(dataset.task, initial, batch)
    return [str(problem.message) for problem in problems if problem.category is UserWarning]


def _check_private_loss(task: Task, initial: InitialModel, batch: Batch) -> None:
    inputs, targets = trees.shapes_of_one((batch.inputs, batch.labels))
    outputs = jax.eval_shape(initial.model.forward, initial.variables, inputs)
    if task.loss_fn is not None:
        loss_checks.check_private(task.loss_fn, outputs, targets)


def chance(task: Task, untrained: dict[str, float], num_classes: int | None) -> dict[str, float]:
    """Returns the value with which a diverged run counts, for each recorded key that has one."""
    levels: dict[str, float] = {}
    for metric in task.metrics:
        level = untrained[metric.name]
        if metric.chance is not None:
            level = metric.chance
        elif metric.name in ("accuracy", "balanced_accuracy") and num_classes:
            level = 1 / num_classes
        if math.isfinite(level):
            levels |= dict.fromkeys(metric.keys, float(level))
    return levels


def _form(tree: PyTree) -> str:
    return str(jax.tree.map(trees.form, tree))
