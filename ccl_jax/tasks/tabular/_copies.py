"""Finds the rows of a table that are copies: equal in all cells that are read, such as identifiers."""

import zlib

import numpy as np

from ccl_jax.data import copies
from ccl_jax.data.sets import column_names
from ccl_jax.tasks.tabular import cells
from ccl_jax.tasks.tabular.cells import Cells
from ccl_jax.tasks.tabular.files import Rows


def find(rows: Rows, label_column: str | None, site_column: str | None) -> np.ndarray:
    """Returns the keys of `copies.find`. A copy may have another row number, or be at another site."""
    site = site_column and rows.find(site_column)
    label = label_column and rows.find(label_column)
    columns = {
        name: rows.columns[name]
        for name in sorted(rows.columns, key=lambda name: name == label)
        if name != site and not column_names.is_row_number(name)
    }
    # Most rows differ in the first columns, so only the others need to be compared further.
    keys, repeated = np.zeros(len(rows), np.int64), np.arange(len(rows))
    for column in columns.values():
        encoded = column.take(repeated).combine_chunks().dictionary_encode(null_encoding="encode")
        pairs = keys[repeated] * len(rows) + encoded.indices.to_numpy()
        _, first, inverse, counts = np.unique(pairs, True, True, True)
        keys[repeated] = repeated[first][inverse]
        if not len(repeated := repeated[counts[inverse] > 1]):
            break

    def values_of(positions: np.ndarray) -> np.ndarray:
        return np.stack([_values(name, x.take(positions)) for name, x in columns.items()], axis=1)

    return copies.unless_by_chance(keys + 1, values_of)


def _values(name: str, column: Cells) -> np.ndarray:
    """Texts and identifiers get random numbers, because they are not points of a small grid."""
    numbers = cells.numbers(column)
    is_number = ~np.isnan(numbers) | ~cells.is_filled(column)
    if is_number.all() and not column_names.is_identifier(name):
        return numbers
    texts, codes = cells.distinct(column)
    return np.array([zlib.crc32(text.encode()) for text in texts], float)[codes]
