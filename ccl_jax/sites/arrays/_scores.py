"""The validation scores that sites exchange and store, and their comparison.

A *row* describes one validation as JSON:

    step     the number of completed steps
    sites    by the number of each site with data: its "sums" (`scores.Sums`) and "class_metrics"
    pooled   the class metrics of all these sites
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.sites._transport import frames
from ccl_jax.training import scores

Row = dict[str, Any]

ALL_SITES = "all"
"""With secure sums, the only key of "sites", whose entry is the total."""


class Criterion(NamedTuple):
    """The metric that selects the best model, and "min" or "max"."""

    metric: str = "loss"
    mode: str = "min"


def pooled_mean(row: Row, sites: Iterable[str], name: str) -> float:
    """Returns the mean of a metric over the examples of some sites; NaN if it is unknown."""
    sums = [row["sites"][site]["sums"].get(name) for site in sorted(sites)]
    if not sums or None in sums:
        return math.nan
    return scores.mean_of(np.array(sums, float).sum(axis=0))


def valid_sites(row: Row, metric: str) -> set[str]:
    """Returns the sites at which the loss and the deciding metric are finite."""
    return {site for site in row["sites"] if not {"loss", metric} & set(non_finite(row, site))}


def has_finite_loss(entry: Mapping[str, Any] | None) -> bool:
    """Whether a site with this entry has data, and its loss is finite."""
    return entry is not None and bool(valid_sites({"sites": {"site": entry}}, "loss"))


def non_finite(row: Row, site: str) -> list[str]:
    """Returns the names of a site's metrics whose mean is not finite."""
    names = row["sites"][site]["sums"]
    return [name for name in names if not math.isfinite(pooled_mean(row, [site], name))]


def score(row: Row, sites: Iterable[str], criterion: Criterion) -> float:
    """Returns the deciding metric with a sign that makes lower values better.

    A row keeps no counts, so a class metric always covers all sites that took part.
    """
    value = row["pooled"].get(criterion.metric, pooled_mean(row, sites, criterion.metric))
    if value is None:
        return math.nan
    return value if criterion.mode == "min" else -value


def improves(row: Row, best: Row | None, criterion: Criterion) -> bool | None:
    """Compares two validations at the sites with valid scores in both; None if that is impossible."""
    sites = valid_sites(row, criterion.metric)
    if not math.isfinite(score(row, sites, criterion)):
        return None
    if best is None:
        return True
    if row["step"] <= best["step"]:
        # A restarted site repeats earlier validations, and may not have saved the best model.
        return row["step"] == best["step"]
    sites_of_best = valid_sites(best, criterion.metric)
    if not math.isfinite(score(best, sites_of_best, criterion)):  # It lacks this metric.
        return True
    common = sites & sites_of_best
    newly_invalid = (row["sites"].keys() - sites) & sites_of_best
    if newly_invalid or not common:
        return None
    return score(row, common, criterion) < score(best, common, criterion)


def is_valid_row(value: Any) -> bool:
    """Whether a value from another site is None or a row."""
    return value is None or (
        frames.has_fields(value, {"step": int, "sites": dict, "pooled": dict})
        and all(x is not None and is_valid_entry(x) for x in value["sites"].values())
        and are_numbers(value["pooled"])
    )


def is_valid_entry(value: Any) -> bool:
    """Whether a value from another site is None or a site's entry."""
    return value is None or (
        frames.has_fields(value, {"sums": dict, "class_metrics": dict})
        and all(is_array(sums, (2, 3)) for sums in value["sums"].values())
        and are_numbers(value["class_metrics"])
    )


def is_array(value: Any, shape: tuple[int, ...]) -> bool:
    """Whether a JSON value is an array of floats with this shape. None stands for NaN."""
    if not shape:
        return value is None or type(value) is float
    has_length = isinstance(value, list) and len(value) == shape[0]
    return has_length and all(is_array(part, shape[1:]) for part in value)


def are_numbers(values: Mapping[str, Any]) -> bool:
    """Whether all values of a JSON object are floats or None."""
    return all(is_array(value, ()) for value in values.values())
