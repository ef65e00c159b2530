"""Computes the preprocessing from the training rows of all sites.

A simulation describes and counts each of its sites separately, and so gets the result of real sites.
"""

import dataclasses
import json
from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from ccl_jax.data.sets import column_names
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import _roles, cells, encoding
from ccl_jax.tasks.tabular._roles import CATEGORIES, FEWEST_ROWS, NUMBERS, Description
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.preprocessing import Categorical, Label, Numeric, Preprocessing

_MOST_BINS, _ROWS_PER_BIN = 12, 40
# Each histogram divides the interval that holds a quantile into this many parts.
_HISTOGRAMS, _PARTS = 5, 10
# An edge has this many rows beyond it, and an interval with fewer is not divided.
_FEW_ROWS = 10

_ADVICE = "Correct it, list all classes in --class_names, or pass --regression to predict a number."


@dataclasses.dataclass(frozen=True)
class Sites:
    """The rows that this process holds, and its connection to any other sites.

    Attributes:
      rows: The training and test rows.
      names: The names of the sites whose rows these are.
      of_row: `[rows]`, indices of `names`.
      groups: `[rows]`, a number for each row's patient or other group; None without groups.
      is_training: `[rows]` bool.
      place: The real site, or the simulation.
      total: Sums a pytree over the real sites.
    """

    rows: Rows
    names: Sequence[str]
    of_row: np.ndarray
    groups: np.ndarray | None
    is_training: np.ndarray
    place: Site
    total: Callable[[Any], Any]

    def gather(self, values: dict[str, Any]) -> dict[str, Any]:
        """Unites a dictionary of each real site. Each writes its JSON into its own row of a sum."""
        if self.place.sites == 1:
            return values
        text = np.frombuffer(json.dumps(values).encode(), np.uint8)
        is_here = np.arange(self.place.sites) == self.place.number
        lengths = self.total(is_here * len(text))
        texts = self.total(np.outer(is_here, np.pad(text, (0, lengths.max() - len(text)))))
        parts = [json.loads(x.astype(np.uint8).tobytes().rstrip(b"\0")) for x in texts]
        return {name: value for part in parts for name, value in part.items()}

    def once_per_group(self, name: str, positions: np.ndarray) -> cells.Cells:
        """Returns some cells of a column. A value counts once, however often a patient repeats it."""
        column = self.rows.column(name).take(positions)
        if self.groups is None:
            return column
        pairs = pa.table({"group": self.groups[positions], "cell": column})
        return pairs.group_by(pairs.column_names, use_threads=False).aggregate([])["cell"]

    def count(self, indices: np.ndarray, size: int) -> np.ndarray:
        """Returns `[size]`, the number of training rows that have each index."""
        return np.bincount(indices[self.is_training & (indices >= 0)], minlength=size)


def fit(
    sites: Sites,
    label: str,
    roles: dict[str, str],
    classes: tuple[str, ...],
    regression: bool | None,
) -> Preprocessing:
    """Returns the same preprocessing at every site.

    Args:
      sites: The rows.
      label: The header of the label.
      roles: The role of each column that a flag selects, by its header.
      classes: The declared classes, if any.
      regression: Whether the label is a number to predict; None to judge by its values.
    """
    reports = sites.gather(describe(sites, label, roles, has_classes=bool(classes or regression)))
    columns = _roles.agree({site: report["columns"] for site, report in reports.items()})
    labels = {site: report["label"] for site, report in reports.items()}
    has_numbers = any(x and x["kind"] == NUMBERS for x in labels.values())
    if has_numbers and regression is False:
        raise ValueError(f"The column {label} has numbers. List its classes in --class_names.")
    regression = bool(regression) or has_numbers
    if not regression:
        classes = find_classes(sites, label, classes, labels, _ADVICE)

    numeric = [column["name"] for column in columns if column["kind"] == NUMBERS]
    named = {x["name"]: ("", *x["categories"]) for x in columns if x["kind"] == CATEGORIES}
    counts = _count(sites, numeric, named)
    is_kept = {name: rows >= FEWEST_ROWS for name, rows in counts["columns"].items()}
    measured = [name for name in numeric if is_kept[name][1]]
    statistics = _statistics(sites, measured + [label] * regression)
    fitted_label = Label(label, classes)
    if regression:
        fitted_label = Label(label, (), *statistics[label][:2])
        if not fitted_label.deviation:
            raise ValueError(f"All training rows have the same {label}. Check --label_column.")

    inputs = [Numeric(x, *statistics[x], bool(is_kept[x][0])) for x in measured]
    inputs = [x for x in inputs if x.deviation or x.marks_missing]
    categorical = [
        Categorical(name, tuple(x for x, kept in zip(names, is_kept[name], strict=True) if kept))
        for name, names in named.items()
        if is_kept[name][1:].any() and counts["columns"][name].max() < counts["rows"]
    ]
    if not inputs and not categorical:
        raise ValueError(
            f"{sites.rows.sources[0].path} has no column from which {label} could be predicted. An "
            f"input needs numbers, or categories with at least {FEWEST_ROWS} rows."
        )
    used = {x.name for x in inputs} | {x.name for x in categorical}
    unused = {
        x["name"]: _reason(x, counts["columns"].get(x["name"]))
        for x in columns
        if x["name"] not in used
    }
    return Preprocessing(
        fitted_label,
        tuple(inputs),
        tuple(categorical),
        roles | unused,
        _identifier(roles | unused),
        int(counts["rows"]),
    )


def describe(sites: Sites, label: str, roles: Collection[str], has_classes: bool) -> dict[str, Any]:
    """Returns everything that each site sends without a mask."""
    rows, reports = sites.rows, {}
    is_alone = len(sites.names) == 1 and sites.place.sites == 1 and not sites.place.is_check
    for number, site in enumerate(sites.names):
        own = np.flatnonzero(sites.of_row == number)
        training = own[sites.is_training[own]]
        keys = {key for file in np.unique(rows.origins[own, 0]) for key in rows.sources[file].keys}
        columns = {
            cells.key(name): _roles.describe(name, sites.once_per_group(name, training))
            for name in rows.columns
            if cells.key(name) in keys and name != label and name not in roles
        }
        labels = None
        if not has_classes:
            labels = _roles.describe_label(
                rows.column(label).take(own), 1 if is_alone else FEWEST_ROWS
            )
        reports[site] = {"columns": columns, "label": labels}
    return reports


def find_classes(
    sites: Sites, label: str, declared: tuple[str, ...], labels: dict[str, Description], advice: str
) -> tuple[str, ...]:
    """Returns the classes. If a site has another, all sites stop, but only that one learns which."""
    classes = declared
    if sites.place.is_check and not declared:  # Other sites may name this site's rare classes.
        return (*_roles.frequent(sites.rows.column(label), 1), "")
    if not declared:
        spellings = _roles.agree_on_classes(label, labels)
        classes = tuple(spellings[key] for key in sorted(spellings, key=_order))
    is_unknown = cells.indices(sites.rows.column(label), classes) < 0
    if sites.total(int(is_unknown.any())):
        problem = "is not in --class_names" if declared else f"no site has in {FEWEST_ROWS} rows"
        sites.rows.refuse(label, is_unknown, f", a class that {problem}. {advice}")
        raise ValueError(f"Another site has a class of {label} that {problem}. {advice}")
    if len(classes) < 2:
        raise ValueError(f"All rows have the same {label}, {classes[0]}. Check --label_column.")
    return classes


def _order(key: str) -> tuple[int, str]:
    """Sorts the class 2 before the class 10."""
    return int(key) if key.isdecimal() else -1, key


def _count(sites: Sites, numeric: list[str], named: dict[str, tuple[str, ...]]) -> dict[str, Any]:
    """Sums `Sites.count` of each column's categories; for numbers, of the missing and other values."""
    rows = sites.rows
    columns = {x: sites.count(cells.is_filled(rows.column(x)).astype(int), 2) for x in numeric}
    for name, categories in named.items():
        columns[name] = sites.count(cells.indices(rows.column(name), categories), len(categories))
    return sites.total({"rows": int(sites.is_training.sum()), "columns": columns})


def _statistics(
    sites: Sites, names: list[str]
) -> dict[str, tuple[float, float, tuple[float, ...]]]:
    """Returns the mean, the deviation and the bin edges of numeric columns."""
    if not names:
        return {}
    values = []
    for name in names:
        column = encoding.numbers(sites.rows, name)[sites.is_training]
        values.append(np.sort(column[~np.isnan(column)]))
    counts, sums = sites.total(np.array([(len(x), x.sum()) for x in values], float)).T
    means = sums / counts
    squares = [np.square(x - mean).sum() for x, mean in zip(values, means, strict=True)]
    deviations = np.sqrt(sites.total(np.array(squares, float)) / counts)
    deviations[deviations <= 1e-7 * np.abs(means)] = 0  # The model computes in float32.
    means, deviations = _rounded(means), _rounded(deviations)
    if sites.groups is not None:  # Otherwise one patient's rows could put an edge at an extreme.
        training = np.flatnonzero(sites.is_training)
        for position, name in enumerate(names):
            values[position] = np.sort(
                cells.numbers(sites.once_per_group(name, training).drop_null())
            )
    counts = sites.total(np.array([len(x) for x in values], float))
    edges = _quantiles(sites, values, counts, means, deviations)
    return dict(
        zip(names, zip(means.tolist(), deviations.tolist(), edges, strict=True), strict=True)
    )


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
    edges = [np.unique(_rounded(x)).tolist() for x in lows + widths / 2]
    return [tuple(x) if len(x) > 1 else () for x in edges]


def _levels(count: float) -> np.ndarray:
    """Returns the levels of the edges, with repetitions. Rare large values get bins of their own."""
    bins = np.clip(count // _ROWS_PER_BIN, 1, _MOST_BINS)
    tails = 0.5 / bins / np.array([1, 3, 9])
    tails = np.where(tails * count >= _FEW_ROWS, tails, tails[0])
    inner = np.minimum(np.arange(1, _MOST_BINS), bins - 0.5) / bins
    return np.concatenate([tails, inner, 1 - tails])


def _rounded(values: np.ndarray) -> np.ndarray:
    """Removes the last digits, which depend on the order of a sum."""
    return np.array([float(f"{x:.7g}") for x in values])


def _reason(column: Description, counts: np.ndarray | None) -> str:
    """Returns why a column is no input."""
    if counts is None:
        return column["kind"]
    if not (counts[1:] >= FEWEST_ROWS).any():
        return "too few equal values" if column["kind"] == CATEGORIES else "too few values"
    return "constant"


def _identifier(unused: dict[str, str]) -> str | None:
    """Prefers a name such as patient_id to the row numbers."""
    found = [name for name, role in unused.items() if role in (_roles.IDENTIFIER, _roles.GROUPS)]
    found.sort(key=lambda name: (not column_names.group_unit(name), _roles.is_row_number(name)))
    return found[0] if found else None
