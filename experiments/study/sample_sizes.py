"""The number of independent test examples behind a percentage in the records of a study."""

from collections.abc import Sequence

import numpy as np

from ccl_jax.runs.reporting import statistics
from experiments.study import scores
from experiments.study._quantities import BY_SPEED, Quantity
from experiments.study.records import Record


def effective(runs: Sequence[Record], quantity: Quantity) -> float | None:
    """Returns the size of a test set on which a plain accuracy is as uncertain as this quantity.

    It is None for a quantity that is no percentage, and if the records do not tell the size.
    """
    if quantity.metric is None or not quantity.is_share:
        return None
    size = _client_examples(runs, quantity) or _all_examples(runs)
    if size is None:
        return None
    if quantity.key in BY_SPEED:  # These agents may have only one class.
        return size / (scores.classes(runs[0]) or 1)
    counts = runs[0].get("samples_by_agent_and_class")
    if quantity.metric.name != "accuracy" and counts:
        # Other percentages, such as the balanced accuracy, depend on the rare classes.
        by_class = np.sum(counts, axis=0)
        return size * _of_equal_weights(by_class[by_class > 0] / by_class.sum())
    return size


def _all_examples(runs: Sequence[Record]) -> float | None:
    if recorded := [run[statistics.TEST_SIZE] for run in runs if statistics.TEST_SIZE in run]:
        return min(recorded)
    if sizes := _client_sizes(runs):
        return sum(sizes)
    curves = (run.get("rows", {}).get("consensus_accuracy", ()) for run in runs)
    final = [run["summary"].get("consensus_accuracy") for run in runs]
    return statistics.infer_test_size([*final, *(value for curve in curves for value in curve)])


def _client_examples(runs: Sequence[Record], quantity: Quantity) -> float | None:
    """The size for a mean over clients, or for the worst client; None for other quantities."""
    if not (quantity.needs_clients and (sizes := _client_sizes(runs))):
        return None
    if quantity.key.endswith("_worst"):
        return min(sizes)
    return _of_equal_weights(np.array(sizes)) if quantity.key.endswith("_mean") else None


def _client_sizes(runs: Sequence[Record]) -> list[int]:
    clients: Record = next((run["clients"] for run in runs if "clients" in run), {})
    return [client["test_examples"] for client in clients.values() if client["test_examples"]]


def _of_equal_weights(sizes: np.ndarray) -> float:
    """The effective size of a mean in which parts of different sizes count equally."""
    return float(len(sizes) ** 2 / np.sum(1 / sizes))
