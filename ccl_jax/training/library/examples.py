"""Reads examples by their numbers, from arrays or from a random-access source."""

from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.data.examples import Reader
from ccl_jax.data.missing_values import refuse_masked, refuse_overflow
from ccl_jax.training import custom_loss
from ccl_jax.training.library import batching, grain_sources

PyTree = Any

# The size of the pieces in which a lazy array is read for its checksum.
_BLOCK_BYTES = 4 << 20
_LABELS_AT_ONCE = 32


class NoExamplesError(ValueError):
    """The data are empty."""


def held_out(name: str, data: Any) -> Reader:
    """Like `of`, for data of which one epoch is evaluated."""
    if grain_sources.has_partial_mix(data):
        raise ValueError(
            f"{name} is a mix whose first epoch of {len(data):,} examples omits some of its data. To "
            "evaluate all examples, use grain.MapDataset.concatenate."
        )
    examples = of(name, data)
    if isinstance(examples, _Arrays) and examples.is_in_memory:
        refuse_overflow("The array of inputs", examples.pair[0])
        refuse_overflow("The array of targets", examples.pair[1])
    return examples


def check_labels(name: str, data: Reader, classes: int | None = None) -> None:
    """Raises ValueError if the label -1, which marks an example to ignore, is evidently a class.

    That is the case for the labels -1 and 1, and if the `classes` are numbered from -1.
    """
    numberings = [{-1, 1}] + ([set(range(-1, classes - 1))] if classes else [])
    seen: set[Any] = set()
    for start in range(0, data.size, _LABELS_AT_ONCE):
        _, targets, mask = data.batch(
            np.arange(start, min(start + _LABELS_AT_ONCE, data.size))[None]
        )
        labels = targets if hasattr(targets, "dtype") else custom_loss.entry(targets, "labels")
        if not isinstance(labels, np.ndarray) or labels.size != mask.size:
            return
        seen.update(labels.ravel()[mask.ravel() > 0].tolist())
        if not any(seen <= numbering for numbering in numberings):
            return  # Usually, the first examples settle it.
    if seen in numberings:
        found = "-1 and 1" if seen == {-1, 1} else f"-1 to {max(seen):g}"
        raise ValueError(
            f"The labels of {name} are {found}, but examples with a negative label are ignored. Number "
            "the classes from 0. If these examples have no class, remove them or give them the weight 0."
        )


def of(name: str, data: Any, weights: Any = None) -> Reader:
    """Checks the argument `name`, and the `weights` that were passed separately."""
    examples: Reader
    if isinstance(data, tuple | list) and len(data) in (2, 3):
        refuse_masked(name, data[:2], data[2] if len(data) == 3 else weights)
        examples = _Arrays(name, *data)
    elif _has_random_access(data) and not isinstance(
        data, tuple | list | Mapping | np.ndarray | jax.Array
    ):
        examples = _Source(name, data)
    else:
        message = (
            f"{name} is a {type(data).__name__} that is neither a pair nor a random-access source. Pass "
            "(inputs, targets), each an array or a pytree of arrays [examples, ...], or an object with "
            "len() whose element i is such a pair for one example, such as a grain.MapDataset."
        )
        if isinstance(data, list):
            message += " Wrap a list of such pairs in grain.MapDataset.source."
        if np.iterable(data) and not _has_random_access(data):
            message += (
                " Iterators are not supported, because a restarted site must read the batch of any step "
                "again, and an iterator can neither go back nor skip ahead."
            )
        raise ValueError(message)
    first = examples.take(np.zeros(1, int))
    if weights is not None:
        if examples.has_weights:
            raise ValueError(f"{name} already contains weights. Remove the argument weights.")
        examples.weights = batching.as_weights(weights, examples.size)
    for path, leaf in jax.tree.leaves_with_path(first):
        if leaf.dtype.kind in "OSUMm" or leaf.dtype.names:
            raise ValueError(
                f"{name}{jax.tree_util.keystr(path)} has dtype {leaf.dtype}. Convert it to numbers, "
                "in the same way for all agents."
            )
    return examples


class _Arrays(Reader):
    """Arrays in memory, memory-mapped arrays, and lazy ones such as those of HDF5 and Zarr."""

    def __init__(self, name: str, inputs: PyTree, targets: PyTree, weights: Any = None) -> None:
        def check_as(x: Any) -> Any:
            return np.broadcast_to(0, _length(x)) if _is_lazy(x) else x

        # Lists of labels become arrays here, so lazy leaves are matched by their path.
        lazy = {path: x for path, x in jax.tree.leaves_with_path((inputs, targets)) if _is_lazy(x)}
        is_mapped = any(isinstance(x, np.memmap) for x in jax.tree.leaves((inputs, targets)))
        self.is_in_memory, self.may_be_random = not lazy and not is_mapped, bool(lazy)
        inputs, targets, self.size = batching.as_arrays(*jax.tree.map(check_as, (inputs, targets)))
        self.pair = jax.tree.map_with_path(lambda path, x: lazy.get(path, x), (inputs, targets))
        self.name = name
        _check_not_empty(name, self.size)
        self.weights = None if weights is None else batching.as_weights(weights, self.size)

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[PyTree, ...]:
        def read(x: Any) -> np.ndarray:
            if isinstance(x, np.ndarray):
                return x[rows]
            return _stack(rows.shape, *(self._row(x, row) for row in rows.ravel().tolist()))

        return jax.tree.map(read, self.pair)

    def _row(self, lazy: Any, row: int) -> Any:
        example = lazy[row]  # The variables of netCDF return masked arrays.
        weights = None if self.weights is None else self.weights[row]
        _refuse_masked_example(f"Row {row} of {self.name}", example, weights)
        return example

    def blocks(self) -> Iterator[tuple[np.ndarray, bool]]:
        for position, tree in enumerate(self.pair):
            for leaf in jax.tree.leaves(tree):
                yield from ((block, position == 1) for block in self._blocks(leaf))

    def _blocks(self, x: Any) -> Iterator[np.ndarray]:
        if not hasattr(x, "shape"):  # It need not support slices.
            yield from (np.asarray(x[row]) for row in range(self.size))
            return
        rows = max(1, _BLOCK_BYTES // max(1, np.asarray(x[0]).nbytes))
        for start in range(0, self.size, rows):
            yield np.asarray(x[start : start + rows])


class _Source(Reader):
    """An object with a length, whose elements are the pairs of single examples."""

    def __init__(self, name: str, source: Any) -> None:
        self.name, self._source, self.size = name, source, _length(source)
        _check_not_empty(name, self.size)
        self._first = self._read(0)
        self._epoch_length = self.size if grain_sources.is_grain(source) else 0

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[PyTree, ...]:
        # Grain numbers the elements of later epochs consecutively, and seeds each by its number.
        rows = rows.astype(np.int64) + epoch * self._epoch_length
        examples = {row: self._example(row) for row in np.unique(rows).tolist()}
        chosen = (examples[row] for row in rows.ravel().tolist())
        return jax.tree.map(lambda *leaves: _stack(rows.shape, *leaves), *chosen)

    def blocks(self) -> Iterator[tuple[np.ndarray, bool]]:
        for row in range(self.size):
            for position, tree in enumerate(self._example(row)):
                yield from ((leaf, position == 1) for leaf in jax.tree.leaves(tree))

    def _read(self, row: int) -> tuple[PyTree, ...]:
        element = self._source[row]
        if not isinstance(element, tuple | list) or len(element) not in (2, 3):
            raise ValueError(
                f"{self.name}[{row}] is a {type(element).__name__} that is not a pair. Each element "
                "must be (inputs, targets) or (inputs, targets, weights) of one example. With Grain, "
                "convert the elements with map, and do not filter them."
            )
        weights = element[2] if len(element) == 3 else None
        _refuse_masked_example(f"{self.name}[{row}]", element[:2], weights)
        pair = jax.tree.map(np.asarray, tuple(element[:2]), is_leaf=_is_list_of_numbers)
        if len(element) == 2:
            return pair
        return *pair, batching.as_weights([element[2]], 1)[0].astype(np.float32)

    def _example(self, row: int) -> tuple[PyTree, ...]:
        example = self._read(row)
        if jax.tree.map(_form, example) != jax.tree.map(_form, self._first):
            raise ValueError(
                f"{self.name}[{row}] is {jax.tree.map(trees.form, example)}, but the first example is "
                f"{jax.tree.map(trees.form, self._first)}. Pad or convert all examples to the same "
                "shapes and dtypes."
            )
        return example


def _refuse_masked_example(name: str, example: PyTree, weights: Any) -> None:
    if weights is None or np.any(weights):
        refuse_masked(name, example, weights)


def _has_random_access(x: Any) -> bool:
    is_sized = hasattr(x, "__len__") or bool(getattr(x, "shape", ()))
    return is_sized and hasattr(x, "__getitem__") and not isinstance(x, str | bytes)


def _is_lazy(x: Any) -> bool:
    # The objects of pandas are in memory, and are not indexed by position.
    is_loaded = isinstance(x, np.ndarray | np.generic | jax.Array | range) or hasattr(x, "iloc")
    return _has_random_access(x) and not is_loaded


def _length(x: Any) -> int:
    return int(x.shape[0]) if getattr(x, "shape", ()) else len(x)


def _check_not_empty(name: str, size: int) -> None:
    if size == 0:
        raise NoExamplesError(f"{name} has no examples. Pass at least one.")
    if size >= 2**31:
        raise ValueError(
            f"{name} has {size:,} examples. Pass a source that does not repeat itself."
        )


def _is_list_of_numbers(x: Any) -> bool:
    return isinstance(x, list) and all(map(np.isscalar, jax.tree.leaves(x)))


def _form(x: np.ndarray) -> str:
    return f"{x.dtype.kind if x.dtype.kind in 'SU' else x.dtype}{x.shape}"


def _stack(shape: tuple[int, ...], *examples: Any) -> np.ndarray:
    stacked = np.stack([np.asarray(x) for x in examples])
    return stacked.reshape(*shape, *stacked.shape[1:])
