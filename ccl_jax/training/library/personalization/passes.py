"""Computes the loss of one model on some examples of one agent.

The model is always in evaluation mode. A few examples then cannot distort its batch statistics, and a
personal model differs from the shared one only in its parameters.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax._core.batch import Batch
from ccl_jax._core.constants import Jit
from ccl_jax.data.examples import Reader
from ccl_jax.training import custom_loss, example_weights, scorer
from ccl_jax.training.library.parameters import Layout

PyTree = Any


class Task(scorer.Task, Protocol):
    """A model with its loss, and its trainable parameters."""

    @property
    def trainable(self) -> Any:
        """As for `make_train_step`."""


class Results(NamedTuple):
    """The results of a model, with one row per example.

    Attributes:
      losses: `[n]`, each multiplied by the weight of its example.
      weights: `[n]`, which are 0 for an example that does not count.
      logits: `[n, classes]`, or `[n, 1]` for two classes; None unless each example can have one class.
      labels: `[n]` integers, which are negative for a target that is not a class; None likewise.
    """

    losses: np.ndarray
    weights: np.ndarray
    logits: np.ndarray | None
    labels: np.ndarray | None


@dataclasses.dataclass(frozen=True, eq=False)
class Agent:
    """The shared model and the examples of one agent.

    Attributes:
      task: The model and its loss.
      variables: The shared `(params, model_state)`, on a device.
      examples: The training examples.
      batch_size: The number of examples in every batch, including padding.
    """

    task: Task
    variables: scorer.Variables
    examples: Reader
    batch_size: int

    @functools.cached_property
    def layout(self) -> Layout:
        """Separates the trainable parameters from the frozen ones."""
        return Layout(self.variables[0], self.task.trainable)

    def batch(self, rows: np.ndarray) -> Any:
        """Returns some examples, padded to the one batch size that is compiled."""
        mask = np.arange(self.batch_size) < len(rows)
        return self.examples.batch(np.resize(rows, self.batch_size)[None], mask[None])

    def evaluate(self, trained: PyTree, rows: np.ndarray) -> Results:
        """Applies the model with these trainable parameters to some examples."""
        starts = range(0, len(rows), self.batch_size)
        batches = (self.batch(rows[start : start + self.batch_size]) for start in starts)
        results = [_evaluate(self.task, trained, self.variables, batch) for batch in batches]
        return jax.tree.map(lambda *parts: np.concatenate(parts)[: len(rows)], *results)


def mean_loss(task: Task, trained: PyTree, variables: scorer.Variables, batch: Any) -> jax.Array:
    """Returns the loss of training on a batch `[1, batch, ...]`, without feature losses."""
    return scorer.mean_loss(task.objective, *_outputs(task, trained, variables, batch))


def compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Compiles a function once for each task, which is its first argument."""
    return Jit(function, static_argnums=(0,))


@compiled
def _evaluate(task: Task, trained: PyTree, variables: scorer.Variables, batch: Any) -> Results:
    outputs, local = _outputs(task, trained, variables, batch)
    values = scorer.losses_and_metrics(task.objective, outputs, local)[0].astype(jnp.float32)
    weights = local.mask.astype(jnp.float32)
    weighted = jnp.where(weights != 0, weights * values, 0)
    per_example: Any = functools.partial(example_weights.summed_to, shape=weights.shape[:1])
    return Results(per_example(weighted), per_example(weights), *_classes(outputs, local))


def _outputs(
    task: Task, trained: PyTree, variables: scorer.Variables, batch: Any
) -> tuple[PyTree, Batch]:
    shared, model_state = variables
    params = Layout(shared, task.trainable).complete(trained, shared)
    local = Batch(*jax.tree.map(lambda x: x[0], task.checked_batch(batch)))
    return task.outputs((params, model_state), local.inputs), local


def _classes(outputs: PyTree, batch: Batch) -> tuple[Any, Any]:
    """Returns the logits and the labels if each example can have one class, and otherwise two Nones."""
    logits = outputs if isinstance(outputs, jax.Array) else custom_loss.logits_in(outputs)
    targets = batch.labels
    if logits is None or not isinstance(targets, jax.Array):
        return None, None
    if logits.ndim > 2 or logits.shape[:1] != targets.shape[:1]:
        return None, None
    logits = logits.reshape(len(targets), -1).astype(jnp.float32)
    if targets.ndim == 1 and jnp.issubdtype(targets.dtype, jnp.integer):
        return logits, targets
    if targets.size != logits.size:
        return None, None
    return logits, _from_indicators(targets.reshape(logits.shape).astype(jnp.float32))


def _from_indicators(targets: jax.Array) -> jax.Array:
    """Returns the classes of one-hot rows or of one binary column, and -1 for any other row."""
    if targets.shape[1] == 1:
        targets = jnp.concatenate([1 - targets, targets], axis=1)
    is_one_hot = ((targets != 0).sum(axis=1) == 1) & (targets.max(axis=1) == 1)
    return jnp.where(is_one_hot, targets.argmax(axis=1), -1)
