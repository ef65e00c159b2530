"""Arrays `[rounds, agents, width]` that need memory only for their entries.

A graph that changes has a matrix for every round, of which nearly all entries are zero. These matrices
are stored as compressed sparse rows, and only one of them at a time is expanded.
"""

import dataclasses
import functools
from collections.abc import Iterable, Iterator
from typing import Self

import jax
import jax.numpy as jnp
import numpy as np

Coordinates = tuple[np.ndarray, np.ndarray, np.ndarray]


@dataclasses.dataclass(frozen=True, eq=False)
class SparseRounds:
    """A sequence of matrices `[agents, width]`. Indexing and iteration give dense matrices.

    Attributes:
      starts: `[rounds, agents + 1]` int32. The entries of row i in round r have the positions from
        `starts[r, i]` up to `starts[r, i + 1]`.
      columns: `[entries]` int32, increasing within each row.
      values: `[entries, ...]`. Further axes become the last axes of the dense matrices.
      width: The number of columns.
      fill: The value of all other entries.
    """

    starts: np.ndarray
    columns: np.ndarray
    values: np.ndarray
    width: int
    fill: int = 0

    @classmethod
    def from_entries(
        cls, shape: tuple[int, ...], coordinates: Coordinates, values: np.ndarray, fill: int = 0
    ) -> Self:
        """Builds an array from the rounds, rows and columns of distinct entries, in any order."""
        rounds, agents, width = shape
        order = np.argsort(np.ravel_multi_index(coordinates, shape), kind="stable")
        rows = np.ravel_multi_index(coordinates[:2], (rounds, agents))
        ends = np.bincount(rows, minlength=rounds * agents).cumsum()
        positions = np.arange(rounds)[:, None] * agents + np.arange(agents + 1)
        starts = np.append(0, ends)[positions].astype(np.int32)
        return cls(starts, coordinates[2][order].astype(np.int32), values[order], width, fill)

    @classmethod
    def from_matrices(cls, matrices: Iterable[np.ndarray]) -> Self:
        """Reads at least one matrix, and keeps no reference to any of them."""
        entries = []
        for number, matrix in enumerate(matrices):
            # A negative zero is stored too, because runs recognise their graph by its bytes.
            rows, columns = np.nonzero((matrix != 0) | np.signbit(matrix))
            entries.append((np.full(len(rows), number), rows, columns, matrix[rows, columns]))
        rounds, rows, columns, values = map(np.concatenate, zip(*entries, strict=True))
        return cls.from_entries((len(entries), *matrix.shape), (rounds, rows, columns), values)

    @property
    def shape(self) -> tuple[int, int, int]:
        """The numbers of rounds, agents and columns."""
        return self.starts.shape[0], self.starts.shape[1] - 1, self.width

    @property
    def dtype(self) -> np.dtype:
        """The dtype of the values."""
        return self.values.dtype

    @property
    def row_lengths(self) -> np.ndarray:
        """`[rounds, agents]`, the number of entries in each row."""
        return np.diff(self.starts, axis=1)

    @property
    def coordinates(self) -> Coordinates:
        """The round, row and column of each entry, `[entries]` each, in row-major order."""
        lengths = self.row_lengths
        rounds, rows = np.divmod(np.repeat(np.arange(lengths.size), lengths.ravel()), self.shape[1])
        return rounds, rows, self.columns

    @functools.cached_property
    def transposed(self) -> Self:
        """The sequence of the transposed matrices."""
        rounds, rows, columns = self.coordinates
        shape = (len(self), self.width, self.shape[1])
        return self.from_entries(shape, (rounds, columns, rows), self.values, self.fill)

    @functools.cached_property
    def diagonals(self) -> np.ndarray:
        """`[rounds, agents]`, the diagonal of each matrix."""
        rounds, rows, columns = self.coordinates
        is_diagonal = rows == columns
        diagonals = np.full(self.shape[:2], self.fill, self.dtype)
        diagonals[rounds[is_diagonal], rows[is_diagonal]] = self.values[is_diagonal]
        return diagonals

    def __len__(self) -> int:
        return len(self.starts)

    def __iter__(self) -> Iterator[np.ndarray]:
        return (self[number] for number in range(len(self)))

    def __getitem__(self, number: int) -> np.ndarray:
        starts, agents = self.starts[number], self.shape[1]
        entries = slice(starts[0], starts[-1])
        rows = np.repeat(np.arange(agents), np.diff(starts))
        matrix = np.full((agents, self.width, *self.values.shape[1:]), self.fill, self.dtype)
        matrix[rows, self.columns[entries]] = self.values[entries]
        return matrix

    def to_dense(self) -> np.ndarray:
        """Returns the matrices of all rounds in one array."""
        dense = np.full((*self.shape, *self.values.shape[1:]), self.fill, self.dtype)
        dense[self.coordinates] = self.values
        return dense

    def sum(self, axis: int) -> np.ndarray:
        """Sums over the rounds (0), rows (1) or columns (2), like the dense array with a fill of 0."""
        kept = [other for other in range(3) if other != axis]
        coordinates = self.coordinates
        sums = np.zeros([self.shape[other] for other in kept], np.result_type(self.dtype, np.int64))
        np.add.at(sums, tuple(coordinates[other] for other in kept), self.values)
        return sums

    def has_entries_of(self, other: Self) -> bool:
        """Whether both arrays have their entries at the same coordinates."""
        same_rows = np.array_equal(self.starts, other.starts)
        return same_rows and np.array_equal(self.columns, other.columns)

    def equals(self, other: Self) -> bool:
        """Whether both arrays have the same entries with the same values."""
        return self.has_entries_of(other) and np.array_equal(self.values, other.values)

    def rows(self, number: jax.Array | int, ids: jax.Array) -> jax.Array:
        """Returns `self[number][ids]` for traced indices, without dense constants in the program."""
        values = jnp.asarray(self.values)
        rows = jnp.full((len(ids), self.width, *values.shape[1:]), self.fill, values.dtype)
        if not len(values):
            return rows
        starts = jnp.asarray(self.starts)[number]
        entries = starts[ids, None] + jnp.arange(self.row_lengths.max(), dtype=jnp.int32)[None]
        # Positions after the end of a row get a column that does not exist, which the update omits.
        is_in_row = entries < starts[ids + 1, None]
        columns = jnp.where(is_in_row, jnp.asarray(self.columns)[entries], self.width)
        return rows.at[np.arange(len(ids))[:, None], columns].set(values[entries], mode="drop")
