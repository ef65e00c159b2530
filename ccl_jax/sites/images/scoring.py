"""Evaluates each model on the test images of its own site."""

import math
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from ccl_jax.training import metrics, scores
from ccl_jax.training.evaluator import Evaluator
from ccl_jax.training.library.functions import consensus
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

Values = Mapping[int, Mapping[str, float]]
"""The metrics of a model at each site, by the number of the site."""


class SiteEvaluation:
    """Replaces the usual `Evaluation`, which tests every model on all images.

    Args:
      evaluators: The evaluator of the test images of each site in this process, by its number.
    """

    def __init__(self, evaluators: Mapping[int, Evaluator]) -> None:
        self._evaluators = evaluators

    def __call__(self, stacked: Variables, is_final: bool = False) -> Row:
        """Evaluates the models of a simulation, and their mean."""
        stacked, mean = jax.device_get((stacked, consensus(stacked)))
        own = {site: self._values(site, _model_of(stacked, site)) for site in self._evaluators}
        of_mean = {site: self._values(site, mean) for site in self._evaluators}
        distance = {"consensus_distance": _distance(stacked[0], mean[0])}
        return _of_own_models(own) | _of_consensus(of_mean) | distance

    def of_personal(self, own: Variables, personal: Variables) -> tuple[Row, None]:
        """Compares the models of a simulation before and after personalization."""
        before, after = (
            self._on_all_sites(prefix, {site: _model_of(x, site) for site in self._evaluators})
            for prefix, x in (("own", own), ("personal", personal))
        )
        return after | {key: x for key, x in before.items() if key.endswith("_others")}, None

    def of_site(self, site: int, whose: str, variables: Variables) -> Row:
        """Evaluates the "own", the "consensus" or the "personal" model of a real site."""
        if whose == "personal":
            return self._on_all_sites(whose, {site: variables})
        values = {site: self._values(site, variables)}
        return _of_own_models(values) if whose == "own" else _of_consensus(values)

    def _on_all_sites(self, prefix: str, models: Mapping[int, Variables]) -> Row:
        """Evaluates each model at its own site, and on the images of the other sites in this process."""
        own, others = {}, []
        for site, variables in models.items():
            totals = {each: self._totals(each, variables) for each in self._evaluators}
            own[site] = totals.pop(site)
            others += [scores.join(list(totals.values()))] if totals else []

        recorded = {}
        for name in ("accuracy", "loss"):
            of_sites = {site: scores.compute(totals)[name] for site, totals in own.items()}
            recorded[f"{prefix}_{name}_mean"] = float(np.mean(list(of_sites.values())))
            pooled = scores.join(list(own.values()))
            recorded[f"{prefix}_{name}_pooled"] = scores.compute(pooled)[name]
            recorded |= {f"{prefix}_{name}_site_{site}": x for site, x in of_sites.items()}
            if others:
                on_others = [scores.compute(totals)[name] for totals in others]
                recorded[f"{prefix}_{name}_others"] = float(np.mean(on_others))
        return recorded

    def _totals(self, site: int, variables: Variables) -> scores.Totals:
        results = self._evaluators[site].of_one(variables)
        return results.totals(results.of_consensus())

    def _values(self, site: int, variables: Variables) -> dict[str, float]:
        return self._evaluators[site].scorer.compute(self._totals(site, variables))


def _of_own_models(values: Values) -> Row:
    accuracy, loss, balanced = (
        _column(values, x) for x in ("accuracy", "loss", "balanced_accuracy")
    )
    # A site whose test images have one class is omitted, but a model that has diverged is not.
    balanced = balanced[np.isnan(balanced) == np.isnan(loss)]
    recorded = scores.over_agents("accuracy", accuracy) | {
        "local_accuracy_std": float(accuracy.std()),
        "local_balanced_accuracy_mean": float(balanced.mean()) if len(balanced) else math.nan,
        "local_loss_mean": float(loss.mean()),
    }
    for name in metrics.REGISTRY:
        recorded |= scores.over_agents(name, _column(values, name))
    for name in ("accuracy", "balanced_accuracy"):
        recorded |= {f"local_{name}_site_{site}": x[name] for site, x in values.items()}
    return recorded


def _of_consensus(values: Values) -> Row:
    names = ("accuracy", "loss", *metrics.REGISTRY)
    means = {f"consensus_{name}": float(_column(values, name).mean()) for name in names}
    return means | {f"consensus_accuracy_site_{site}": x["accuracy"] for site, x in values.items()}


def _column(values: Values, name: str) -> np.ndarray:
    return np.array([of_site[name] for of_site in values.values()], float)


def _model_of(stacked: Variables, site: int) -> Variables:
    return jax.tree.map(lambda x: x[site], stacked)


def _distance(params: Any, mean: Any) -> float:
    """The root mean square of the models' distances to their mean."""
    with np.errstate(all="ignore"):  # The models may have diverged.
        squares = jax.tree.map(
            lambda x, m: np.square(x - m, dtype=np.float64).sum() / len(x), params, mean
        )
    return math.sqrt(sum(jax.tree.leaves(squares)))
