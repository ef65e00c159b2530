"""Evaluates the models of a task's agents, on all test examples and on those of each client.

For a metric NAME, an evaluation records:

    consensus_NAME                 the consensus model on all test examples
    local_NAME_mean, _min, _max    the agents' models on all test examples
    own_NAME_mean, _worst          each client's test examples with its agent's model, over the clients
    own_NAME_pooled                the same predictions, of all clients together
    consensus_NAME_mean, _worst    each client's test examples with the consensus model

A mean counts every client once, whatever its size. It omits clients on which the metric is undefined.
"""

import math
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax._library import functions
from ccl_jax._library.evaluation import Scoring
from ccl_jax._library.step_parts import StepParts
from ccl_jax.tasks._dataset import Split
from ccl_jax.tasks._definition import Task
from ccl_jax.training import scores
from ccl_jax.training.metrics import Metric
from ccl_jax.training.scorer import Variables

PyTree = Any
Scores = dict[str, float]


class Evaluation(NamedTuple):
    """The recorded values of one evaluation, in the form that the training loop reads."""

    scores: Scores

    def summary(self, class_counts: np.ndarray | None = None) -> Scores:
        """Returns the values by their keys."""
        return self.scores


class Evaluator:
    """Evaluates models with the loss and the metrics of a task. Creating it checks the shapes.

    Args:
      task: The task.
      parts: Its training step.
      variables: One agent's `(params, model_state)`.
      test: The test examples.
      agent_of_client: The agent that holds the training examples of each client, if it has one.
    """

    def __init__(
        self,
        task: Task,
        parts: StepParts,
        variables: Variables,
        test: Split,
        agent_of_client: Mapping[int, int],
    ) -> None:
        self._metrics, self._test, self._agent_of_client = task.metrics, test, agent_of_client
        self._scoring = Scoring(parts, variables, test, task.metrics, task.eval_batch_size)
        by_client = {} if test.clients is None else test.by_client()
        self._client_tests = {client: test.select(rows) for client, rows in by_client.items()}

    def __call__(self, stacked: Variables) -> Evaluation:
        """Evaluates the models of all agents, whose leaves are NumPy arrays `[agents, ...]`."""
        leaves = jax.tree.leaves(stacked)
        are_identical = all((x == x[:1]).all() for x in leaves)
        mean = _consensus(stacked)
        of_consensus = self.of_model(mean)
        agents = () if are_identical else range(len(leaves[0]))
        local = [self.of_model(_agent(stacked, agent)) for agent in agents] or [of_consensus]

        recorded = {"consensus_distance": float(_consensus_distance(stacked[0]))}
        for name, value in of_consensus.items():
            values = np.array([of_agent[name] for of_agent in local])
            recorded |= {
                f"consensus_{name}": value,
                f"local_{name}_mean": float(values.mean()),
                f"local_{name}_min": float(values.min()),
                f"local_{name}_max": float(values.max()),
            }

        shared = {x: self._scoring.totals(mean, test) for x, test in self._client_tests.items()}
        recorded |= self._over_clients("consensus", list(shared.values()))
        if are_identical:
            own = [totals for client, totals in shared.items() if client in self._agent_of_client]
        else:
            own = list(self._own_totals(stacked).values())
        if own:
            recorded |= self._over_clients("own", own)
            pooled = self._scoring.compute(scores.join(own), _apply_if_defined)
            recorded |= {f"own_{name}_pooled": value for name, value in pooled.items()}
        return Evaluation(recorded)

    def of_model(self, variables: Variables) -> Scores:
        """Returns the metrics of one model on all test examples."""
        values = self._scoring.compute(self._scoring.totals(variables, self._test))
        values.pop("auc_error", None)
        return values

    def by_client(self, stacked: Variables) -> dict[int, Scores]:
        """Returns the metrics of each client's test examples with the model of its agent."""
        totals = self._own_totals(stacked)
        return {client: self._of_client(of_client) for client, of_client in totals.items()}

    def _own_totals(self, stacked: Variables) -> dict[int, scores.Totals]:
        return {
            client: self._scoring.totals(_agent(stacked, self._agent_of_client[client]), test)
            for client, test in self._client_tests.items()
            if client in self._agent_of_client
        }

    def _of_client(self, totals: scores.Totals) -> Scores:
        values = self._scoring.compute(totals, _apply_if_defined)
        return {metric.name: values[metric.name] for metric in self._metrics}

    def _over_clients(self, prefix: str, totals: Sequence[scores.Totals]) -> Scores:
        by_client = [self._of_client(of_client) for of_client in totals]
        recorded = {}
        for metric in self._metrics if by_client else ():
            values = [x[metric.name] for x in by_client if not math.isnan(x[metric.name])]
            worst = min if metric.higher_is_better else max
            recorded[f"{prefix}_{metric.name}_mean"] = float(np.mean(values or math.nan))
            recorded[f"{prefix}_{metric.name}_worst"] = worst(values, default=math.nan)
        return recorded


def _apply_if_defined(metric: Metric, totals: scores.Totals) -> float:
    """Libraries raise or warn if a metric is undefined, for example on one class or one example."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            return scores.apply(metric, totals)
        except (ValueError, ArithmeticError):
            return math.nan


def _agent(stacked: Variables, agent: int) -> Variables:
    return jax.device_put(jax.tree.map(lambda x: x[agent], stacked))


_consensus = jax.jit(functions.consensus)
_consensus_distance = jax.jit(functions.consensus_distance)
