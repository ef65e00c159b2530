"""Evaluates one model with any loss and metrics, one batch at a time.

scorer = Scorer.of(task, variables, examples, ["auc"], batch_size=32)
scorer.compute(scorer.totals(variables, examples))  # {"loss": ..., "accuracy": ..., "auc": ...}
"""

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol, Self

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import losses, trees
from ccl_jax._core import messages
from ccl_jax._core.batch import Batch
from ccl_jax._core.constants import Jit
from ccl_jax._core.names import look_up
from ccl_jax.data.examples import Reader
from ccl_jax.training import class_metrics, custom_loss, example_weights, gradient, scores
from ccl_jax.training.metrics import REGISTRY, Metric
from ccl_jax.training.objective import Objective
from ccl_jax.training.scores import Totals

PyTree = Any
Variables = tuple[PyTree, PyTree]

# A larger misfit is not explained by rounding, even in bfloat16.
_MAX_MISFIT = 0.01


class Task(Protocol):
    """A model with its loss. Compiled functions are cached by it, so it must be hashable."""

    def __hash__(self) -> int: ...

    @property
    def objective(self) -> Objective:
        """The loss. Its feature losses are ignored."""

    def checked_batch(self, batch: Any) -> Batch:
        """Converts a batch of a `Reader` to JAX arrays `[1, batch, ...]`."""

    def outputs(self, variables: Variables, inputs: PyTree) -> PyTree:
        """Applies the model in evaluation mode."""


class Rows(NamedTuple):
    """The results of one model, with leaves `[examples, ...]`. Every metric is computed from these.

    Attributes:
      means: The weighted sum and the weight of each example, for the loss and each metric of `loss_fn`.
      scalars: For a metric with one value per batch, that value, and the example's two weightings; see
        `scores.Sums`.
      classes: The predicted classes, the labels and the weights, each `[examples, tokens]`. None unless
        a metric needs them, and so are the other fields.
      logits: `[examples, tokens, classes]`.
      outputs: The model's outputs with the targets, and whether each example counts.
    """

    means: dict[str, tuple[Any, Any]]
    scalars: dict[str, tuple[Any, Any]]
    classes: tuple[Any, Any, Any] | None
    logits: Any
    outputs: tuple[PyTree, Any] | None


class Needs(NamedTuple):
    """Which fields of `Rows` the metrics need."""

    classes: bool
    logits: bool
    outputs: bool


class Scorer:
    """Evaluates one model at a time. Creating it checks the shapes.

    Args:
      task: The model and its loss.
      variables: The shapes of `(params, model_state)`.
      batch: The shapes of a full batch `[1, batch, ...]`.
      metrics: `Metric` objects, and names of class metrics and of registered metrics.
      divide: Distributes a batch over devices, inside the compiled function.
      forward_size: The largest number of examples that the model sees at once, if that is less than
        the batch that the loss sees.
      bins_auc: Whether the AUC is counted in histograms, which real sites can pool. Otherwise, the
        totals include the predictions, from which `compute` takes the exact value.

    Attributes:
      names: The names of the loss and of the task's own metrics.
      requested: The names of the class metrics and of the registered metrics.
      batch_size: The number of examples in a full batch.
      shapes: The shapes of the `Rows` of a full batch.
      needs: The fields that these have.
      num_classes: The number of logits, if a class metric or a registered metric is requested.
    """

    def __init__(
        self,
        task: Task,
        variables: Variables,
        batch: Any,
        metrics: Sequence[str | Metric] = (),
        *,
        divide: Callable[[PyTree], PyTree] | None = None,
        forward_size: int | None = None,
        bins_auc: bool = False,
    ) -> None:
        known = [*class_metrics.NAMES, *REGISTRY]
        objects = [metric for metric in metrics if isinstance(metric, Metric)]
        self._functions = [metric for metric in objects if metric.function is not None]
        described = {metric.name for metric in objects if metric.function is None}
        names = [metric for metric in metrics if not isinstance(metric, Metric)]
        self.requested = metric_names([*names, *described.intersection(known)], known)
        built_in, _ = scores.split_names(self.requested)
        self._class_metrics = [name for name in built_in if bins_auc or name != "auc"]
        self._keeps_predictions = len(self._class_metrics) < len(self.requested)
        needs_logits = self._keeps_predictions or "auc" in built_in
        self.needs = Needs(bool(self.requested), needs_logits, bool(self._functions))
        self._static = (task, self.needs, divide, forward_size)
        self.batch_size = batch.mask.shape[1]
        self.shapes, logits = _rows_and_logits.eval_shape(*self._static, variables, batch)
        self.num_classes = logits.shape[-1] if self.requested else 0
        self.names = sorted(self.shapes.means | self.shapes.scalars)
        if taken := set(self.names) & {*self.requested, *(x.name for x in self._functions)}:
            raise ValueError(f"There is already a metric named {min(taken)}. Rename yours.")
        if missing := described.difference(known, self.names):
            name = min(missing)
            raise ValueError(
                f"The metric {name} has no function, and loss_fn does not return it. Return (losses, "
                f'{{"{name}": values}}) from loss_fn, or pass a function to ccl_jax.Metric.'
            )

    @classmethod
    def of(
        cls,
        task: Task,
        variables: Variables,
        examples: Reader,
        metrics: Sequence[str | Metric],
        batch_size: int,
    ) -> Self:
        """Returns the scorer for batches of these examples, or for the task's microbatches."""
        return cls(task, variables, examples.batch_shapes((1, at_once(task, batch_size))), metrics)

    def zeros(self) -> Totals:
        """Returns the totals of no examples."""
        sums = {name: scores.as_sums(0, 0) for name in self.names}
        return Totals(sums, class_metrics.zeros(self._class_metrics, self.num_classes), [], [])

    def totals(
        self, variables: Variables, examples: Reader, positions: np.ndarray | None = None
    ) -> Totals:
        """Evaluates every example once, or those at some `positions`."""
        totals, has_weights = self.zeros(), examples.has_weights
        positions = np.arange(examples.size) if positions is None else positions
        for start in range(0, len(positions), self.batch_size):
            chosen = positions[start : start + self.batch_size]
            rows = self._evaluate(variables, examples, chosen)
            self.add(totals, rows)
            # Without weights, the two weightings are equal, and one comparison suffices.
            undecided = [name for name in rows.scalars if scores.is_undecided(totals.sums[name])]
            if undecided and len(chosen) > 1 and (start == 0 or has_weights):
                halves = [self._evaluate(variables, examples, x) for x in np.array_split(chosen, 2)]
                for name in undecided:
                    totals.sums[name][:, 2] = _misfits(name, rows, halves)
        return totals

    def totals_of(self, rows: Rows, subsets: Sequence[np.ndarray]) -> list[Totals]:
        """Sums the rows at each array of positions. For many subsets, this is faster than `add`."""
        count, positions = len(subsets), np.concatenate(subsets)
        subset_of = np.repeat(np.arange(count), list(map(len, subsets)))
        sums = {name: np.zeros((count, 2, 3)) for name in self.names}
        for name, pair in rows.means.items():
            for column, values in enumerate(pair):
                sums[name][..., column] = np.bincount(subset_of, values[positions], count)[:, None]
        found, others = [], rows._replace(means={})
        for index, subset in enumerate(subsets):
            counts = class_metrics.zeros(self._class_metrics, self.num_classes)
            found.append(Totals({name: x[index] for name, x in sums.items()}, counts, [], []))
            self.add(found[-1], others, subset)
        return found

    def add(self, totals: Totals, rows: Rows, positions: Any = ...) -> None:
        """Adds some rows, or those at some `positions`, to the totals in place."""
        for name, (values, weights) in rows.means.items():
            totals.sums[name][:, 0] += values[positions].sum(dtype=float)
            totals.sums[name][:, 1] += weights[positions].sum(dtype=float)
        for name, (values, weightings) in rows.scalars.items():
            totals.sums[name] += _sums_of_scalar(values[positions], weightings[positions])
        if rows.classes is not None:
            predictions, labels, weights = (x[positions] for x in rows.classes)
            if rows.logits is None:
                counted = class_metrics.counted(predictions, labels, weights)
                totals.counts["classes"] += class_metrics.count(*counted, self.num_classes)
            else:
                counted = class_metrics.counted(rows.logits[positions], labels, weights)
                if self._class_metrics:
                    class_metrics.add(totals.counts, *counted)
                if self._keeps_predictions:
                    totals.predictions.append(counted)
        if rows.outputs is not None:
            pair, is_counted = rows.outputs
            totals.outputs.append(jax.tree.map(lambda x: x[positions][is_counted[positions]], pair))

    def compute(
        self, totals: Totals, apply: Callable[[Metric, Totals], float] = scores.apply
    ) -> dict[str, float]:
        """Returns the loss and the metrics by name. `apply` calls the function of a metric."""
        of_functions = {metric.name: apply(metric, totals) for metric in self._functions}
        return scores.compute(totals, self.requested) | of_functions

    def accepts(self, variables: Variables, batch: Any) -> bool:
        """Whether the model and the loss accept the size of a batch."""
        try:
            _rows_and_logits.eval_shape(*self._static, variables, batch)
        except Exception:  # A full batch was traced before, so only this batch's size can be wrong.
            return False
        return True

    def _evaluate(self, variables: Variables, examples: Reader, chosen: np.ndarray) -> Rows:
        batch = examples.batch(chosen[None])
        if not self.accepts(variables, batch):
            mask = np.arange(self.batch_size) < len(chosen)
            batch = examples.batch(np.resize(chosen, self.batch_size)[None], mask[None])
        return jax.device_get(_rows_and_logits(*self._static, variables, batch)[0])


def rows_of(task: Task, needs: Needs, variables: Variables, batch: Any) -> Rows:
    """Evaluates a batch `[1, batch, ...]` on the device. This can be traced."""
    return _rows_and_logits(task, needs, None, None, variables, batch)[0]


def at_once(task: Task, batch_size: int) -> int:
    """Returns how many examples of a batch the model may see at once."""
    return min(batch_size, task.objective.microbatch_size or batch_size)


def metric_names(names: str | Iterable[str], known: Iterable[str]) -> tuple[str, ...]:
    """Checks the names of requested metrics."""
    table = {name: name for name in known}
    requested = [names] if isinstance(names, str) else names
    return tuple(sorted({look_up("metric", name, table) for name in requested}))


def _sums_of_scalar(values: np.ndarray, weightings: np.ndarray) -> np.ndarray:
    """Returns an entry of `Sums`. The value of a batch without weight may be NaN."""
    weighted = np.where(weightings != 0, values[:, None].astype(float), 0) * weightings
    return scores.as_sums(weighted.sum(axis=0), weightings.sum(axis=0, dtype=float))


def _misfits(name: str, whole: Rows, halves: Sequence[Rows]) -> np.ndarray:
    value, *of_halves = (float(rows.scalars[name][0][0]) for rows in (whole, *halves))
    with np.errstate(all="ignore"):
        totals, weights, _ = np.sum(
            [_sums_of_scalar(*half.scalars[name]) for half in halves], axis=0
        ).T
        errors = abs(totals / weights - value) / np.nanmax(np.abs([0, value, *of_halves]))
    if not np.isfinite(errors).any():  # The value is 0, or is not finite.
        return np.zeros(2)
    errors = np.where(np.isfinite(errors), errors, 1.0)
    if errors.min() > _MAX_MISFIT:
        messages.warn(
            f"The scalar metric {name} of loss_fn is not a mean over the examples or the mask, so it "
            "is reported as NaN. Return one value per example or per token."
        )
        return np.full(2, scores.NOT_A_MEAN)
    return errors


@functools.partial(Jit, static_argnums=(0, 1, 2, 3))
def _rows_and_logits(
    task: Task,
    needs: Needs,
    divide: Callable[[PyTree], PyTree] | None,
    forward_size: int | None,
    variables: Variables,
    batch: Any,
) -> tuple[Rows, Any]:
    """Also returns logits without any row, whose shape tells the number of classes."""
    loss_fn, stacked = task.objective.loss_fn, task.checked_batch(batch)
    local = Batch(*jax.tree.map(lambda x: x[0], divide(stacked) if divide else stacked))
    outputs = _in_parts(functools.partial(task.outputs, variables), local.inputs, forward_size)
    size = len(local.mask)

    values, metrics = losses_and_metrics(task.objective, outputs, local)
    means, scalars = {"loss": _sums_and_weights(values, local.mask)}, {}
    has_diverged, weights = jnp.isnan(means["loss"][0]).any(), means["loss"][1]
    weightings = jnp.stack([jnp.ones_like(weights), weights], axis=1)
    if loss_fn is not None and custom_loss.takes_mask(loss_fn):
        weightings = weightings[:, ::-1]
    for path, leaf in jax.tree.leaves_with_path(metrics):
        if (name := trees.name_of(path) or "aux") == "loss":
            continue
        values = jnp.asarray(leaf)
        # Comparisons and argmax turn NaN into ordinary numbers, such as an accuracy.
        values = jnp.where(has_diverged, jnp.nan, values.astype(trees.sum_type(values)))
        if values.ndim:
            means[name] = _sums_and_weights(values, local.mask)
        else:
            scalars[name] = (jnp.full(size, values), weightings)

    classes = logits = kept = None
    if needs.classes:
        by_token = class_metrics.as_rows(outputs, local.labels, local.mask)
        logits, labels, weights = (x.reshape(size, -1, *x.shape[1:]) for x in by_token)
        classes = (class_metrics.predicted(logits), labels, weights)
    if needs.outputs:
        if loss_fn is None and not outputs[0].shape[-1]:  # The model itself returns only logits.
            outputs = outputs[1]
        # A leaf without a batch axis, such as an auxiliary loss, becomes None.
        pair = jax.tree.map(
            lambda x: x if jnp.shape(x)[:1] == (size,) else None, (outputs, local.labels)
        )
        kept = pair, example_weights.counted(local.mask)
    rows = Rows(means, scalars, classes, logits if needs.logits else None, kept)
    return rows, None if logits is None else logits[:0]


def _in_parts(forward: Callable[[PyTree], PyTree], inputs: PyTree, size: int | None) -> PyTree:
    """Applies a model to `size` examples at a time. Outputs without a batch axis are averaged."""
    count = len(jax.tree.leaves(inputs)[0])
    if size is None or count <= size:
        return forward(inputs)
    rows = np.resize(np.arange(count), (-(-count // size), size))
    parts = jax.lax.map(forward, jax.tree.map(lambda x: x[rows], inputs))

    def join(x: jax.Array, whole: jax.ShapeDtypeStruct) -> jax.Array:
        if x.shape[1:] == whole.shape:
            return x.mean(axis=0).astype(x.dtype)
        return jax.lax.collapse(x, 0, 2)[:count]

    return jax.tree.map(join, parts, jax.eval_shape(forward, inputs))


def losses_and_metrics(
    objective: Objective, outputs: PyTree, batch: Batch
) -> tuple[jax.Array, PyTree]:
    """Returns the loss of training and the metrics, for each example or for each token of the mask."""
    if (loss_fn := objective.loss_fn) is not None:
        custom_loss.mean_loss(loss_fn, outputs, batch)  # Checks the shapes.
        return custom_loss.call(loss_fn, outputs, batch.labels, batch.mask)

    def of_one(features: jax.Array, logits: jax.Array, label: jax.Array, loss: jax.Array) -> Any:
        one = losses.Own(features[None], logits[None], label[None], jnp.ones(1, bool))
        return gradient.classification_loss(objective, one, loss[None], one.mask)

    features, logits = outputs
    metrics = scores.of_examples(logits, batch.labels)
    return jax.vmap(of_one)(features, logits, batch.labels, metrics.pop("loss")), metrics


def mean_loss(objective: Objective, outputs: PyTree, batch: Batch) -> jax.Array:
    """Returns the mean loss that the step minimizes, without feature losses."""
    values, _ = losses_and_metrics(objective, outputs, batch)
    return custom_loss.mean_over_examples(values, batch.mask)


def _sums_and_weights(values: jax.Array, mask: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns `[batch]` weighted sums over the axes of the mask, of the means over any other axes."""
    weights = example_weights.summed_to(mask, values.shape)
    if weights.ndim < mask.ndim:  # In a metric per example, long and short sequences count equally.
        weights = weights > 0
    dtype = trees.sum_type(values)
    weights = weights.astype(dtype).reshape(len(mask), -1)
    means = values.astype(dtype).reshape(*weights.shape, -1).mean(axis=2)
    return (weights * jnp.where(weights != 0, means, 0)).sum(axis=1), weights.sum(axis=1)
