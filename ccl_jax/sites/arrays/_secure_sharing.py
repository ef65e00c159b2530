"""Pools a validation with a secure sum, so that no site learns the scores of another."""

from collections.abc import Sequence

import numpy as np

from ccl_jax.runs.directory import plain
from ccl_jax.sites.arrays._scores import ALL_SITES
from ccl_jax.sites.arrays._sharing import Contribution, Pooled, Sharing
from ccl_jax.sites.driver.step import secure_sums
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.training import class_metrics
from ccl_jax.training.scores import Totals
from ccl_jax.training.secure_sums import FEWEST_SITES


class SecureSharing(Sharing):
    """Like `Sharing`, but the result has the scores of all sites as one entry.

    While a site is absent, nothing is pooled. The validation data never change, so the difference from
    an earlier total would reveal the scores and the class counts of that site. Nothing is pooled either
    if fewer than three sites have validation data.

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
        has_data = {self._site: [np.array(bool(own.report["scores"]), np.int64)]}
        (contributors,) = secure_sums.total_of_all_sites(exchange, "validation", has_data)
        if contributors < FEWEST_SITES:
            return pooled
        own_sums = own.report["scores"]["sums"] if own.report["scores"] else self._zero_sums
        arrays = [own_sums[name] for name in self._zero_sums]
        arrays += [(own.counts or self._zeros)[name] for name in self._zeros]
        values = {self._site: [np.array(x, np.float64) for x in arrays]}
        totals = secure_sums.total_of_all_sites(exchange, "validation", values)
        sums = dict(zip(self._zero_sums, totals, strict=False))
        counts = dict(zip(self._zeros, totals[len(sums) :], strict=True))
        metrics = plain(class_metrics.compute(counts, self._class_metrics))
        entry = {"sums": plain(sums), "class_metrics": metrics}
        return pooled._replace(class_metrics=metrics, totals={ALL_SITES: entry})
