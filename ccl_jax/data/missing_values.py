"""Warns about missing values in a user's arrays, which would otherwise look like a divergence."""

from typing import Any

import jax
import numpy as np

from ccl_jax import _messages


def warn_about_masks(name: str, tree: Any) -> None:
    """Reports masked entries, which become ordinary numbers when the data are converted to arrays."""
    for leaf in jax.tree.leaves(tree):
        if np.ma.is_masked(leaf):
            row = np.argwhere(np.ma.getmaskarray(leaf))[0][0]
            _messages.warn(
                f"{name} has masked values, first in row {row}, but the mask is ignored and the values "
                "under it are used. Replace them with array.filled(value), or remove these examples."
            )


class MissingValues:
    """Reports the first value that is not finite. A model may mask it, so it is not an error.

    The batches are checked instead of the whole arrays, which may be too large to read in advance.
    """

    def __init__(self) -> None:
        self._has_warned = False

    def check(self, inputs: Any, labels: Any, mask: np.ndarray, rows: np.ndarray) -> None:
        """Checks arrays `[agents, batch, ...]` that hold the samples `rows [agents, batch]`."""
        for name, tree in (("inputs", inputs), ("labels", labels)):
            for path, array in jax.tree.leaves_with_path(tree):
                if self._has_warned or array.dtype.kind != "f" or np.isfinite(array).all():
                    continue
                is_missing = ~np.isfinite(array)
                if name == "labels" and array.shape[: mask.ndim] == mask.shape:
                    is_missing[mask == 0] = False  # Targets are often undefined under padding.
                for agent, position, *rest in np.argwhere(is_missing)[:1].tolist():
                    index, value = (
                        [int(rows[agent, position]), *rest],
                        array[agent, position, *rest],
                    )
                    _messages.warn(
                        f"{name}{jax.tree_util.keystr(path)}{index} is {value}, in a sample of agent "
                        f"{agent}. Unless your model or loss masks such values, their gradient is not "
                        "finite at any learning rate. Replace them, or remove these samples."
                    )
                    self._has_warned = True
