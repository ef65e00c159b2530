"""The messages by which sites pool a validation, and agree on the best model.

A validation has three parts:

1. With class metrics, the counts are summed up the tree of all sites. Only the root needs the sum.
2. Each site reports its scores and a stamp of the best validation that it has saved. The root adds the
   pooled class metrics.
3. Each site supplies whatever the reports show to be missing, which is normally nothing: the best
   validation if a site has not saved it, and its own counts if an absent site has cut the tree.

A restarted site may answer differently than before, and its neighbours then combine old and new answers.
The answers therefore decide only the content of messages, never their sequence, and no part relies on
the content that an earlier part has led it to expect.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.runs.storage.directory import plain
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.arrays import _early_stopping, _scores
from ccl_jax.sites.arrays._counts import CountsFormat
from ccl_jax.sites.arrays._scores import Row
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.sweeps import Sweeps
from ccl_jax.sites.driver.step.tree import Edge, Tree
from ccl_jax.training import class_metrics, scores
from ccl_jax.training.class_metrics import Counts

Report = dict[str, Any]
"""A site's entry of a row as "scores", and with early stopping its "plateau"."""


class Contribution(NamedTuple):
    """One site's part of a validation.

    Attributes:
      report: Its report.
      counts: Its counts; empty without class metrics or without a finite loss.
      known_best: The best validation of which it knows.
      saved_best: The best validation whose model it has saved.
    """

    report: Report
    counts: Counts
    known_best: Row | None
    saved_best: Row | None


class Pooled(NamedTuple):
    """The parts of all reachable sites.

    Attributes:
      reports: The report of each site.
      class_metrics: The class metrics of all sites with a finite loss, as JSON.
      best: The best earlier validation.
      lacks_best: Whether a site has saved a later one than `best`, which has not arrived.
      totals: With secure sums, the entry that replaces the scores of the `reports`, by its key.
    """

    reports: dict[int, Report]
    class_metrics: dict[str, float | None]
    best: Row | None
    lacks_best: bool = False
    totals: Mapping[str, Any] = {}


class Best(NamedTuple):
    """The best validation, and the leaves of its model."""

    row: Row
    leaves: list[np.ndarray]


class Sharing:
    """One site's messages about validations.

    Args:
      exchange: Moves the messages.
      zeros: The counts of no examples.
      metrics: The names of the class metrics.
    """

    def __init__(self, exchange: Exchange, zeros: Counts, metrics: Sequence[str]) -> None:
        self._exchange, self._zeros, self._metrics = exchange, zeros, metrics
        (self._site,) = exchange.here
        self._format = CountsFormat({name: x.shape for name, x in zeros.items()})

    def pool(self, own: Contribution) -> Pooled:
        """Exchanges the parts of a validation with all reachable sites."""
        report = own.report | {"best": _stamp(own.saved_best)}
        if self._metrics and (pooled := self._pool_along_tree(own.counts)):
            report["pooled"] = pooled
        reports = self._exchange.all_gather("validation", {self._site: report}, _is_valid_report)

        counted = [site for site, x in reports.items() if _scores.has_finite_loss(x["scores"])]
        pooled = reports.get(self._root, {}).get("pooled")
        is_pooled = pooled is not None and pooled["sites"] == counted
        supplement: dict[str, Any] = {}
        if own.counts and not is_pooled:
            supplement["counts"] = self._format.to_text(own.counts)
        # This depends on the saved stamps, because a restarted site has forgotten what it only knew.
        if own.known_best and any(x["best"] != _stamp(own.known_best) for x in reports.values()):
            supplement["best"] = own.known_best
        supplements = self._exchange.all_gather(
            "validation", {self._site: supplement}, self._is_valid_supplement
        )

        if pooled is not None and is_pooled:
            metrics = pooled["metrics"]
        else:
            metrics = self._pool_texts([supplements.get(x, {}).get("counts") for x in counted])
        best = _scores.latest([*(x.get("best") for x in supplements.values()), own.known_best])
        lacks_best = any(_step_of(x["best"]) > _step_of(best) for x in reports.values())
        return Pooled(reports, metrics, best, lacks_best)

    def share_best(self, own: Best | None, like: Sequence[np.ndarray]) -> Best | None:
        """Passes one site's best model to the sites that lack it; returns it if this site is one."""
        format = Arrays(tuple(map(Spec.of, like)), is_optional=True)
        latest = own

        def share_over(tree: Tree) -> None:
            nonlocal latest
            latest = self._share_over(tree, format, latest) or latest

        self._exchange.over_reachable_sites(share_over)
        return None if latest is own else latest

    @functools.cached_property
    def _root(self) -> int:
        depths = self._exchange.tree.depths
        return min(depths, key=depths.__getitem__)

    def _pool_along_tree(self, counts: Counts) -> dict[str, Any] | None:
        """At the root, returns the class metrics and the sites whose counts have arrived."""
        is_included = np.zeros(max(self._exchange.graph) + 1)
        is_included[self._site] = bool(counts)
        total = (counts or self._zeros) | {"sites": is_included}
        format = CountsFormat({name: x.shape for name, x in total.items()})
        sweeps = Sweeps(self._exchange, "validation", self._exchange.tree, is_agreed=True)

        def to_parent(_: Edge) -> Counts:
            return total

        for _, of_subtree in sweeps.up(format, to_parent):
            total = scores.pool([total, of_subtree])
        if self._site != self._root:
            return None
        return {"sites": np.flatnonzero(total["sites"]).tolist(), "metrics": self._compute(total)}

    def _pool_texts(self, texts: Sequence[str | None]) -> dict[str, float | None]:
        """Returns the class metrics of some sites; they are undefined if a site's counts are missing."""
        total = self._zeros
        for text in texts:
            if text is None or (counts := self._format.from_text(text)) is None:
                return self._compute(self._zeros)
            total = scores.pool([total, counts])
        return self._compute(total)

    def _compute(self, counts: Counts) -> dict[str, float | None]:
        return plain(class_metrics.compute(counts, self._metrics))

    def _share_over(self, tree: Tree, format: Arrays, own: Best | None) -> Best | None:
        exchange, site, name = self._exchange, self._site, "best validation"
        held = exchange.all_gather(name, {site: _stamp_with_model(own)}, _is_valid_stamp)
        source = max(sorted(held), key=lambda other: _step_of(held[other]))
        lacking = {other for other in held if held[other] != held[source]}
        offered = own.row if own and site == source and lacking else None
        row = exchange.all_gather(name, {site: offered}, _scores.is_valid_row).get(source)

        # The model travels from the source up to the root, and from there down all other branches.
        path = [source]
        while path[-1] in tree.parents:
            path.append(tree.parents[path[-1]])
        leaves = own.leaves if own and site not in lacking else None

        def to_parent(edge: Edge) -> list[np.ndarray] | None:
            return leaves if edge[1] in lacking and site in path else None

        def to_child(edge: Edge) -> list[np.ndarray] | None:
            return leaves if edge[1] in lacking and edge[1] not in path else None

        sweeps = Sweeps(exchange, "best model", tree, exchange.has_all_members, exchange.of_steps)
        for arrivals in (sweeps.up(format, to_parent), sweeps.down(format, to_child)):
            for _, received in arrivals:
                leaves = received
        if site not in lacking or row is None or leaves is None:
            return None
        best = Best(row, leaves)
        return best if _stamp_with_model(best) == held[source] else None

    def _is_valid_supplement(self, value: Any) -> bool:
        if not isinstance(value, dict) or value.keys() - {"counts", "best"}:
            return False
        if "counts" in value:
            text = value["counts"]
            if not isinstance(text, str) or self._format.from_text(text) is None:
                return False
        return _scores.is_valid_row(value.get("best"))


def _stamp(row: Row | None) -> dict[str, Any] | None:
    """Identifies a validation. After a failure, sites can have different ones of the same step."""
    return None if row is None else {"step": row["step"], "checksum": frames.checksum(row)}


def _stamp_with_model(best: Best | None) -> dict[str, Any] | None:
    """With different processors, sites can have the same validation and slightly different models."""
    if best is None:
        return None
    return _stamp(best.row | {"model": fingerprints.digest(best.leaves)})


def _step_of(row_or_stamp: Mapping[str, Any] | None) -> int:
    return -1 if row_or_stamp is None else row_or_stamp["step"]


def _is_valid_stamp(value: Any) -> bool:
    return value is None or frames.has_fields(value, {"step": int, "checksum": str})


def _is_valid_report(value: Any) -> bool:
    return (
        isinstance(value, dict)
        and value.keys() - {"pooled", "plateau"} == {"scores", "best"}
        and _scores.is_valid_entry(value["scores"])
        and _is_valid_stamp(value["best"])
        and ("plateau" not in value or _early_stopping.is_valid(value["plateau"]))
        and ("pooled" not in value or _is_valid_pooled(value["pooled"]))
    )


def _is_valid_pooled(value: Any) -> bool:
    has_fields = frames.has_fields(value, {"sites": list, "metrics": dict})
    return has_fields and _scores.are_numbers(value["metrics"])
