"""Evaluates each model at its own site, so that test images never leave a site."""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import networkx as nx
import numpy as np

from ccl_jax.data.dataset import Dataset
from ccl_jax.models.finetuning import Model
from ccl_jax.runs.storage.directory import plain
from ccl_jax.sites.driver import model_mean
from ccl_jax.sites.driver.step.exchange import Exchange, InMemory
from ccl_jax.training import evaluation, metrics

PyTree = Any

Scores = list[list[float | None]]
"""The `evaluation.table_row` of each agent of a site."""

_ACCURACY, _BALANCED = 0, 2


class Evaluator:
    """Evaluates the models of sites.

    Args:
      model: The model.
      dataset: The images of the sites in this process, one site after another.
      agents: The number of agents of every site.
      tests: The positions of the test images of each site in this process.
      batch_sizes: The batch sizes of the slow sites among these.
      exchange: Moves the messages; None if all sites are in this process.
      keeps_scores: Whether the test scores must stay in this process.

    Attributes:
      consensus: The variables of the consensus model that was evaluated last, or None.
    """

    def __init__(
        self,
        model: Model,
        dataset: Dataset,
        agents: Sequence[int],
        tests: Mapping[int, range],
        batch_sizes: Mapping[int, int],
        exchange: Exchange | None = None,
        keeps_scores: bool = False,
    ) -> None:
        self._evaluator = evaluation.Evaluator(model, dataset)
        self._agents, self._tests, self._batch_sizes = agents, tests, batch_sizes
        self._exchange = exchange or InMemory(nx.path_graph(len(agents)))
        self._keeps_scores = keeps_scores
        self.consensus: PyTree | None = None

    def __call__(self, params: PyTree, model_state: PyTree) -> dict[str, Any]:
        """Evaluates the own models and the mean of all models, together with all reachable sites."""
        variables = {"params": params, **model_state}
        self.consensus = mean = self.mean_model("consensus model", variables)
        models = self._by_site(variables)
        own = {
            site: {
                "own": self._score_agents(site, models[site]),
                "consensus": [self._score(site, mean)],
                "distance": _squared_distance(models[site]["params"], mean["params"]),
            }
            for site in models
        }
        results, distances = self._gather(_plain(own))
        consensus = np.array([result["consensus"][0] for result in results.values()], float)
        recorded = evaluate_scores({site: x["own"] for site, x in results.items()}, consensus)
        for site, row in zip(results, consensus.tolist(), strict=True):
            recorded[f"consensus_accuracy_site_{site}"] = row[_ACCURACY]
        agents = sum(self._agents[site] for site in distances)
        squares = np.array(list(distances.values()), float)
        recorded["consensus_distance"] = float(np.sqrt(sum(squares) / agents))
        return recorded | self.withheld_scores()

    def mean_model(self, name: str, models: PyTree) -> PyTree:
        """Returns the mean over all reachable agents, given leaves `[agents here, ...]`."""
        leaves, structure = jax.tree.flatten(models)
        means = model_mean.mean(self._exchange, name, self._by_site(leaves))
        return jax.tree.unflatten(structure, means)

    def withheld_scores(self) -> dict[str, Any]:
        """Returns None for each metric of the sites that keep their scores to themselves."""
        others = [site for site in range(len(self._agents)) if site not in self._tests]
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

    def own_scores(self, params: PyTree, model_state: PyTree) -> dict[int, Scores]:
        """Evaluates the own models of the sites in this process, without sending anything."""
        models = self._by_site({"params": params, **model_state})
        return _plain({site: self._score_agents(site, models[site]) for site in models})

    def _by_site(self, tree: PyTree) -> dict[int, PyTree]:
        """Splits leaves `[agents here, ...]` into NumPy leaves for each site in this process."""
        here, tree = list(self._tests), jax.device_get(tree)
        site_of_row = np.repeat(here, np.take(self._agents, here))
        return {k: jax.tree.map(lambda x, k=k: x[site_of_row == k], tree) for k in here}

    def _score_agents(self, site: int, models: PyTree) -> list[list[float]]:
        agents = range(self._agents[site])
        return [self._score(site, jax.tree.map(lambda x, k=k: x[k], models)) for k in agents]

    def _score(self, site: int, variables: PyTree) -> list[float]:
        model_state = dict(variables)
        params, batch_size = model_state.pop("params"), self._batch_sizes.get(site)
        totals = self._evaluator.totals(params, model_state, self._tests[site], batch_size)
        return evaluation.table_row(totals, metrics.REGISTRY)


def evaluate_scores(
    scores: Mapping[int, Scores], consensus: np.ndarray | None = None
) -> dict[str, float]:
    """Summarizes the scores of the agents at some sites, and any of the consensus model there."""
    by_site = {site: np.array(rows, float) for site, rows in scores.items()}
    recorded = evaluation.summarize(np.concatenate(list(by_site.values())), consensus)
    for name, column in (("local", _ACCURACY), ("local_balanced", _BALANCED)):
        for site, rows in by_site.items():
            recorded[f"{name}_accuracy_site_{site}"] = float(rows[:, column].mean())
    return recorded


def _plain(values: Mapping[int, Any]) -> dict[int, Any]:
    """Replaces non-finite numbers by None, which JSON can represent."""
    return {site: plain(value) for site, value in values.items()}


def is_valid_scores(value: Any) -> bool:
    """Whether a value from another site has the structure of `Scores`."""

    def is_row(row: Any) -> bool:
        columns = len(evaluation.COLUMNS) + len(metrics.REGISTRY)
        return isinstance(row, list) and len(row) == columns and all(map(_is_number, row))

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
