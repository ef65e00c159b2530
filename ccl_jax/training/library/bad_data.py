"""Searches data for an example that a model or its loss cannot handle.

A missing value, a token beyond an embedding and a label beyond the logits all look like a divergence.
None of them is an error in itself, because the model or the loss may mask it. An example is therefore
bad only if every batch with it fails a test. A value is named only if the batch passes without it.
"""

import bisect
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import checkify

from ccl_jax import trees
from ccl_jax._core.batch import Batch
from ccl_jax._core.constants import Jit
from ccl_jax.data.examples import Reader
from ccl_jax.devices.compilation import quick_jit
from ccl_jax.training import scorer, stacks
from ccl_jax.training.library import arguments
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.scorer import Variables

PyTree = Any

Read = Callable[[np.ndarray], Batch]
"""Maps rows `[batches, batch]` to their examples."""

Test = Callable[[Batch], np.ndarray]
"""Maps a stack of batches `[batches, batch, ...]` to whether each of them passes."""

_PIECE_BYTES = 4 << 20

# The square of a larger value, such as a code for missing data, is close to the limit of float32.
_HUGE = 1e15

# A model may treat each column of a table differently. A longer axis is tested as a whole.
_MAX_COLUMNS = 64

# A loss that compares examples can fail on many batches without a bad example.
_MOST_FAILED_BATCHES = 8


class Finding(NamedTuple):
    """An example, and one of its values if that is known to be the cause.

    Attributes:
      row: The number of the example.
      array: The name of the value's array, such as inputs['labs']; empty without a value.
      position: The index of the value within the example.
      value: The value, in the precision in which JAX computes.
    """

    row: int
    array: str = ""
    position: tuple[int, ...] = ()
    value: Any = None

    @property
    def value_in_words(self) -> str:
        """The value as a message names it."""
        if np.isfinite(self.value):
            return f"the value {self.value}"
        return "a missing value (NaN)" if np.isnan(self.value) else "an infinite value"


def search(test: Test, read: Read, rows: np.ndarray, batch_size: int) -> Iterator[Finding]:
    """Tests some rows in batches, and yields a bad example from each of the first that fail."""
    batches = np.resize(rows, (math.ceil(len(rows) / batch_size), batch_size))
    size = stacks.stack_size(read(batches[:1]))

    def passes(batches: np.ndarray) -> np.ndarray:
        starts = range(0, len(batches), size)
        return np.concatenate([test(read(batches[start : start + size])) for start in starts])

    is_good = passes(batches)
    for suspects in batches[~is_good][:_MOST_FAILED_BATCHES]:
        is_bad = ~np.any([passes(x) for x in _trials(suspects, batches[is_good])], axis=0)
        if is_bad.any():
            value = _bad_value(test, read(suspects[None]), suspects)
            yield value or Finding(int(suspects[is_bad.argmax()]))


def loss_test(
    parts: StepParts, models: Sequence[Variables], is_training: bool, with_gradient: bool = False
) -> Test:
    """Tests whether any of the models has a finite loss, and optionally a finite gradient."""
    layout = Layout(models[0][0], parts.trainable)
    model = parts.for_step(layout.freeze(parts.model))

    def loss(trained: PyTree, variables: Variables, batch: Batch) -> jax.Array:
        variables = layout.complete(trained, variables[0]), variables[1]
        local = Batch(*jax.tree.map(lambda x: x[0], parts.checked_batch(trees.stack(batch, 1))))
        if is_training:  # Batch normalization depends on the mode.
            outputs, _ = model.train(*variables, local.inputs, jax.random.key(0))
        else:
            outputs = model.forward(variables, local.inputs)
        return scorer.mean_loss(parts.objective, outputs, local)

    def is_finite(variables: Variables, batch: Batch) -> jax.Array:
        function = jax.value_and_grad(loss) if with_gradient else loss
        results = function(layout.trained(variables[0]), variables, batch)
        return jnp.stack([jnp.isfinite(x).all() for x in jax.tree.leaves(results)]).all()

    return _on_any_model(is_finite, models)


def overflow_test(parts: StepParts, variables: Variables) -> Test:
    """Tests whether the outputs have a gradient of finite norm. That of the loss can be 0 by luck."""
    layout = Layout(variables[0], parts.trainable)

    def is_finite(variables: Variables, batch: Batch) -> jax.Array:
        def total(trained: PyTree) -> Any:
            complete = layout.complete(trained, variables[0]), variables[1]
            outputs = jax.tree.leaves(parts.outputs(complete, batch.inputs))
            return sum(x.astype(float).sum() for x in outputs if arguments.is_float(x))

        gradient = jax.grad(total)(layout.trained(variables[0]))
        return jnp.isfinite(optax.tree.norm(optax.tree.cast(gradient, float)))

    return _on_any_model(is_finite, [variables])


def _on_any_model(
    passes_batch: Callable[[Variables, Batch], jax.Array], models: Sequence[Variables]
) -> Test:
    def passes_stack(variables: Variables, stack: Batch, count: jax.Array) -> jax.Array:
        return stacks.map_stack(functools.partial(passes_batch, variables), stack, count)

    of_stack = Jit(passes_stack, jit=functools.partial(quick_jit, level=1))

    def test(batches: Batch) -> np.ndarray:
        count, size = len(batches.mask), stacks.stack_size(trees.shapes_of_one(batches))
        stack, passes = stacks.fill(batches, size), np.zeros(count, bool)
        for variables in models:
            if not passes.all():
                passes |= np.asarray(of_stack(variables, stack, count))[:count]
        return passes

    return test


def lookup_test(parts: StepParts, variables: Variables) -> Test:
    """Tests whether the model's indices stay within their arrays. JAX would silently clamp them."""
    checked = Jit(checkify.checkify(parts.outputs, checkify.index_checks))

    def passes(inputs: PyTree, index: int) -> bool:
        try:
            error, _ = checked(variables, jax.tree.map(lambda x: x[index], inputs))
        except Exception:  # checkify does not support every model that can be trained.
            return True
        return error.get() is None

    return lambda batches: np.array([passes(batches.inputs, k) for k in range(len(batches.mask))])


def sample(examples: Reader, count: int) -> np.ndarray:
    """Returns about `count` evenly spaced rows, and in addition those with extreme values."""
    if count >= examples.size:
        return np.arange(examples.size)
    return np.union1d(np.linspace(0, examples.size - 1, count).astype(int), _extreme_rows(examples))


def huge_rows(examples: Reader) -> np.ndarray:
    """Returns some rows with a value that can make a gradient overflow on its own."""
    rows = _extreme_rows(examples)
    arrays = _arrays(examples.batch(rows[None])).values()
    return rows[np.any([_is_huge(x).reshape(len(rows), -1).any(axis=1) for x in arrays], axis=0)]


def non_finite_values(examples: Reader) -> Iterator[Finding]:
    """Yields a value that is not finite from each array that has one."""
    rows = _extreme_rows(examples)
    for name, array in _arrays(examples.batch(rows[None])).items():
        for position in np.flatnonzero(~np.isfinite(array))[:1]:
            yield _finding(name, array, position, rows)


def largest_label(examples: Reader) -> Finding:
    """Returns the largest label of a classifier's examples."""
    rows = _extreme_rows(examples)
    labels = np.asarray(examples.batch(rows[None]).labels[0])
    return _finding("targets", labels, labels.argmax(), rows)


def count_logits(parts: StepParts, variables: Variables, inputs: PyTree) -> int:
    """Returns the classes of a classifier, given the shapes of its inputs `[1, batch, ...]`."""
    return jax.eval_shape(parts.outputs, variables, trees.shapes_of_one(inputs))[1].shape[-1]


def has_ids(tree: PyTree) -> bool:
    """Whether any of the arrays `[1, batch, ...]` could hold labels or token ids."""
    return any(_holds_ids(x[0]) for x in jax.tree.leaves(tree))


def has_non_finite(batch: Batch) -> bool:
    """Whether the inputs or targets of a batch have a value that is not finite."""
    return not all(np.isfinite(x).all() for x in _arrays(batch).values())


def _trials(suspects: np.ndarray, good_batches: np.ndarray) -> list[np.ndarray]:
    """Returns arrays with one batch for each suspect. A bad example fails in all of its batches.

    A loss that compares examples, such as the Cox loss, may be undefined on a good example alone. The
    suspect therefore joins a good batch, in two places, because the batch may need the replaced example.
    """
    if not len(good_batches):
        return [np.repeat(suspects[:, None], len(suspects), axis=1)]
    first, last = np.tile(good_batches[0], (2, len(suspects), 1))
    first[:, 0] = last[:, -1] = suspects
    return [first, last]


def _bad_value(test: Test, batch: Batch, rows: np.ndarray) -> Finding | None:
    """Replaces more and more suspect values by harmless ones, and returns the last that must be."""
    arrays = _arrays(batch)
    suspects = {name: _suspects(array) for name, array in arrays.items()}
    starts = np.cumsum([0, *map(len, suspects.values())]).tolist()

    def passes_after(count: int) -> bool:
        leaves = [array[None].copy() for array in arrays.values()]
        for leaf, positions, start in zip(leaves, suspects.values(), starts, strict=False):
            chosen = positions[: max(0, count - start)]
            # Every model accepts the ids 0 and 1, and most functions are defined at 1.
            leaf.flat[chosen] = leaf.flat[chosen] > 0 if _holds_ids(leaf[0]) else 1
        inputs, targets = jax.tree.unflatten(jax.tree.structure(batch[:2]), leaves)
        return bool(test(Batch(inputs, targets, batch.mask))[0])

    # A source with random transformations may return a batch that passes now.
    if not passes_after(starts[-1]) or passes_after(0):
        return None
    last = bisect.bisect_left(range(1, starts[-1]), True, key=passes_after)
    number = bisect.bisect_right(starts, last) - 1
    name = list(arrays)[number]
    return _finding(name, arrays[name], suspects[name][last - starts[number]], rows)


def _suspects(array: np.ndarray) -> np.ndarray:
    """Returns the flat positions of the ids, or of huge or missing values. The last is reported."""
    values = array.ravel()
    if not _holds_ids(array):
        return np.flatnonzero(~np.isfinite(values) | _is_huge(values))[::-1]
    positions = np.flatnonzero((values < 0) | (values > 1))
    return positions[np.argsort(np.abs(values[positions].astype(float)), kind="stable")[::-1]]


def _extreme_rows(examples: Reader) -> np.ndarray:
    """Returns the rows with the lowest and the highest value of each column, or with its first NaN."""
    first = jax.tree.leaves(examples.batch(np.zeros((1, 1), int)))
    length = max(1, _PIECE_BYTES // sum(x.nbytes for x in first))
    rows, table = np.zeros(0, int), None
    for start in range(0, examples.size, length):
        piece = np.arange(start, min(start + length, examples.size))
        batch = examples.batch(piece[None])
        bounds = np.hstack([_bounds(x) for x in _arrays(batch).values() if x.size])
        # Examples of weight 0 have their own columns, so that they do not hide the others.
        is_counted = batch.mask.reshape(len(piece), -1).any(axis=1, keepdims=True)
        bounds = np.hstack([np.where(x, bounds, -np.inf) for x in (is_counted, ~is_counted)])
        rows, table = (
            np.append(rows, piece),
            bounds if table is None else np.vstack([table, bounds]),
        )
        kept = np.unique(table.argmax(axis=0))
        rows, table = rows[kept], table[kept]
    return rows


def _bounds(array: np.ndarray) -> np.ndarray:
    """Returns each example's maximum and negated minimum in each column, `[examples, 2 * columns]`."""
    has_columns = array.ndim in (2, 3) and array.shape[-1] <= _MAX_COLUMNS
    values = array.real.reshape(len(array), -1, array.shape[-1] if has_columns else 1)
    return np.hstack([values.max(axis=1).astype(float), -values.min(axis=1).astype(float)])


def _arrays(batch: Batch) -> dict[str, np.ndarray]:
    """Returns the inputs and targets as `[batch, ...]`. A large float64 may become infinite in JAX."""
    arrays = {}
    for part, tree in (("inputs", batch.inputs), ("targets", batch.labels)):
        for path, x in jax.tree.leaves_with_path(tree):
            dtype = jax.dtypes.canonicalize_dtype(x.dtype) if x.dtype.kind == "f" else x.dtype
            with np.errstate(over="ignore"):
                arrays[part + jax.tree_util.keystr(path)] = np.asarray(x[0], dtype)
    return arrays


def _is_huge(x: np.ndarray) -> np.ndarray:
    return np.abs(x).astype(float) > _HUGE


def _holds_ids(x: np.ndarray) -> bool:
    is_image = x.dtype == np.uint8 and x.ndim > 2
    return x.dtype.kind in "iu" and not is_image


def _finding(name: str, array: np.ndarray, flat_position: Any, rows: np.ndarray) -> Finding:
    row, *position = map(int, np.unravel_index(flat_position, array.shape))
    return Finding(int(rows[row]), name, tuple(position), array.flat[flat_position].item())
