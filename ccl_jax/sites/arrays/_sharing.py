"""The messages by which sites pool a validation, and agree on the best model."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.runs.storage.directory import plain
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.formats import Arrays, Deflated, Json, Spec
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.arrays import _early_stopping, _scores
from ccl_jax.sites.arrays._early_stopping import Plateau
from ccl_jax.sites.arrays._scores import Row
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.step import collectives, sums
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.tree import Tree
from ccl_jax.training import class_metrics
from ccl_jax.training.class_metrics import Counts
from ccl_jax.training.scores import Totals


class Scores(NamedTuple):
    """One site's evaluation of a model.

    Attributes:
      entry: Its entry of a row; None if it has no examples.
      counts: Its counts for the class metrics; empty without those, or without a finite loss.
    """

    entry: dict[str, Any] | None
    counts: Counts


class Pooled(NamedTuple):
    """A validation of all members.

    Attributes:
      sites: The entry "sites" of its row.
      class_metrics: The class metrics of all sites with a finite loss, as JSON.
      plateaus: The state of early stopping at each member.
      have_same_best: Whether all members have saved the same best validation.
    """

    sites: dict[str, Any]
    class_metrics: dict[str, float | None]
    plateaus: list[Plateau]
    have_same_best: bool = True


class Best(NamedTuple):
    """The best validation, and the leaves of its model."""

    row: Row
    leaves: list[np.ndarray]


def pool(
    exchange: Exchange,
    own: Scores,
    plateau: Plateau,
    best: Row | None,
    zeros: Totals,
    metrics: Sequence[str],
) -> Pooled:
    """Exchanges the parts of a validation. With secure sums, the scores of all sites are one entry.

    Args:
      exchange: Moves the messages.
      own: This site's scores.
      plateau: Its state of early stopping.
      best: The best validation that it has saved.
      zeros: The totals of no examples.
      metrics: The names of the class metrics.
    """

    def total(values: Mapping[str, Any] | None, like: Mapping[str, Any]) -> dict[str, np.ndarray]:
        arrays = _as_arrays(values or like, like)
        totals = sums.total(exchange, "validation", arrays, Protection.NONE) if arrays else []
        return dict(zip(like, totals, strict=True))

    entry = None if exchange.is_secure else own.entry
    report = {"scores": entry, "plateau": plateau._asdict(), "best": frames.checksum(best)}
    reports = collectives.gather(exchange, "validation", report, _is_valid_report, Protection.NONE)
    pooled = Pooled(
        {str(site): x["scores"] for site, x in reports.items() if x["scores"]},
        {},
        [Plateau(**x["plateau"]) for x in reports.values()],
        len({x["best"] for x in reports.values()}) == 1,
    )
    if not exchange.is_secure:
        computed = _pool_counts(exchange, own.counts, zeros.counts, metrics) if metrics else {}
        return pooled._replace(class_metrics=computed)
    # The validation data never change, so the difference from an earlier total would reveal the scores
    # and the class counts of an absent site.
    if not exchange.has_all_sites:
        return pooled
    totals = total(own.entry and own.entry["sums"], zeros.sums)
    if not totals["loss"].any():
        return pooled
    # A site without a finite loss has no counts, and those of the others might be too few.
    counts = total(own.counts, zeros.counts) if np.isfinite(totals["loss"]).all() else zeros.counts
    computed = plain(class_metrics.compute(counts, metrics))
    entry = {"sums": plain(totals), "class_metrics": computed}
    return pooled._replace(sites={_scores.ALL_SITES: entry}, class_metrics=computed)


def share_best(exchange: Exchange, own: Best | None, like: Sequence[np.ndarray]) -> Best | None:
    """Passes the latest best model to the members that lack it; returns it if this site is one.

    With different processors, sites can have the same validation and slightly different models.
    """
    name, stamp = "best validation", {"step": -1, "checksum": ""}
    if own is not None:
        checksum = frames.checksum([own.row, fingerprints.digest(own.leaves)])
        stamp = {"step": own.row["step"], "checksum": checksum}
    stamps = collectives.gather(exchange, name, stamp, _is_valid_stamp, Protection.NONE)
    source = max(sorted(stamps), key=lambda site: stamps[site]["step"])
    if not (lacking := [site for site in stamps if stamps[site] != stamps[source]]):
        return None
    offered = own.row if own and exchange.site == source else None
    row = collectives.gather(exchange, name, offered, _scores.is_valid_row, Protection.NONE)[source]
    tree, format = (
        Tree.of(exchange.members, source),
        Arrays(tuple(map(Spec.of, like)), is_optional=True),
    )
    leaves = collectives.pass_down(
        exchange, "best model", tree, format, own and own.leaves, lacking
    )
    return Best(row, leaves) if row and leaves else None


def _pool_counts(
    exchange: Exchange, own: Counts, zeros: Counts, metrics: Sequence[str]
) -> dict[str, float | None]:
    """Returns the class metrics of all members. Only the root needs the large sum of the counts."""

    def add(one: list[np.ndarray], other: list[np.ndarray]) -> list[np.ndarray]:
        return list(map(np.add, one, other))

    def compute(totals: list[np.ndarray]) -> dict[str, float | None]:
        return plain(class_metrics.compute(dict(zip(zeros, totals, strict=True)), metrics))

    arrays = _as_arrays(own or zeros, zeros)
    # NaN marks the counts of a site with invalid logits or labels.
    up = Deflated(Arrays(tuple(map(Spec.of, arrays)), allows_non_finite=True))
    down = Json(lambda value: type(value) is dict and _scores.are_numbers(value))
    folding = collectives.Folding((up, down), add, arrays, compute)
    return folding.over(exchange, "validation", Protection.NONE)


def _as_arrays(values: Mapping[str, Any], names: Iterable[str]) -> list[np.ndarray]:
    return [np.array(values[name], np.float64) for name in names]


def _is_valid_stamp(value: Any) -> bool:
    return frames.has_fields(value, {"step": int, "checksum": str})


def _is_valid_report(value: Any) -> bool:
    return (
        isinstance(value, dict)
        and value.keys() == {"scores", "plateau", "best"}
        and _scores.is_valid_entry(value["scores"])
        and _early_stopping.is_valid(value["plateau"])
        and type(value["best"]) is str
    )
