"""The keys that a run records, each of which is a metric on some rows of its `Evaluator`.

For a metric NAME, an evaluation records:

    consensus_NAME                 the consensus model on all test examples
    local_NAME_mean, _min, _max    the agents' models on all test examples; see `sample_of_agents`

If the test examples have clients, it adds:

    own_NAME_mean, _worst          each client's test examples with its agent's model, over the clients
    own_NAME_pooled                the same predictions, of all clients together
    consensus_NAME_mean, _worst    each client's test examples with the consensus model

After personalization, `of_personal` adds:

    personal_NAME_mean, _worst, _pooled    like own_NAME_*, with the personal models
    personal_NAME_others, own_NAME_others  the personal and the own models on the test examples of all
                                           other clients, as a mean over the agents

A mean counts every client once, whatever its size. It omits a client on which the metric is undefined,
unless it was defined there for the untrained model. The model is then the cause, and the mean and the
worst value are undefined too, so that failing on a client cannot improve them.

If all agents share the test examples, their classes can take the place of clients. The keys that end in
_own_distribution and _others then weight the accuracy on each class as in the agents' training data.
"""

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data.examples import positions_by
from ccl_jax.devices import hosts
from ccl_jax.training import class_metrics, jackknife, scores
from ccl_jax.training.device_rows import CONSENSUS
from ccl_jax.training.evaluator import Evaluator, Results
from ccl_jax.training.metrics import UNDEFINED, Metric, of_key
from ccl_jax.training.scorer import Rows, Variables
from ccl_jax.training.scores import Scores, Totals

# With so few agents, testing all models costs a bounded multiple of testing one.
_FEW_AGENTS = 32
_MIN_SAMPLE = 8

# Multiples of 1, 2 and 5 in which people count.
_INTERVALS = tuple(step * 10**power for power in range(6) for step in (1, 2, 5))

WEIGHTED_BY_CLASS = ("_own_distribution", "_classes")
"""The endings of the keys that weight the accuracy on each class as in the training data."""

Measured = tuple[Scores, class_metrics.Counts]
"""The metrics of one model, and its counts by class."""


class Agents(NamedTuple):
    """What an evaluation knows of the agents.

    Attributes:
      tested: The agents whose models are tested on all test examples.
      of_client: The agent that trains on each client's examples.
      class_counts: `[agents, classes]` training examples, for the keys by class; None without these.
      is_slow: `[agents]` bool, for the accuracy on the classes of the slow agents and of the others.
    """

    tested: Sequence[int]
    of_client: Mapping[int, int] = {}
    class_counts: np.ndarray | None = None
    is_slow: np.ndarray | None = None


class Untrained(NamedTuple):
    """The metrics of the untrained model: on all test examples, and on those of each client."""

    scores: Scores
    by_client: dict[int, Scores]


class Evaluation:
    """Computes the recorded keys. Models are `(params, model_state)`, with leaves `[agents, ...]`.

    Args:
      evaluator: Computes the rows.
      metrics: The metrics that are also recorded by client.
      agents: The agents.
      untrained: The result of `of_untrained`, if it is known.

    Attributes:
      evaluator: The argument, and so is `agents`.
    """

    def __init__(
        self,
        evaluator: Evaluator,
        metrics: Sequence[Metric],
        agents: Agents,
        untrained: Untrained | None = None,
    ) -> None:
        self.evaluator, self.agents, self._metrics = evaluator, agents, metrics
        self._test, self._compute = evaluator.examples, evaluator.scorer.compute
        self._by_client = {} if self._test.clients is None else self._test.by_client()
        self._own = {x: rows for x, rows in self._by_client.items() if x in agents.of_client}
        self._owners = np.full(self._test.size, CONSENSUS)
        for client, positions in self._own.items():
            self._owners[positions] = agents.of_client[client]
        self._untrained_by_client = untrained.by_client if untrained else {}
        self._warned: set[str] = set()
        self._final: Results | None = None

    def of_untrained(self, results: Results, may_be_undefined: bool) -> Untrained:
        """An error in the function of a metric is raised here, unless the examples may be its cause."""
        apply = self._apply_or_warn if may_be_undefined else scores.apply
        on_all = self._compute(results.totals(results.of_consensus()), apply)
        return Untrained(on_all, self._of_clients(self._shared_by_client(results)))

    def __call__(self, stacked: Variables, is_final: bool = False) -> Scores:
        """Returns the keys of the agents' models. `final` reuses the rows of the final ones."""
        results = self.evaluator(stacked)
        self._final = results if is_final else None
        measured = self._of_all_models(
            results, lambda rows: self._measure(results.totals(rows), self._apply_or_warn)
        )
        recorded = self._on_all_examples(*measured) | {"consensus_distance": results.distance}
        recorded |= self._over_clients(
            "consensus", self._of_clients(self._shared_by_client(results))
        )
        return recorded | self._on_own_clients("own", self._own_by_client(results))

    def final(self, stacked: Variables) -> Results:
        """Returns the rows of the models with which the run has ended."""
        self._final = self._final or self.evaluator(stacked)
        return self._final

    def mean_accuracy(self, stacked: Variables) -> float:
        """Returns only the key local_accuracy_mean."""
        results = self.evaluator(stacked)
        totals = map(results.totals, results.of_agents(self.agents.tested))
        return float(np.mean([scores.mean_of(x.sums["accuracy"]) for x in totals]))

    def of_one(self, variables: Variables) -> Scores:
        """Returns the metrics of one model on all test examples."""
        results = self.evaluator.of_one(variables)
        return self._compute(results.totals(results.of_consensus()), self._apply_or_warn)

    def by_client(self, results: Results) -> dict[int, Scores]:
        """Returns each client's metrics, with its agent's model or else with the consensus model."""
        return self._of_clients(self._own_by_client(results, self._by_client))

    def pseudo_values(
        self, results: Results, prefix: str = "own", is_coarse: bool = False
    ) -> dict[str, list[float]]:
        """Returns the jackknife of the keys on own data, and for the prefix "own" also on all data.

        With `is_coarse`, it has few parts, and omits the consensus model's keys by client.
        """
        test = self._test
        ranks = jackknife.ranks(test.size, test.groups, test.clients)
        count = jackknife.count_parts(ranks.max() + 1, results.are_sums and not is_coarse)
        if ranks.max() + 1 < jackknife.SMALLEST_PART * count:
            return {}
        part_of = ranks % count

        def without_each(rows: Rows, positions: np.ndarray) -> dict[int, Totals]:
            by_part = {k: positions[x] for k, x in positions_by(part_of[positions]).items()}
            totals = list(results.totals_of(rows, by_part).values())
            return dict(zip(by_part, scores.without_each(totals), strict=True))

        def measure(rows: Rows) -> list[Measured]:
            rests = without_each(rows, np.arange(test.size)).values()
            return [self._measure(x, scores.apply_if_defined) for x in rests]

        def by_client(name: str, rows: Rows, clients: Mapping[int, np.ndarray]) -> None:
            whole = results.totals_of(rows, clients)
            unchanged = self._of_clients(whole)
            rests = {client: without_each(rows, x) for client, x in clients.items()}
            for part, recorded in enumerate(without_part):
                touched = {client: x[part] for client, x in rests.items() if part in x}
                # A client is left out together with its last examples.
                gone = {client for client in touched if len(rests[client]) == 1}
                values = unchanged | self._of_clients(touched)
                recorded |= self._over_clients(
                    name, {k: values[k] for k in values if k not in gone}
                )

        without_part: list[Scores] = [{} for _ in range(count)]
        with contextlib.suppress(*UNDEFINED):  # A registered metric may reject a subset.
            if prefix == "own":
                by_part = zip(*self._of_all_models(results, measure, part_of), strict=True)
                without_part = [self._on_all_examples(*measured) for measured in by_part]
        if test.clients is None:
            return self._to_store(without_part, results, ranks)
        cells = test.clients * count + part_of
        if prefix == "own" and not is_coarse:
            by_client("consensus", results.of_consensus(cells), self._by_client)
        if self._own:
            rows = results.of_owners(self._owners, cells)
            by_client(prefix, rows, self._own)
            for part, rest in without_each(rows, np.flatnonzero(self._owners != CONSENSUS)).items():
                without_part[part] |= self._pooled(prefix, rest)
        return self._to_store(without_part, results, ranks)

    def by_example(self, results: Results) -> dict[str, np.ndarray]:
        """Returns each example's value and weight in the metrics that are means over examples."""
        sums: dict[str, np.ndarray] = {}
        for rows in results.of_agents(self.agents.tested):
            for name, (values, _) in rows.means.items():
                sums[name] = sums.get(name, 0) + values.astype(float) / len(self.agents.tested)
        columns = {}
        for name, (values, weights) in results.of_consensus().means.items():
            divisor = np.where(weights > 0, weights, 1)
            columns[f"consensus_{name}"] = values / divisor
            columns[f"local_{name}_mean"] = sums[name] / divisor
            columns[f"weight_of_{name}"] = weights
        return {name: x.astype(np.float32) for name, x in columns.items()}

    def of_personal(self, own: Variables, personal: Variables) -> tuple[Scores, Results | None]:
        """Compares the models before and after personalization. Also returns the rows of the latter."""
        after = self.evaluator(personal)
        recorded = self._on_own_clients("personal", self._own_by_client(after))
        for prefix, results in (("own", self.final(own)), ("personal", after)):
            recorded |= self._on_other_data(prefix, results)
        if (class_counts := self.agents.class_counts) is not None:
            key = "personal_accuracy_own_distribution"
            recorded |= _weighted(key, self._class_counts(after), class_counts)
        return recorded, after

    def _to_store(
        self, without_part: Sequence[Scores], results: Results, ranks: np.ndarray
    ) -> dict[str, list[float]]:
        stored = {
            key: jackknife.to_store(values, self._effective_size(key, results, ranks))
            for key, values in jackknife.of_keys(without_part).items()
        }
        return {key: values for key, values in stored.items() if values}

    def _effective_size(self, key: str, results: Results, ranks: np.ndarray) -> int:
        """The examples of a rare class or of a small client can weigh far more than the others."""
        metric, means = of_key(key, self._metrics), results.of_consensus().means
        labels = self._test.labels if self.evaluator.scorer.num_classes else None
        class_weights = np.array(self.evaluator.task.class_weights)

        def weights(positions: np.ndarray) -> np.ndarray:
            if metric and metric.name in means and not key.endswith(WEIGHTED_BY_CLASS):
                of_examples = means[metric.name][1][positions]
                if metric.name == "loss" and class_weights.size and labels is not None:
                    return of_examples * class_weights.take(labels[positions], mode="clip")
                return of_examples
            if labels is None:
                return np.ones(len(positions))
            _, classes, sizes = np.unique(
                labels[positions], return_inverse=True, return_counts=True
            )
            return 1 / sizes[classes]

        is_over_clients = key.endswith(("_mean", "_worst")) and not key.startswith("local_")
        subsets = self._by_client.values() if is_over_clients else [np.arange(len(ranks))]
        sizes = [
            jackknife.effective_size(ranks[x], own) for x in subsets if (own := weights(x)).any()
        ]
        # The worst value is that of one client, but a mean counts all of them equally.
        return min(sizes, default=1) * (1 if key.endswith("_worst") else max(1, len(sizes)))

    def _on_other_data(self, prefix: str, results: Results) -> Scores:
        if (counts := self.agents.class_counts) is not None:
            key = f"{prefix}_accuracy_others"
            return _weighted(key, self._class_counts(results), counts.sum(axis=0) - counts)
        tested = self.agents.tested
        values = [
            self._if_defined(results.totals(rows, self._owners != agent))
            for agent, rows in zip(
                tested, results.of_agents(tested, self._test.clients), strict=True
            )
            if (self._owners != agent).any()
        ]
        return {
            f"{prefix}_{metric.name}_others": float(np.mean([x[metric.name] for x in values]))
            for metric in (self._metrics if values else ())
        }

    def _of_all_models(
        self, results: Results, measure: Callable[[Rows], Any], cells: np.ndarray | None = None
    ) -> list[Any]:
        """Returns the result for the consensus model, and then for each tested agent's."""
        tested = self.agents.tested
        if results.are_identical:
            return [measure(results.of_consensus(cells))] * (1 + len(tested))
        return list(map(measure, results.of_agents([CONSENSUS, *tested], cells)))

    def _class_counts(self, results: Results) -> list[class_metrics.Counts]:
        return [results.totals(rows).counts for rows in results.of_agents(self.agents.tested)]

    def _by_class(self, counts: Sequence[class_metrics.Counts]) -> Scores:
        class_counts, is_slow = self.agents.class_counts, self.agents.is_slow
        if class_counts is None:
            return {}
        recorded = _weighted("local_accuracy_own_distribution", counts, class_counts)
        if is_slow is None or is_slow.all() or not is_slow.any():
            return recorded
        by_class = np.mean(list(map(class_metrics.accuracy_by_class, counts)), axis=0)
        by_speed = np.stack([class_counts[x].sum(axis=0) for x in (is_slow, ~is_slow)])
        slow, fast = own_distribution_accuracy(by_class, by_speed).tolist()
        return recorded | {"local_accuracy_slow_classes": slow, "local_accuracy_fast_classes": fast}

    def _shared_by_client(self, results: Results) -> dict[int, Totals]:
        if not self._by_client:
            return {}
        return results.totals_of(results.of_consensus(self._test.clients), self._by_client)

    def _own_by_client(
        self, results: Results, clients: Mapping[int, np.ndarray] | None = None
    ) -> dict[int, Totals]:
        clients = self._own if clients is None else clients
        if not clients or self._test.clients is None:
            return {}
        return results.totals_of(results.of_owners(self._owners, self._test.clients), clients)

    def _of_clients(self, totals: Mapping[int, Totals]) -> dict[int, Scores]:
        computed = zip(totals, map(self._if_defined, totals.values()), strict=True)
        return {
            client: {x.name: values[x.name] for x in self._metrics} for client, values in computed
        }

    def _measure(self, totals: Totals, apply: Callable[[Metric, Totals], float]) -> Measured:
        return self._compute(totals, apply), totals.counts

    def _on_all_examples(self, consensus: Measured, *local: Measured) -> Scores:
        values, counts = zip(*local, strict=True)
        recorded = _over_agents(consensus[0], values)
        if "accuracy" in consensus[0]:
            recorded["local_accuracy_std"] = float(np.std([x["accuracy"] for x in values]))
        return recorded | self._by_class(counts)

    def _on_own_clients(self, prefix: str, totals: Mapping[int, Totals]) -> Scores:
        if not totals:
            return {}
        recorded = self._over_clients(prefix, self._of_clients(totals))
        return recorded | self._pooled(prefix, scores.join(list(totals.values())))

    def _pooled(self, prefix: str, totals: Totals) -> Scores:
        values = self._if_defined(totals)
        return {f"{prefix}_{x.name}_pooled": values[x.name] for x in self._metrics}

    def _over_clients(self, prefix: str, by_client: Mapping[int, Scores]) -> Scores:
        recorded = {}
        for metric in self._metrics if by_client else ():
            values, untrained = (
                np.array([source[client][metric.name] for client in by_client])
                for source in (by_client, self._untrained_by_client or by_client)
            )
            is_counted = ~(np.isnan(values) & np.isnan(untrained))
            counted = values[is_counted] if is_counted.any() else values
            worst = counted.min() if metric.higher_is_better else counted.max()
            recorded[f"{prefix}_{metric.name}_mean"] = float(counted.mean())
            recorded[f"{prefix}_{metric.name}_worst"] = float(worst)
        return recorded

    def _if_defined(self, totals: Totals) -> Scores:
        return self._compute(totals, scores.apply_if_defined)

    def _apply_or_warn(self, metric: Metric, totals: Totals) -> float:
        """A model can leave the domain of a metric during training, which must not lose the run."""
        try:
            return scores.apply(metric, totals)
        except UNDEFINED as error:
            if metric.name not in self._warned:
                self._warned.add(metric.name)
                hosts.note(f"warning: The metric {metric.name} is recorded as undefined: {error}")
            return math.nan


def sample_of_agents(sizes: np.ndarray, test_size: int, seed: int) -> list[int]:
    """Returns the agents whose models are tested on all test examples.

    Testing all models takes time in proportion to the square of the clients, so with many agents, only
    as many are tested as the forward passes of one epoch allow. Sampling the models instead of the
    examples keeps each value exact, also that of a metric of the whole test set. Every agent is equally
    likely to be chosen, so the mean is unbiased. Nothing here depends on the method.

    Args:
      sizes: `[agents]`, the numbers of training examples.
      test_size: The number of test examples.
      seed: The seed of the run, so that an interval over seeds includes the error of this sample.
    """
    agents = len(sizes)
    # A gradient is worth three forward passes. The other keys pass over the test set three times.
    count = max(_MIN_SAMPLE, 3 * int(sizes.sum()) // test_size - 3)
    if agents <= max(_FEW_AGENTS, count):
        return list(range(agents))
    # The size of an agent affects its model, so the sample takes even steps through the sizes.
    rng = generator(Stream.TAKE, seed, 2)
    by_size = np.lexsort((rng.random(agents), sizes))
    return sorted(by_size[(rng.integers(agents) + agents * np.arange(count)) // count].tolist())


def interval(training_passes: float, evaluation_passes: float) -> int:
    """The fewest epochs (1, 2, 5, 10, ...) at which evaluating costs under a tenth of training.

    Args:
      training_passes: Forward passes that an epoch of training is worth.
      evaluation_passes: Forward passes of one evaluation.
    """
    cheap = (k for k in _INTERVALS if evaluation_passes < 0.1 * k * training_passes)
    return next(cheap, _INTERVALS[-1])


def own_distribution_accuracy(
    accuracy_by_class: np.ndarray, class_counts: np.ndarray
) -> np.ndarray:
    """Accuracy of each agent on a test set whose classes are as frequent as in its training data.

    Args:
      accuracy_by_class: `[agents, classes]`, NaN for classes without test images, which are left out.
      class_counts: `[agents, classes]` training samples.

    Returns:
      `[agents]`: sum over classes c of p_ic accuracy_ic, with p_ic the share of class c in the samples
      of agent i; NaN for an agent without samples of tested classes.
    """
    tested = ~np.isnan(accuracy_by_class)
    samples = np.where(tested, class_counts, 0)
    correct = (samples * np.where(tested, accuracy_by_class, 0)).sum(axis=1)
    total = samples.sum(axis=1)
    return np.divide(correct, total, out=np.full(len(total), np.nan), where=total > 0)


def _weighted(key: str, counts: Sequence[class_metrics.Counts], class_counts: np.ndarray) -> Scores:
    """Returns the agents' mean `own_distribution_accuracy`, unless none has a tested class."""
    by_class = np.array(list(map(class_metrics.accuracy_by_class, counts)))
    accuracy = own_distribution_accuracy(by_class, class_counts)
    return {} if np.isnan(accuracy).all() else {key: float(np.nanmean(accuracy))}


def _over_agents(of_consensus: Scores, local: Sequence[Scores]) -> Scores:
    recorded = {}
    for name, value in of_consensus.items():
        recorded |= scores.over_agents(name, np.array([of_agent[name] for of_agent in local]))
        recorded[f"consensus_{name}"] = value
    return recorded
