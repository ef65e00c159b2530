"""Evaluates the models of a task's agents, on all test examples and on those of each client.

For a metric NAME, an evaluation records:

    consensus_NAME                 the consensus model on all test examples
    local_NAME_mean, _min, _max    the agents' models on all test examples
    own_NAME_mean, _worst          each client's test examples with its agent's model, over the clients
    own_NAME_pooled                the same predictions, of all clients together
    consensus_NAME_mean, _worst    each client's test examples with the consensus model

A mean counts every client once, whatever its size. It omits a client on which the metric is undefined,
unless it was defined there for the untrained model. The model is then the cause, and the mean and the
worst value are undefined too, so that failing on a client cannot improve them.
"""

import math
import warnings
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax._library import functions
from ccl_jax._library.evaluation import Scoring
from ccl_jax._library.step_parts import StepParts
from ccl_jax.devices import hosts
from ccl_jax.tasks._dataset import Split
from ccl_jax.tasks._definition import Task
from ccl_jax.training import scores
from ccl_jax.training.metrics import Metric
from ccl_jax.training.scorer import Variables
from ccl_jax.training.scores import Totals

PyTree = Any
Scores = dict[str, float]

# Libraries raise these errors if a metric is undefined, for example on one class or one example.
_UNDEFINED = (ValueError, ArithmeticError)


class Evaluation(NamedTuple):
    """The recorded values of one evaluation, in the form that the training loop reads."""

    scores: Scores

    def summary(self, class_counts: np.ndarray | None = None) -> Scores:
        """Returns the values by their keys."""
        return self.scores


class Evaluator:
    """Evaluates models with the loss and the metrics of a task. Creating it evaluates the initial model.

    Args:
      task: The task.
      parts: Its training step.
      variables: The initial `(params, model_state)` of one agent.
      test: The test examples.
      agent_of_client: The agent that holds the training examples of each client, if it has one.

    Attributes:
      untrained: The metrics of the initial model on all test examples.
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
        self._warned: set[str] = set()
        # An error in the function of a metric is raised here, before training.
        self.untrained = self._of_model(variables, scores.apply)
        self._untrained_by_client = self._of_clients(self._shared_totals(variables))

    def __call__(self, stacked: Variables) -> Evaluation:
        """Evaluates the models of all agents, whose leaves are NumPy arrays `[agents, ...]`."""
        leaves = jax.tree.leaves(stacked)
        are_identical = all((x == x[:1]).all() for x in leaves)
        mean = _consensus(stacked)
        of_consensus = self._of_model(mean, self._apply_or_warn)
        agents = () if are_identical else range(len(leaves[0]))
        local = [self._of_model(_agent(stacked, agent), self._apply_or_warn) for agent in agents]
        local = local or [of_consensus]

        recorded = {"consensus_distance": float(_consensus_distance(stacked[0]))}
        for name, value in of_consensus.items():
            values = np.array([of_agent[name] for of_agent in local])
            recorded |= {
                f"consensus_{name}": value,
                f"local_{name}_mean": float(values.mean()),
                f"local_{name}_min": float(values.min()),
                f"local_{name}_max": float(values.max()),
            }

        shared = self._shared_totals(mean)
        recorded |= self._over_clients("consensus", shared)
        if are_identical:
            own = {client: x for client, x in shared.items() if client in self._agent_of_client}
        else:
            own = self._own_totals(stacked)
        if own:
            recorded |= self._over_clients("own", own)
            pooled = self._scoring.compute(scores.join(list(own.values())), _apply_if_defined)
            recorded |= {f"own_{x.name}_pooled": pooled[x.name] for x in self._metrics}
        return Evaluation(recorded)

    def by_client(self, stacked: Variables) -> dict[int, Scores]:
        """Returns the metrics of each client's test examples with the model of its agent."""
        return self._of_clients(self._own_totals(stacked))

    def _of_model(self, variables: Variables, apply: Callable[[Metric, Totals], float]) -> Scores:
        return self._scoring.compute(self._scoring.totals(variables, self._test), apply)

    def _apply_or_warn(self, metric: Metric, totals: Totals) -> float:
        """A model can leave the domain of a metric during training, which must not lose the run."""
        try:
            return scores.apply(metric, totals)
        except _UNDEFINED as error:
            if metric.name not in self._warned:
                self._warned.add(metric.name)
                hosts.note(f"warning: The metric {metric.name} is recorded as undefined: {error}")
            return math.nan

    def _shared_totals(self, variables: Variables) -> dict[int, Totals]:
        return {x: self._scoring.totals(variables, test) for x, test in self._client_tests.items()}

    def _own_totals(self, stacked: Variables) -> dict[int, Totals]:
        return {
            client: self._scoring.totals(_agent(stacked, self._agent_of_client[client]), test)
            for client, test in self._client_tests.items()
            if client in self._agent_of_client
        }

    def _of_clients(self, totals: Mapping[int, Totals]) -> dict[int, Scores]:
        computed = {x: self._scoring.compute(totals[x], _apply_if_defined) for x in totals}
        names = [metric.name for metric in self._metrics]
        return {client: {name: x[name] for name in names} for client, x in computed.items()}

    def _over_clients(self, prefix: str, totals: Mapping[int, Totals]) -> Scores:
        by_client, recorded = self._of_clients(totals), {}
        for metric in self._metrics if by_client else ():
            values, untrained = (
                np.array([source[client][metric.name] for client in by_client])
                for source in (by_client, self._untrained_by_client)
            )
            is_counted = ~(np.isnan(values) & np.isnan(untrained))
            counted = values[is_counted] if is_counted.any() else values
            worst = counted.min() if metric.higher_is_better else counted.max()
            recorded[f"{prefix}_{metric.name}_mean"] = float(counted.mean())
            recorded[f"{prefix}_{metric.name}_worst"] = float(worst)
        return recorded


def _apply_if_defined(metric: Metric, totals: Totals) -> float:
    """A metric is often undefined on a small client, so this is not worth a warning."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            return scores.apply(metric, totals)
        except _UNDEFINED:
            return math.nan


def _agent(stacked: Variables, agent: int) -> Variables:
    return jax.device_put(jax.tree.map(lambda x: x[agent], stacked))


_consensus = jax.jit(functions.consensus)
_consensus_distance = jax.jit(functions.consensus_distance)
