"""Computes the preprocessing from sums over the training rows of all sites."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular.preprocessing import Label, Numeric, Preprocessing, categorical_of
from ccl_jax.tasks.tabular.schema import Schema
from ccl_jax.tasks.tabular.survival import OTHER_TIME_UNIT, Survival

_FEWEST_VALUES = 5
_MOST_BINS, _ROWS_PER_BIN = 12, 40
# Each histogram divides the interval that holds a quantile into this many parts.
_HISTOGRAMS, _PARTS = 5, 10
# An edge has this many rows beyond it, and an interval with fewer is not divided.
_FEW_ROWS = 10

# The nearest common units, such as pounds and kilograms, differ by a little more than this factor.
_OTHER_UNIT, _DEVIATIONS_OF_UNIT = 2, 3


@dataclasses.dataclass(frozen=True)
class Sites:
    """The rows that this process holds, and its connection to any other sites.

    Attributes:
      numbers: Returns the `[rows]` values of a numeric column, with NaN for missing ones.
      names: The names of the sites whose rows these are.
      of_row: `[rows]`, indices of `names`.
      groups: `[rows]`, a number for each row's patient or other group; None without groups.
      is_training: `[rows]` bool.
      place: The real site, or the simulation.
      total: Sums a pytree over the real sites.
    """

    numbers: Callable[[str], np.ndarray]
    names: Sequence[str]
    of_row: np.ndarray
    groups: np.ndarray | None
    is_training: np.ndarray
    place: Site
    total: Callable[[Any], Any]


def fit(sites: Sites, schema: Schema, targets: np.ndarray, is_linear: bool) -> Preprocessing:
    """Returns the same preprocessing at every site, given the targets of all rows."""
    columns = [x for x in (*schema.inputs, *schema.outcome) if not x.categories]
    values = np.empty((len(columns), sites.is_training.sum()))
    for position, column in enumerate(columns):
        values[position] = sites.numbers(column.name)[sites.is_training]
    is_compared = [not x.differs_by_site for x in columns]
    _check_scales(
        sites, [x.name for x in columns if not x.differs_by_site], values[is_compared], schema
    )

    rows, counts = sites.total((values.shape[1], (~np.isnan(values)).sum(axis=1)))
    # The sum of a few values would reveal them.
    is_measured = counts >= _FEWEST_VALUES
    names = [x.name for x, is_kept in zip(columns, is_measured, strict=True) if is_kept]
    statistics = _statistics(sites, values[is_measured], counts[is_measured], not is_linear)
    marks = rows - counts[is_measured] >= _FEWEST_VALUES
    numeric = {
        name: Numeric(name, *found, bool(marks_missing))
        for name, found, marks_missing in zip(names, statistics, marks, strict=True)
    }
    label, survival = Label(schema.label.name, schema.label.names), None
    if schema.time is not None:
        numeric.pop(schema.time.name, None)
        label, survival = Label(label.name), Survival.fit(targets[sites.is_training], sites.total)
        survival = survival.at(schema.times or survival.times)
    elif not label.classes:
        target = numeric.pop(label.name, None)
        if target is None or not target.deviation:
            raise ValueError(f"The training rows have too few different values of {label.name}.")
        label = Label(label.name, (), target.mean, target.deviation)
    inputs = tuple(x for x in numeric.values() if x.deviation or x.marks_missing)
    if not inputs and not categorical_of(schema):
        raise ValueError(
            f"Every input is constant, or has fewer than {_FEWEST_VALUES} values in the training rows. "
            "Add rows or columns."
        )
    fitted = Preprocessing(label, inputs, categorical_of(schema), int(rows), schema)
    return dataclasses.replace(fitted, survival=survival, is_linear=is_linear)


def _check_scales(sites: Sites, names: list[str], values: np.ndarray, schema: Schema) -> None:
    """Refuses a site whose numbers are a multiple of the others'. It compares their logarithms."""
    if len(sites.names) * sites.place.sites == 1 or not names:
        return
    logs = np.log(np.where(values == 0, np.nan, np.abs(values)))
    of_row = sites.of_row[sites.is_training]
    by_site = [logs[:, of_row == site] for site in range(len(sites.names))]
    counts = np.array([(~np.isnan(x)).sum(axis=1) for x in by_site])
    means = np.array([np.nansum(x, axis=1) for x in by_site]) / np.maximum(counts, 1)
    squares = np.array(
        [
            np.nansum((x - mean[:, None]) ** 2, axis=1)
            for x, mean in zip(by_site, means, strict=True)
        ]
    )
    counts = np.where(counts >= _FEW_ROWS, counts, 0)
    own = np.array([counts, counts * means, np.where(counts, squares, 0)])
    total = sites.total(own.sum(axis=1))
    others = total[0] - counts
    distances = means - (total[1] - counts * means) / np.maximum(others, 1)
    within_sites = total[2] / np.maximum(total[0], 1)
    spread = np.sqrt(np.maximum(squares / np.maximum(counts, 1), within_sites))
    is_far = np.abs(distances) > np.maximum(np.log(_OTHER_UNIT), _DEVIATIONS_OF_UNIT * spread)
    if schema.time is not None and schema.time.name in names:
        # Times vary so widely that days and weeks overlap, so their mean must decide.
        k = names.index(schema.time.name)
        errors = _DEVIATIONS_OF_UNIT * spread[:, k] / np.sqrt(np.maximum(counts[:, k], 1))
        is_far[:, k] = np.abs(distances[:, k]) > np.maximum(np.log(OTHER_TIME_UNIT), errors)
    # A column that is constant at each site describes the sites.
    is_far &= (counts > 0) & (others > 0) & (within_sites > 1e-6)
    gaps = is_far * np.abs(distances)
    far_sites, summed = sites.total(np.array([is_far.sum(axis=0), gaps.sum(axis=0)]))
    for column in np.flatnonzero(far_sites):
        # One odd site can also make the others look far, but less so.
        site, where = int(gaps[:, column].argmax()), "on another scale at another site"
        if gaps[site, column] > 0.999 * summed[column] / far_sites[column]:
            own_size, usual = np.exp(means[site, column] - [0, distances[site, column]])
            where = f"typically {own_size:.3g} at {sites.names[site]}, but {usual:.3g} elsewhere"
        raise ValueError(
            f"The column {names[column]} is {where}. Use the same unit at all sites. If the sites "
            "really differ so much, add differs_by_site = true to its bounds in a --schema."
        )


def _statistics(
    sites: Sites, values: np.ndarray, counts: np.ndarray, has_bins: bool
) -> list[tuple[float, float, tuple[float, ...]]]:
    """Returns the mean, the deviation and the bin edges of `[columns, training rows]` values."""
    if not len(values):
        return []
    means = sites.total(np.nansum(values, axis=1)) / counts
    deviations = np.sqrt(sites.total(np.nansum((values - means[:, None]) ** 2, axis=1)) / counts)
    deviations[deviations <= 1e-7 * np.abs(means)] = 0  # The model computes in float32.
    means, deviations = rounded(means), rounded(deviations)
    if not has_bins:
        return [(*x, ()) for x in zip(means.tolist(), deviations.tolist(), strict=True)]
    groups = None if sites.groups is None else sites.groups[sites.is_training]
    # Each patient's value counts once. Otherwise one patient's rows could put an edge at an extreme.
    ordered = [once_per_group(x, groups) for x in values]
    counts = sites.total(np.array([len(x) for x in ordered], float))
    edges = _quantiles(sites, ordered, counts, means, deviations)
    return list(zip(means.tolist(), deviations.tolist(), edges, strict=True))


def once_per_group(values: np.ndarray, groups: np.ndarray | None) -> np.ndarray:
    """Returns the sorted numbers without NaN, and without the repetitions within a group."""
    is_filled = ~np.isnan(values)
    if groups is None:
        return np.sort(values[is_filled])
    return np.unique(values[is_filled] + 1j * groups[is_filled]).real


def _quantiles(
    sites: Sites,
    values: list[np.ndarray],
    counts: np.ndarray,
    means: np.ndarray,
    scales: np.ndarray,
) -> list[tuple[float, ...]]:
    """Narrows an interval around each quantile with summed histograms of the sorted `values`."""
    ranks = np.array([count * _levels(count) for count in counts])
    # By Chebyshev's inequality, these quantiles are within 15 deviations of the mean.
    lows = np.broadcast_to((means - 15 * scales)[:, None], ranks.shape)
    widths, is_open = np.broadcast_to(30 * scales[:, None], ranks.shape), np.ones(ranks.shape, bool)
    for _ in range(_HISTOGRAMS):
        widths = np.where(is_open, widths / _PARTS, widths)
        limits = lows[..., None] + widths[..., None] * np.arange(_PARTS + 1)
        below = np.stack([np.searchsorted(*pair) for pair in zip(values, limits, strict=True)])
        below = sites.total(below * is_open[..., None])
        part = (below[..., 1:-1] < ranks[..., None]).sum(axis=-1)
        lows = lows + widths * part * is_open
        is_open &= np.take_along_axis(np.diff(below), part[..., None], -1)[..., 0] >= _FEW_ROWS
    edges = [np.unique(rounded(x)).tolist() for x in lows + widths / 2]
    return [tuple(x) if len(x) > 1 else () for x in edges]


def _levels(count: float) -> np.ndarray:
    """Returns the levels of the edges, with repetitions. Rare large values get bins of their own."""
    bins = np.clip(count // _ROWS_PER_BIN, 1, _MOST_BINS)
    tails = 0.5 / bins / np.array([1, 3, 9])
    tails = np.where(tails * count >= _FEW_ROWS, tails, tails[0])
    inner = np.minimum(np.arange(1, _MOST_BINS), bins - 0.5) / bins
    return np.concatenate([tails, inner, 1 - tails])


def rounded(values: np.ndarray) -> np.ndarray:
    """Removes the last digits, which depend on the order of a sum."""
    return np.array([float(f"{x:.7g}") for x in values])
