"""The interface for everything in a run that depends on where its data are.

`DataLocation` itself describes the usual case, in which every process can read all data. Sites, which
each keep their own data, provide a subclass as `Data.sites`.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from ccl_jax.network import Network
from ccl_jax.runs.config import Config
from ccl_jax.training import ridge
from ccl_jax.training.evaluation import Evaluation


class DataLocation:
    """All data are in one place.

    Attributes:
      shares_models: Whether models may be sent beyond what the algorithm sends, for diagnostics.
      class_totals: `[classes]` training samples of all agents, if the local data do not show them.
    """

    shares_models: ClassVar[bool] = True
    class_totals: np.ndarray | None = None

    def fit_classifier(
        self, features: np.ndarray, labels: np.ndarray, num_classes: int
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns the `ridge` classifier of all agents, given the samples in this process in order."""
        return ridge.fit(features, labels, num_classes)

    def add_private_sums(
        self, by_agent: Mapping[int, Sequence[np.ndarray]], std: float
    ) -> list[np.ndarray]:
        """Sums noisy arrays over all agents, given those in this process and the full noise."""
        return [
            np.sum(parts, axis=0, dtype=parts[0].dtype)
            for parts in zip(*by_agent.values(), strict=True)
        ]

    def make_evaluation(self, usual: Evaluation) -> Any:
        """Returns the object that computes the recorded keys, with the methods of the `usual` one."""
        return usual

    def describe_exchange(self, config: Config, network: Network) -> str | None:
        """Returns what leaves the owners of the data, if a user needs to know; the step is traced."""
        return None
