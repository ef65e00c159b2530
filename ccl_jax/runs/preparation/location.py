"""The interface for everything in a run that depends on where its data are.

`DataLocation` itself describes the usual case, in which every process can read all data. Sites, which
each keep their own data, provide a subclass as `Data.sites`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from ccl_jax.data.dataset import Dataset, StreamedDataset
from ccl_jax.devices.parallel import Plan
from ccl_jax.models.finetuning import Model
from ccl_jax.network import Network
from ccl_jax.privacy import Mechanism
from ccl_jax.runs.config import Config
from ccl_jax.training import evaluation, ridge

PyTree = Any


class DataLocation:
    """All data are in one place.

    Attributes:
      shares_models: Whether models may be sent beyond what the algorithm sends, for diagnostics.
      class_totals: `[classes]` training samples of all agents, if the local data do not show them.
      patients: `[agents]` numbers of patients, if they are protected and the local data do not show
        them.
      repeats_start: Whether an earlier process may have sent its private sums already.
    """

    shares_models: ClassVar[bool] = True
    class_totals: np.ndarray | None = None
    patients: np.ndarray | None = None
    repeats_start: bool = False

    def fit_classifier(
        self, features: np.ndarray, labels: np.ndarray, num_classes: int
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns the `ridge` classifier of all agents, given the samples in this process in order."""
        return ridge.fit(features, labels, num_classes)

    def noise_share(self, mechanism: Mechanism) -> float:
        """Returns the fraction of the noise's variance that each agent adds to a private sum."""
        return mechanism.noise_share

    def add_private_sums(
        self, by_agent: Mapping[int, Sequence[np.ndarray]], std: float
    ) -> list[np.ndarray]:
        """Sums noisy arrays over all agents, given those in this process and the full noise."""
        return [
            np.sum(parts, axis=0, dtype=parts[0].dtype)
            for parts in zip(*by_agent.values(), strict=True)
        ]

    def make_evaluator(
        self, config: Config, model: Model, dataset: Dataset | StreamedDataset, plan: Plan
    ) -> Callable[..., Any]:
        """Returns `evaluate(params, model_state)` for the stacked models of all agents."""
        return evaluation.Evaluator(
            model,
            dataset,
            plan=plan,
            workers=config.workers,
            max_unreadable=config.max_unreadable,
            agents_at_once=config.agents_at_once,
        )

    def own_tests(self) -> dict[int, tuple[int, range]]:
        """Returns the site and the test images of each agent here; {} if all share the test images."""
        return {}

    def fetch_models(self, plan: Plan, models: tuple[PyTree, PyTree]) -> dict[str, PyTree]:
        """Copies the agents' (params, model_state) to the host, as Flax variables."""
        params, model_state = plan.fetch(models)
        return {"params": params, **model_state}

    def describe_exchange(self, config: Config, network: Network) -> str | None:
        """Returns what leaves the owners of the data, if a user needs to know; the step is traced."""
        return None
