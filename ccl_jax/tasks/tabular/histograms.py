"""Histograms of rows, which real sites can sum, and the pairs that the AUC and the C-index count."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

# The numbers of bins for risks and for times. Sites send their histograms, so theirs are smaller.
_LOCAL_CELLS, _LOCAL_TIMES = 2**20, 1024
_JOINT_RISKS, _JOINT_TIMES = 512, 256
_JOINT_RISKS_WITHOUT_TIMES = 8192


class Pool(NamedTuple):
    """The rows that a statistic covers. By default, these are only the rows in this process.

    Attributes:
      total: Sums a pytree over the real sites.
      is_joint: Whether other sites add their rows.
    """

    total: Callable[[Any], Any] = lambda values: values
    is_joint: bool = False

    def bins(self, values: np.ndarray, count: int) -> tuple[np.ndarray, int]:
        """Returns the bin of each value, in increasing order, and the number of bins.

        Without other sites, different values share a bin only if there are more than `count`.
        """
        values = values.astype(float)
        if not self.is_joint:
            different, ranks = np.unique(values, return_inverse=True)
            count = min(count, len(different))
            return ranks * count // len(different), count
        rows, first, second = self.total((len(values), values.sum(), values @ values))
        deviation = np.sqrt(max(second / rows - (first / rows) ** 2, 1e-12))
        positions = 0.5 + np.arctan((values - first / rows) / deviation) / np.pi
        return np.minimum(positions * count, count - 1).astype(int), count


def count(indices: tuple[np.ndarray, ...], shape: tuple[int, ...]) -> np.ndarray:
    """Returns the number of rows in each cell, given their index along each axis."""
    cells = np.ravel_multi_index(indices, shape)
    return np.bincount(cells, minlength=int(np.prod(shape))).reshape(shape)


def merge(counts: np.ndarray, least: Any) -> np.ndarray:
    """Numbers runs of neighbouring bins, each with the `least` sums of `counts [bins, ...]`.

    The bins at the end join the last complete run. Without any, all bins form one run.
    """
    runs, run, held = np.zeros(len(counts), int), 0, 0
    for position, of_bin in enumerate(counts):
        runs[position], held = run, held + of_bin
        if np.all(held >= least):
            run, held = run + 1, 0
    return np.minimum(runs, max(run - 1, 0))


def pairs(
    risks: np.ndarray, events: np.ndarray, times: np.ndarray | None, pool: Pool
) -> tuple[np.ndarray, np.ndarray]:
    """Counts the concordant pairs and the comparable pairs that each row belongs to.

    A pair is comparable if one row has an event while the other is still observed without one. It is
    concordant if the former has the higher risk, and equal risks count half (Harrell et al., 1982).

    Args:
      risks: `[rows]`, in any increasing scale.
      events: `[rows]` bool.
      times: `[rows]`. None makes all times equal, which gives the pairs of the AUC.
      pool: The rows with which these rows form pairs.
    """
    if times is None:
        at, periods, levels = np.zeros(len(risks), int), 1, _JOINT_RISKS_WITHOUT_TIMES
    elif pool.is_joint:
        (at, periods), levels = pool.bins(np.sqrt(times), _JOINT_TIMES), _JOINT_RISKS
    else:  # Only the events divide time.
        at, periods = pool.bins(np.unique(times[events]).searchsorted(times, "right"), _LOCAL_TIMES)
    ranks, levels = pool.bins(risks, levels if pool.is_joint else _LOCAL_CELLS // periods)
    censored, failed = pool.total(count((events.astype(int), ranks, at), (2, levels, periods)))

    def below(table: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Counts the rows of a table at each row's time: those with a lower risk, and all."""
        cumulative = table.cumsum(axis=0)
        return cumulative[ranks, at] - table[ranks, at] / 2, cumulative[-1, at]

    failed_until = failed.cumsum(axis=1)
    lower, later = below((censored + failed)[:, ::-1].cumsum(axis=1)[:, ::-1] - failed)
    # An event is compared with earlier events, and a censored row also with those at its time.
    not_higher, earlier = np.where(events, below(failed_until - failed), below(failed_until))
    return events * lower + earlier - not_higher, events * later + earlier
