"""Evaluates each model at its own site, so that test images never leave a site."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import networkx as nx
import numpy as np

from ccl_jax.runs.storage.directory import plain
from ccl_jax.sites.driver import model_mean
from ccl_jax.sites.driver.step.exchange import Exchange, InMemory
from ccl_jax.training import metrics, scores
from ccl_jax.training.evaluator import Evaluator
from ccl_jax.training.scorer import Variables

PyTree = Any

Scores = list[list[float | None]]
"""For each agent of a site, the values of `_COLUMNS` and of the registered metrics."""

_COLUMNS = ("accuracy", "loss", "balanced_accuracy")
_ACCURACY, _BALANCED = 0, 2


class SiteEvaluation:
    """Replaces the usual `Evaluation`. Sites exchange their scores instead of their models.

    Args:
      evaluator: The evaluator of the test images in this process, one site after another.
      agents: The number of agents of every site.
      tests: The positions of the test images of each site in this process.
      batch_sizes: The batch sizes of the slow sites among these.
      exchange: Moves the messages; None if all sites are in this process.
      keeps_scores: Whether the test scores must stay in this process.

    Attributes:
      evaluator: The argument.
      consensus: The variables of the consensus model that was evaluated last, or None.
    """

    def __init__(
        self,
        evaluator: Evaluator,
        agents: Sequence[int],
        tests: Mapping[int, np.ndarray],
        batch_sizes: Mapping[int, int],
        exchange: Exchange | None = None,
        keeps_scores: bool = False,
    ) -> None:
        self.evaluator, self._agents = evaluator, agents
        self._at_site = {site: evaluator.on(x, batch_sizes.get(site)) for site, x in tests.items()}
        self._exchange = exchange or InMemory(nx.path_graph(len(agents)))
        self._keeps_scores = keeps_scores
        self.consensus: PyTree | None = None

    def __call__(self, stacked: Variables, is_final: bool = False) -> dict[str, Any]:
        """Evaluates the own models and the mean of all models, together with all reachable sites."""
        variables = {"params": stacked[0], **stacked[1]}
        self.consensus = mean = self.mean_model("consensus model", variables)
        model_state = {name: x for name, x in mean.items() if name != "params"}
        own = {
            site: {
                "own": [self._score(site, x) for x in _unstack(models)],
                "consensus": [self._score(site, (mean["params"], model_state))],
                "distance": _squared_distance(models[0], mean["params"]),
            }
            for site, models in self._by_site(stacked).items()
        }
        results, distances = self._gather(_plain(own))
        consensus = np.array([result["consensus"][0] for result in results.values()], float)
        recorded = evaluate_scores({site: x["own"] for site, x in results.items()})
        for name, values in zip(_names(), consensus.T, strict=True):
            if name != "balanced_accuracy":
                recorded[f"consensus_{name}"] = float(values.mean())
        for site, row in zip(results, consensus.tolist(), strict=True):
            recorded[f"consensus_accuracy_site_{site}"] = row[_ACCURACY]
        agents = sum(self._agents[site] for site in distances)
        squares = np.array(list(distances.values()), float)
        recorded["consensus_distance"] = float(np.sqrt(sum(squares) / agents))
        return recorded | self.withheld_scores()

    def of_personal(self, own: Variables, personal: Variables) -> tuple[dict[str, float], None]:
        """Compares the models before and after personalization. A real site has no other's images."""
        before = {key: x for key, x in self._on_all_sites("own", own).items() if "_others" in key}
        return self._on_all_sites("personal", personal) | before, None

    def _on_all_sites(self, prefix: str, stacked: Variables) -> dict[str, float]:
        own, others, sites = [], [], []
        for site, models in self._by_site(stacked).items():
            for variables in _unstack(models):
                totals = {each: self._totals(each, variables) for each in self._at_site}
                sites.append(site)
                own.append(totals.pop(site))
                others += [scores.join(list(totals.values()))] if totals else []

        recorded = {}
        for name in ("accuracy", "loss"):
            of_agents = np.array([scores.compute(totals)[name] for totals in own])
            recorded[f"{prefix}_{name}_mean"] = float(of_agents.mean())
            recorded[f"{prefix}_{name}_pooled"] = scores.compute(scores.join(own))[name]
            for site in self._at_site:
                at_site = of_agents[np.equal(sites, site)]
                recorded[f"{prefix}_{name}_site_{site}"] = float(at_site.mean())
            if others:
                on_others = [scores.compute(totals)[name] for totals in others]
                recorded[f"{prefix}_{name}_others"] = float(np.mean(on_others))
        return recorded

    def mean_model(self, name: str, models: PyTree) -> PyTree:
        """Returns the mean over all reachable agents, given leaves `[agents here, ...]`."""
        leaves, structure = jax.tree.flatten(models)
        means = model_mean.mean(self._exchange, name, self._by_site(leaves))
        return jax.tree.unflatten(structure, means)

    def withheld_scores(self) -> dict[str, Any]:
        """Returns None for each metric of the sites that keep their scores to themselves."""
        others = [site for site in range(len(self._agents)) if site not in self._at_site]
        kinds = ("local", "local_balanced", "consensus") if self._keeps_scores else ()
        return {f"{kind}_accuracy_site_{site}": None for kind in kinds for site in others}

    def _gather(self, own: dict[int, Any]) -> tuple[dict[int, Any], dict[int, float | None]]:
        """Returns the results that this process may know, and all sites' squared distances."""
        exchange = self._exchange
        results = (
            own if self._keeps_scores else exchange.all_gather("test results", own, _is_result)
        )
        distances = {site: result["distance"] for site, result in results.items()}
        if self._keeps_scores:  # A distance depends only on the models, which are protected.
            name = "distance to consensus"
            distances = exchange.all_gather(name, distances, _is_number, exchange.of_steps)
        return results, distances

    def own_scores(self, stacked: Variables) -> dict[int, Scores]:
        """Evaluates the own models of the sites in this process, without sending anything."""
        models = self._by_site(stacked)
        return _plain({k: [self._score(k, x) for x in _unstack(models[k])] for k in models})

    def _by_site(self, tree: PyTree) -> dict[int, PyTree]:
        """Splits leaves `[agents here, ...]` into NumPy leaves for each site in this process."""
        here, tree = list(self._at_site), jax.device_get(tree)
        site_of_row = np.repeat(here, np.take(self._agents, here))
        return {k: jax.tree.map(lambda x, k=k: x[site_of_row == k], tree) for k in here}

    def _totals(self, site: int, variables: Variables) -> scores.Totals:
        results = self._at_site[site].of_one(variables)
        return results.totals(results.of_consensus())

    def _score(self, site: int, variables: Variables) -> list[float]:
        values = self.evaluator.scorer.compute(self._totals(site, variables))
        return [values[name] for name in _names()]


def evaluate_scores(of_sites: Mapping[int, Scores]) -> dict[str, float]:
    """Returns the recorded keys of the agents at some sites."""
    by_site = {site: np.array(rows, float) for site, rows in of_sites.items()}
    accuracy, loss, balanced, *registered = np.concatenate(list(by_site.values())).T
    # An agent whose test images have one class is omitted, but a model that has diverged is not.
    balanced = balanced[np.isnan(balanced) == np.isnan(loss)]
    recorded = scores.over_agents("accuracy", accuracy) | {
        "local_accuracy_std": float(accuracy.std()),
        "local_balanced_accuracy_mean": float(balanced.mean()) if len(balanced) else math.nan,
        "local_loss_mean": float(loss.mean()),
    }
    for name, values in zip(metrics.REGISTRY, registered, strict=False):
        recorded |= scores.over_agents(name, values)
    for name, column in (("local", _ACCURACY), ("local_balanced", _BALANCED)):
        for site, rows in by_site.items():
            recorded[f"{name}_accuracy_site_{site}"] = float(rows[:, column].mean())
    return recorded


def _names() -> tuple[str, ...]:
    return (*_COLUMNS, *metrics.REGISTRY)


def _unstack(stacked: Variables) -> list[Variables]:
    agents = range(len(jax.tree.leaves(stacked)[0]))
    return [jax.tree.map(lambda x, k=k: x[k], stacked) for k in agents]


def _plain(values: Mapping[int, Any]) -> dict[int, Any]:
    """Replaces non-finite numbers by None, which JSON can represent."""
    return {site: plain(value) for site, value in values.items()}


def is_valid_scores(value: Any) -> bool:
    """Whether a value from another site has the structure of `Scores`."""

    def is_row(row: Any) -> bool:
        return isinstance(row, list) and len(row) == len(_names()) and all(map(_is_number, row))

    return isinstance(value, list) and len(value) > 0 and all(map(is_row, value))


def _is_result(value: Any) -> bool:
    return (
        isinstance(value, dict)
        and value.keys() == {"own", "consensus", "distance"}
        and is_valid_scores(value["own"])
        and is_valid_scores(value["consensus"])
        and _is_number(value["distance"])
    )


def _is_number(value: Any) -> bool:
    return value is None or type(value) is float


def _squared_distance(params: PyTree, mean: PyTree) -> float:
    """The sum over a site's agents of their squared distance to the mean."""
    with np.errstate(all="ignore"):  # The models may have diverged.
        squares = jax.tree.map(lambda x, m: np.square(x - m, dtype=np.float64).sum(), params, mean)
    return float(sum(jax.tree.leaves(squares)))
