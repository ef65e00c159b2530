"""Computes the model with which real sites start, from sums over the features of all their images."""

import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence

import numpy as np

from ccl_jax.runs.preparation import Run
from ccl_jax.runs.preparation.location import DataLocation
from ccl_jax.runs.problem import Start
from ccl_jax.sites.images import disclosure
from ccl_jax.sites.images.disclosure import ImageMessages
from ccl_jax.sites.joint_run.sums import Sums
from ccl_jax.training import ridge

_NOISY_SUM_FILE = "feature_sum.json"

# The grid of the noisy sum is finer than its noise by this factor for each site.
_GRID_FACTOR = 16


def start_of(run: Run, sums: Sums, messages: ImageMessages) -> Start:
    """Returns `Problem.start` for the images of all sites."""
    data = dataclasses.replace(run.data, sites=_OverSites(run, sums, messages))
    return run.problem.start(dataclasses.replace(run, data=data))


def noisy_sum_of(run: Run) -> list[int]:
    """Returns the noisy sum of features that this site has released for centring; [] without one."""
    has_file = (run.directory.path / _NOISY_SUM_FILE).exists()
    return run.directory.read_json(_NOISY_SUM_FILE)["sum"] if has_file else []


class _OverSites(DataLocation):
    """Adds the sums of the other sites to those of this one. `DataLocation` documents the methods."""

    def __init__(self, run: Run, sums: Sums, messages: ImageMessages) -> None:
        self._run, self._sums, self._messages = run, sums, messages

    def fit_classifier(
        self, features: np.ndarray, labels: np.ndarray, num_classes: int
    ) -> tuple[np.ndarray, np.ndarray]:
        sent = self._messages.of_sum(disclosure.of_classifier(self._messages.is_masked))
        numbers = itertools.count(1)

        def total(values: np.ndarray) -> np.ndarray:
            return self._sums.total(values, f"initial-classifier-{next(numbers)}", sent)

        return ridge.fit(features, labels, num_classes, total)

    def add_private_sums(
        self, by_agent: Mapping[int, Sequence[np.ndarray]], std: float
    ) -> list[np.ndarray]:
        data, ((noisy, *public),) = self._run.data, by_agent.values()
        # A masked sum of floats adapts its scale to the values, which a share of the noise does not
        # protect. Integers on a public grid are added exactly.
        scale = 2.0 ** math.ceil(math.log2(_GRID_FACTOR * data.partition.agents / std))
        own = self._release(np.rint(noisy * scale).astype(np.int64).tolist(), std)
        sent, run = self._messages.of_noisy_features(data, own), self._messages.of_run(data, own)
        total, *others = self._sums.total([np.array(own), *public], "feature-mean", sent, run)
        return [(total / scale).astype(np.float32), *others]

    def _release(self, drawn: list[int], std: float) -> list[int]:
        """Returns the noisy sum of an earlier process if there is one, so the budget is spent once."""
        directory, data = self._run.directory, self._run.data
        assert data.privacy is not None
        source = [self._run.inputs["data"]["images"], f"{std:.4g}", data.privacy.noise_share]
        if not (directory.path / _NOISY_SUM_FILE).exists():
            # A stored sum would tie the directory to a refused budget.
            if self._sums.refusal(self._messages.of_run(data, drawn)) is None:
                with directory.lock():
                    directory.write_json(_NOISY_SUM_FILE, {"source": source, "sum": drawn})
            return drawn
        if directory.read_json(_NOISY_SUM_FILE)["source"] != source:
            raise ValueError(
                "The images or the privacy settings have changed since this run released its sum of "
                "features. Restore them, or pass a new --workdir, which spends the budget again."
            )
        return noisy_sum_of(self._run)
