"""Reads a site's examples by their numbers, from arrays or from a random-access source."""

import abc
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax._library import batching
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.task import PyTree

# The size of the pieces in which a lazy array is read for its checksum.
_BLOCK_BYTES = 4 << 20


class Examples(abc.ABC):
    """Pairs of inputs and targets, of which only one batch needs to be in memory.

    Attributes:
      size: The number of examples.
    """

    size: int

    @abc.abstractmethod
    def take(self, rows: np.ndarray) -> tuple[PyTree, PyTree]:
        """Returns the inputs and targets of some examples, with leaves `[*rows.shape, ...]`."""

    @abc.abstractmethod
    def scan(self, checksum: "hashlib._Hash") -> float:
        """Adds all examples to a checksum, and returns the largest integer target."""


def of(name: str, data: Any) -> Examples:
    """Checks the argument `name` of `train_at_site`."""
    examples: Examples
    if isinstance(data, tuple | list) and len(data) == 2:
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
        if np.iterable(data) and not _has_random_access(data):
            message += (
                " Iterators are not supported, because a restarted site must read the batch of any step "
                "again, and an iterator can neither go back nor skip ahead."
            )
        raise ValueError(message)
    for path, leaf in jax.tree.leaves_with_path(examples.take(np.zeros(1, int))):
        if leaf.dtype.kind in "OSUMm" or leaf.dtype.names:
            raise ValueError(
                f"{name}{jax.tree_util.keystr(path)} has dtype {leaf.dtype}. Convert it to numbers, "
                "in the same way at all sites."
            )
    return examples


class _Arrays(Examples):
    """Arrays in memory, memory-mapped arrays, and lazy ones such as those of HDF5 and Zarr."""

    def __init__(self, name: str, inputs: PyTree, targets: PyTree) -> None:
        def check_as(x: Any) -> Any:
            return np.broadcast_to(0, _length(x)) if _is_lazy(x) else x

        # Lists of labels become arrays here, so lazy leaves are matched by their path.
        lazy = {path: x for path, x in jax.tree.leaves_with_path((inputs, targets)) if _is_lazy(x)}
        inputs, targets, self.size = batching.as_arrays(*jax.tree.map(check_as, (inputs, targets)))
        self._pair = jax.tree.map_with_path(lambda path, x: lazy.get(path, x), (inputs, targets))
        _check_not_empty(name, self.size)

    def take(self, rows: np.ndarray) -> tuple[PyTree, PyTree]:
        def read(x: Any) -> np.ndarray:
            if isinstance(x, np.ndarray):
                return x[rows]
            return _stack(rows.shape, *(x[row] for row in rows.ravel().tolist()))

        return jax.tree.map(read, self._pair)

    def scan(self, checksum: "hashlib._Hash") -> float:
        largest = -np.inf
        for is_target, tree in enumerate(self._pair):
            for leaf in jax.tree.leaves(tree):
                for block in self._blocks(leaf):
                    fingerprints.update(checksum, block)
                    largest = max(largest, _largest_integer(block)) if is_target else largest
        return largest

    def _blocks(self, x: Any) -> Iterator[np.ndarray]:
        if not hasattr(x, "shape"):  # It need not support slices.
            yield from (np.asarray(x[row]) for row in range(self.size))
            return
        rows = max(1, _BLOCK_BYTES // max(1, np.asarray(x[0]).nbytes))
        for start in range(0, self.size, rows):
            yield np.asarray(x[start : start + rows])


class _Source(Examples):
    """An object with a length, whose elements are the pairs of single examples."""

    def __init__(self, name: str, source: Any) -> None:
        self._name, self._source, self.size = name, source, _length(source)
        _check_not_empty(name, self.size)
        self._first = self._read(0)
        again = jax.tree.leaves(self._example(0))
        if any(
            x.tobytes() != y.tobytes()
            for x, y in zip(jax.tree.leaves(self._first), again, strict=True)
            if x.dtype != object
        ):
            raise ValueError(
                f"{name}[0] changes each time it is read, so a restarted site could not repeat its "
                "steps. Give random transformations a fixed seed, or augment inside the model."
            )

    def take(self, rows: np.ndarray) -> tuple[PyTree, PyTree]:
        examples = {row: self._example(row) for row in np.unique(rows).tolist()}
        chosen = (examples[row] for row in rows.ravel().tolist())
        return jax.tree.map(lambda *leaves: _stack(rows.shape, *leaves), *chosen)

    def scan(self, checksum: "hashlib._Hash") -> float:
        largest = -np.inf
        for row in range(self.size):
            inputs, targets = self._example(row)
            for leaf in jax.tree.leaves((inputs, targets)):
                fingerprints.update(checksum, leaf)
            largest = max([largest, *map(_largest_integer, jax.tree.leaves(targets))])
        return largest

    def _read(self, row: int) -> tuple[PyTree, PyTree]:
        element = self._source[row]
        if not isinstance(element, tuple | list) or len(element) != 2:
            raise ValueError(
                f"{self._name}[{row}] is a {type(element).__name__} that is not a pair. Each element "
                "must be (inputs, targets) of one example. With Grain, convert the elements with map, "
                "and do not filter them."
            )
        return jax.tree.map(np.asarray, tuple(element), is_leaf=_is_list_of_numbers)

    def _example(self, row: int) -> tuple[PyTree, PyTree]:
        example = self._read(row)
        if jax.tree.map(_form, example) != jax.tree.map(_form, self._first):
            raise ValueError(
                f"{self._name}[{row}] is {jax.tree.map(trees.form, example)}, but the first example is "
                f"{jax.tree.map(trees.form, self._first)}. Pad or convert all examples to the same "
                "shapes and dtypes."
            )
        return example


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
        raise ValueError(f"{name} has no examples. Every site needs at least one.")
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


def _largest_integer(x: np.ndarray) -> float:
    return int(x.max()) if x.dtype.kind in "iu" and x.size else -np.inf
