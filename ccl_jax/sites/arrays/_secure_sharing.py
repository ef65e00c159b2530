"""Pools a validation with a secure sum, so that no site learns the scores of another."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from ccl_jax.runs.storage.directory import plain
from ccl_jax.sites.arrays._scores import ALL_SITES
from ccl_jax.sites.arrays._sharing import Contribution, Pooled, Sharing
from ccl_jax.sites.driver.step import secure_sums
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.training import class_metrics
from ccl_jax.training.scores import Totals


class SecureSharing(Sharing):
    """Like `Sharing`, but the result has the scores of all sites as one entry.

    While a site is absent, nothing is pooled. The validation data never change, so the difference from
    an earlier total would reveal the scores and the class counts of that site.

    Args:
      exchange: Moves the messages.
      zeros: The totals of no examples.
      metrics: The names of the class metrics.
    """

    def __init__(self, exchange: Exchange, zeros: Totals, metrics: Sequence[str]) -> None:
        super().__init__(exchange, zeros.counts, metrics=())
        self._zero_sums, self._class_metrics = zeros.sums, metrics

    def pool(self, own: Contribution) -> Pooled:
        pooled = super().pool(own._replace(report=own.report | {"scores": None}, counts={}))
        exchange = self._exchange
        if len(exchange.members) < len(exchange.graph):
            return pooled
        own_scores = own.report["scores"]
        sums = self._total(own_scores["sums"] if own_scores else self._zero_sums, self._zero_sums)
        if not sums["loss"].any():
            return pooled
        counts = self._zeros
        # A site without a finite loss has no counts, and those of the others might be too few.
        if counts and np.isfinite(sums["loss"]).all():
            counts = self._total(own.counts or self._zeros, self._zeros)
        metrics = plain(class_metrics.compute(counts, self._class_metrics))
        entry = {"sums": plain(sums), "class_metrics": metrics}
        return pooled._replace(class_metrics=metrics, totals={ALL_SITES: entry})

    def _total(self, own: Mapping[str, Any], names: Collection[str]) -> dict[str, np.ndarray]:
        values = {self._site: [np.array(own[name], np.float64) for name in names]}
        totals = secure_sums.total_of_all_sites(self._exchange, "validation", values)
        return dict(zip(names, totals, strict=True))
