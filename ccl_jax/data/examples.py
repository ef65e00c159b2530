"""The examples of a run, of any kind: a reader, and columns that describe each example."""

import abc
import dataclasses
import itertools
from collections.abc import Iterator
from typing import Any, Self

import jax
import numpy as np

from ccl_jax._core.batch import Batch
from ccl_jax.data.missing_values import refuse_missing_targets

PyTree = Any

_BLOCK_EXAMPLES = 256

_COLUMNS = ("rows", "labels", "clients", "groups", "names", "contents")


class Reader(abc.ABC):
    """Inputs, targets and optional weights, of which only one batch needs to be in memory.

    Attributes:
      name: The name by which messages refer to the examples.
      size: The number of examples in one epoch.
      is_in_memory: Whether reading never waits for a disk or for the user's code.
      may_be_random: Whether the user's code produces the examples.
      weights: `[size, ...]`, weights that were passed as an array; otherwise None.
      arrays: All inputs and labels as two arrays, if a run should keep them on its devices.
      unreadable: The rows that could not be read so far, and were masked. None if all can be read.
    """

    name: str
    size: int
    is_in_memory: bool = False
    may_be_random: bool = True
    weights: np.ndarray | None = None
    arrays: tuple[np.ndarray, np.ndarray] | None = None
    unreadable: set[int] | None = None

    @abc.abstractmethod
    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[PyTree, ...]:
        """Returns the inputs, the targets and any weights of a source, as `[*rows.shape, ...]`."""

    def take_each(self, rows: np.ndarray, epoch: int = 0) -> Iterator[tuple[PyTree, ...]]:
        """Yields `take` of each entry of `rows`. A slow reader can work ahead."""
        return map(self.take, rows, itertools.repeat(epoch))

    def blocks(self) -> Iterator[tuple[np.ndarray, bool]]:
        """Yields all values of the first epoch in pieces, each with whether it belongs to a target."""
        for rows in _in_blocks(np.arange(self.size)):
            for position, tree in enumerate(self.take(rows)):
                yield from ((leaf, position == 1) for leaf in jax.tree.leaves(tree))

    def records(self, rows: np.ndarray | None = None) -> Iterator[bytes]:
        """Yields the bytes by which an example is recognized, for these rows or for all."""
        for block in _in_blocks(np.arange(self.size) if rows is None else rows):
            yield from records_of(self.take(block))

    @property
    def has_weights(self) -> bool:
        """Whether an array or the source provides weights."""
        return self.weights is not None or len(self.take(np.zeros(1, int))) == 3

    def batch(self, rows: np.ndarray, mask: np.ndarray | None = None, epoch: int = 0) -> Batch:
        """Returns the batch of the examples `rows [1, batch]`, of which `mask` marks the real ones."""
        mask = np.ones(rows.shape, bool) if mask is None else mask
        return self._as_batch(self.take(rows, epoch), rows, mask)

    def batches(self, rows: np.ndarray, masks: np.ndarray, epoch: int = 0) -> Iterator[Batch]:
        """Yields the `batch` of each entry of `rows` and `masks`."""
        return map(self._as_batch, self.take_each(rows, epoch), rows, masks)

    def batch_shapes(self, shape: tuple[int, int]) -> Batch:
        """Returns the shapes and dtypes of the `batch` of rows with this shape."""
        one = self.batch(np.zeros((1, 1), int))
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((*shape, *x.shape[2:]), x.dtype), one)

    def example_inputs(self) -> PyTree:
        """Returns the inputs of the first example, with leaves `[1, ...]`."""
        return self.take(np.zeros(1, int))[0]

    def _as_batch(self, taken: tuple[PyTree, ...], rows: np.ndarray, mask: np.ndarray) -> Batch:
        inputs, targets, *of_source = taken
        if self.weights is not None or of_source:
            weights = of_source[0] if self.weights is None else self.weights[rows]
            weights[~mask] = 0
            mask = weights
        refuse_missing_targets(self.name, targets, mask, rows)
        return Batch(inputs, targets, mask)


@dataclasses.dataclass(eq=False)
class Examples(Reader):
    """Some examples of a source. Selecting some of them copies no inputs.

    Attributes:
      source: The reader of all examples.
      rows: `[size]`, the positions of these examples in the source.
      labels: `[size]`, the targets if they are one integer per example; otherwise None.
      clients: `[size]`, the client, site or user of each example; None if they are unknown.
      groups: `[size]`, equal for examples that belong together, such as those of one patient.
      names: `[size]`, the identifier of each example's group, which must not depend on any other
        example. It is None for an example without one. A private split hashes it.
      contents: `[size]`, the result of `copies.find`; None if copies have not been searched for.
      groups_identify: Whether equal examples in different groups are different people, and no copies.
      first_client: At a real site, the number that its first client has in a simulation. The same
        examples are then held out in both.
      noun: What messages call one example.
      class_names: What messages call the labels, if these have names.
    """

    source: Reader
    rows: np.ndarray
    labels: np.ndarray | None = None
    clients: np.ndarray | None = None
    groups: np.ndarray | None = None
    names: np.ndarray | None = None
    contents: np.ndarray | None = None
    groups_identify: bool = False
    first_client: int = 0
    noun: str = "example"
    class_names: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        source = self.source
        self.name, self.size, self.unreadable = source.name, len(self.rows), source.unreadable
        self.is_in_memory, self.may_be_random = source.is_in_memory, source.may_be_random
        self.weights = None if source.weights is None else _as_32_bits(source.weights[self.rows])
        self.arrays = source.arrays if self.is_whole else None

    @classmethod
    def of(cls, source: Reader, **columns: Any) -> Self:
        """Returns all examples of a source."""
        return cls(source, np.arange(source.size), **columns)

    @property
    def is_whole(self) -> bool:
        """Whether these are all examples of the source, in its order."""
        return np.array_equal(self.rows, np.arange(self.source.size))

    @property
    def has_weights(self) -> bool:
        return self.source.has_weights

    @property
    def copies(self) -> np.ndarray | None:
        """`[size]` integers that are equal for the copies of an example, or 0 if it can have none."""
        if self.contents is None or self.groups is None or not self.groups_identify:
            return self.contents
        # Integers wrap around, so this is again a hash.
        return self.contents * (2 * self.groups.astype(np.int64) + 1)

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[PyTree, ...]:
        return jax.tree.map(_as_32_bits, self.source.take(self.rows[rows], epoch))

    def take_each(self, rows: np.ndarray, epoch: int = 0) -> Iterator[tuple[PyTree, ...]]:
        return (jax.tree.map(_as_32_bits, x) for x in self.source.take_each(self.rows[rows], epoch))

    def records(self, rows: np.ndarray | None = None) -> Iterator[bytes]:
        return self.source.records(self.rows if rows is None else self.rows[rows])

    def batch_shapes(self, shape: tuple[int, int]) -> Batch:
        # A source may know its shapes without reading.
        shapes = self.source.batch_shapes(shape)
        return jax.tree.map(
            lambda x: x.update(dtype=_as_32_bits(np.zeros(0, x.dtype)).dtype), shapes
        )

    def select(self, positions: np.ndarray) -> Self:
        """Returns the examples at some positions, or those of a boolean mask."""
        columns = {name: getattr(self, name) for name in _COLUMNS}
        chosen = {name: x[positions] for name, x in columns.items() if x is not None}
        return dataclasses.replace(self, **chosen)

    def by_client(self) -> dict[Any, np.ndarray]:
        """Returns the positions of each client's examples. Without clients, all belong to client 0."""
        return {0: np.arange(self.size)} if self.clients is None else positions_by(self.clients)


def positions_by(values: np.ndarray) -> dict[Any, np.ndarray]:
    """Returns the positions at which each value occurs, in the order of the values."""
    order = np.argsort(values, kind="stable")
    distinct, starts = np.unique(values[order], return_index=True)
    return dict(zip(distinct.tolist(), np.split(order, starts[1:]), strict=False))


def records_of(tree: PyTree) -> list[bytes]:
    """Returns the bytes of each example, given leaves `[examples, ...]`."""
    leaves = [np.ascontiguousarray(_as_32_bits(np.asarray(x))) for x in jax.tree.leaves(tree)]
    table = np.concatenate([x.reshape(len(x), -1).view(np.uint8) for x in leaves], axis=1)
    return table.view(f"V{table.shape[1]}").ravel().tolist()


def _in_blocks(rows: np.ndarray) -> list[np.ndarray]:
    return np.split(rows, range(_BLOCK_EXAMPLES, len(rows), _BLOCK_EXAMPLES))


def _as_32_bits(x: np.ndarray) -> np.ndarray:
    """The trainer computes without 64-bit types."""
    if x.dtype.kind not in "fiu" or x.dtype.itemsize <= 4:
        return x
    with np.errstate(over="ignore"):
        return x.astype(f"{x.dtype.kind}4")
