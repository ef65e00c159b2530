"""Evaluates the objective of a step as sums, which can be pooled over batches and sites."""

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax import _messages, losses, trees
from ccl_jax._library import arguments, class_metrics
from ccl_jax._library.batching import Batch
from ccl_jax._library.examples import Examples
from ccl_jax._library.step_parts import StepParts
from ccl_jax.names import look_up
from ccl_jax.training import custom_loss, example_weights, gradient

PyTree = Any
Variables = tuple[PyTree, PyTree]

Sums = dict[str, np.ndarray]
"""`[2, 3]` for each metric: a weighted sum, the total weight and a misfit, for two weightings.

A scalar from a `loss_fn` does not tell whether it is a mean over the examples or over the weights of the
mask. Both are summed, and the misfit is the relative error with which each reproduces the value of one
batch from its halves. For any other metric, the two rows are equal.
"""

# A larger misfit is not explained by rounding, even in bfloat16.
_MAX_MISFIT = 0.01

# A smaller difference between two misfits can be due to rounding in float32.
_EQUAL_MISFITS = 1e-5


class Totals(NamedTuple):
    """The sums of the loss and the metrics, and the counts of the requested class metrics."""

    sums: Sums
    counts: class_metrics.Counts


class _BatchResult(NamedTuple):
    """`means` and `scalars` hold pairs of a value and its weights; `rows` is for `class_metrics`."""

    means: dict[str, tuple[Any, Any]]
    scalars: dict[str, tuple[Any, Any]]
    rows: Any


def pool(parts: Sequence[Mapping[str, np.ndarray]]) -> dict[str, np.ndarray]:
    """Adds the sums or the counts of several datasets."""
    return {name: np.sum([part[name] for part in parts], axis=0) for name in parts[0]}


def mean_of(sums: np.ndarray) -> float:
    """Returns a metric from its entry of `Sums`; NaN without any example."""
    means = [float(total / weight) if weight else math.nan for total, weight, _ in sums]
    if not _is_undecided(sums):
        return means[sums[:, 2].argmin()]
    if abs(means[0] - means[1]) > _EQUAL_MISFITS * abs(means[0]):
        _messages.warn(
            "The batches do not show whether a scalar metric of loss_fn uses the weights, so its "
            "average may be wrong. Return one value per example or per token."
        )
    return means[0]


def _is_undecided(sums: np.ndarray) -> bool:
    return bool(abs(sums[0, 2] - sums[1, 2]) <= _EQUAL_MISFITS)


def class_metric_names(names: str | Iterable[str]) -> tuple[str, ...]:
    """Checks the names of requested class metrics."""
    known = {name: name for name in class_metrics.NAMES}
    requested = [names] if isinstance(names, str) else names
    return tuple(sorted({look_up("metric", name, known) for name in requested}))


class Evaluator:
    """Evaluates one model at a time. Creating it checks the shapes.

    Args:
      parts: The parts of the step.
      variables: The shapes of `(params, model_state)`.
      batch: The shapes of a full batch `[1, batch, ...]`.
      requested: Names from `class_metrics.NAMES`.
      divide: Distributes a batch over devices, inside the compiled function.

    Attributes:
      names: The names of the loss and of the step's own metrics.
    """

    def __init__(
        self,
        parts: StepParts,
        variables: Variables,
        batch: Batch,
        requested: tuple[str, ...],
        divide: Callable[[PyTree], PyTree] | None = None,
    ) -> None:
        self._static = (parts, bool(requested), divide)
        self._batch_size = batch.mask.shape[1]
        self._requested = requested
        self._shapes = _evaluate_batch.eval_shape(*self._static, variables, batch)
        self.names = sorted(self._shapes.means | self._shapes.scalars)
        if taken := set(self.names).intersection(requested):
            raise ValueError(f"loss_fn already returns a metric named {min(taken)}. Rename it.")

    def zeros(self) -> Totals:
        """Returns the totals of no examples."""
        classes = self._shapes.rows[0].shape[1] if self._requested else 0
        sums = {name: np.zeros((2, 3)) for name in self.names}
        return Totals(sums, class_metrics.zeros(self._requested, classes))

    def totals(self, variables: Variables, examples: Examples) -> Totals:
        """Evaluates every example once."""
        totals, has_weights = self.zeros(), examples.has_weights
        for start in range(0, examples.size, self._batch_size):
            rows = np.arange(start, min(start + self._batch_size, examples.size))
            result = self._evaluate(variables, examples, rows)
            for name, pair in (result.means | result.scalars).items():
                totals.sums[name] += _as_sums(*pair)
            if self._requested:
                class_metrics.add(totals.counts, *result.rows)
            # Without weights, the two weightings are equal, and one comparison suffices.
            undecided = [name for name in result.scalars if _is_undecided(totals.sums[name])]
            if undecided and len(rows) > 1 and (start == 0 or has_weights):
                halves = [self._evaluate(variables, examples, x) for x in np.array_split(rows, 2)]
                for name in undecided:
                    totals.sums[name][:, 2] = _misfits(name, result, halves)
        return totals

    def _evaluate(self, variables: Variables, examples: Examples, rows: np.ndarray) -> _BatchResult:
        batch = examples.batch(rows[None])
        try:
            _evaluate_batch.eval_shape(*self._static, variables, batch)
        except Exception:  # A full batch was traced before, so only this batch's size can be wrong.
            mask = np.arange(self._batch_size) < len(rows)
            batch = examples.batch(np.resize(rows, self._batch_size)[None], mask[None])
        return jax.device_get(_evaluate_batch(*self._static, variables, batch))


def _as_sums(value: np.ndarray, weights: np.ndarray) -> np.ndarray:
    pair = np.broadcast_to(weights, 2).tolist()
    return np.array([[float(value) * weight if weight else 0.0, weight, 0.0] for weight in pair])


def _misfits(name: str, whole: _BatchResult, halves: Sequence[_BatchResult]) -> np.ndarray:
    value, *of_halves = (float(result.scalars[name][0]) for result in (whole, *halves))
    with np.errstate(all="ignore"):
        totals, weights, _ = np.sum([_as_sums(*half.scalars[name]) for half in halves], axis=0).T
        errors = abs(totals / weights - value) / np.nanmax(np.abs([0, value, *of_halves]))
    if not np.isfinite(errors).any():  # The value is 0, or is not finite.
        return np.zeros(2)
    errors = np.where(np.isfinite(errors), errors, 1.0)
    if errors.min() > _MAX_MISFIT:
        _messages.warn(
            f"The scalar metric {name} of loss_fn is not a mean over the examples or the mask, so its "
            "average depends on the batch size. Return one value per example or per token."
        )
    return errors


@functools.partial(jax.jit, static_argnums=(0, 1, 2))
def _evaluate_batch(
    parts: StepParts,
    needs_rows: bool,
    divide: Callable[[PyTree], PyTree] | None,
    variables: Variables,
    batch: Batch,
) -> _BatchResult:
    loss_fn = parts.objective.loss_fn
    stack = arguments.stacked_batch if loss_fn is None else arguments.stacked_examples
    stacked = stack(*batch, 1)
    local = losses.Batch(*jax.tree.map(lambda x: x[0], divide(stacked) if divide else stacked))
    outputs = parts.for_step(parts.model).forward(variables, local.images)
    loss, metrics = _objective(parts, outputs, local)
    weight = local.mask.sum(dtype=jnp.float32)
    weightings = jnp.array([len(local.mask), weight])
    if loss_fn is not None and custom_loss.takes_mask(loss_fn):
        weightings = weightings[::-1]
    means, scalars = {"loss": (loss, weight)}, {}
    for path, values in jax.tree.leaves_with_path(metrics):
        name = trees.name_of(path) or "aux"
        if name == "loss":
            continue
        if jnp.ndim(values) == 0:
            scalars[name] = (values, weightings)
        else:
            means[name] = _mean_and_weight(values, local.mask)
    rows = class_metrics.as_rows(outputs, local.labels, local.mask) if needs_rows else None
    return _BatchResult(means, scalars, rows)


def _objective(parts: StepParts, outputs: PyTree, batch: losses.Batch) -> tuple[jax.Array, PyTree]:
    """Returns the mean loss that the step minimizes, and the metrics before their reduction."""
    if (loss_fn := parts.objective.loss_fn) is not None:
        loss, _ = custom_loss.mean_loss(loss_fn, outputs, batch)
        return loss, custom_loss.call(loss_fn, outputs, batch.labels, batch.mask)[1]
    features, logits = outputs
    cross_entropies = optax.softmax_cross_entropy_with_integer_labels(logits, batch.labels)
    local = losses.Own(features, logits, batch.labels, batch.mask)
    loss = gradient.classification_loss(parts.objective, local, cross_entropies, batch.mask)
    return loss, {"accuracy": logits.argmax(axis=-1).astype(batch.labels.dtype) == batch.labels}


def _mean_and_weight(values: jax.Array, mask: jax.Array) -> tuple[jax.Array, jax.Array]:
    weights = example_weights.summed_to(mask, values.shape)
    if weights.ndim < mask.ndim:  # In a metric per example, long and short sequences count equally.
        weights = weights > 0
    return custom_loss.mean_over_examples(values, weights).mean(), weights.sum(dtype=jnp.float32)
