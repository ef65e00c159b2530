"""What `train` returns."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax

from ccl_jax.runs import loading
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.reporting.personal import ENTRY
from ccl_jax.training.progress import Row

PyTree = Any


class TrainResult(dict[str, Any]):
    """The result of `train`: the summary of a run as a dictionary, and the models as attributes.

    The keys are those of `summary.json`, such as "consensus_accuracy" and "local_accuracy_mean".
    Copying or pickling a result gives a plain dictionary, without the models.

    Attributes:
      params: The trained parameters of all agents, with leaves `[agents, ...]`.
      consensus: The variables of the consensus model, the mean of all agents: a dictionary with
        "params" and any other collections, such as batch statistics.
      history: The metrics of every epoch, one dictionary each.
      run: The trained models as a `LoadedRun`.
      personal: The personal models as a `LoadedRun`, if the run has the setting `personalize`.

    Args:
      summary: The content of the dictionary.
      read_history: Returns the attribute `history` when it is first used.
      load: Returns the attribute `run` when it is first used.
      personal_params: The parameters of the personal models, if they are in memory.

    Example:
      >>> config = ccl_jax.Config(agents=2, partition="iid", epochs=1, quiet=True)
      >>> result = ccl_jax.train(config, save=False)
      >>> result["epochs"], len(result.history), result.consensus["params"]["head"]["bias"].shape
      (1, 1, (10,))
    """

    def __init__(
        self,
        summary: Mapping[str, Any],
        read_history: Callable[[], list[Row]],
        load: Callable[[], LoadedRun],
        personal_params: PyTree = None,
    ) -> None:
        super().__init__(summary)
        self._read_history = read_history
        self._load = load
        self._personal_params = personal_params

    @functools.cached_property
    def history(self) -> list[Row]:
        """The metrics of every epoch."""
        return self._read_history()

    @functools.cached_property
    def run(self) -> LoadedRun:
        """The trained models."""
        return self._load()

    @functools.cached_property
    def personal(self) -> LoadedRun:
        """The personal models."""
        if ENTRY not in self:
            raise ValueError("The run has no personal models. Train it with personalize=True.")
        return loading.with_personal_models(self.run, self._personal_params)

    @property
    def params(self) -> PyTree:
        """The parameters of all agents, with leaves `[agents, ...]`."""
        return self.run.agents["params"]

    @property
    def consensus(self) -> dict[str, PyTree]:
        """The variables of the consensus model."""
        return self.run.consensus

    def predict(self, images: jax.typing.ArrayLike, agent: int | None = None) -> jax.Array:
        """Returns class probabilities or a task's outputs; see `LoadedRun.predict`."""
        return self.run.predict(images, agent)

    def __reduce__(self) -> tuple[Any, ...]:
        # Programs send summaries between processes, and a user's model may not be picklable.
        return dict, (dict(self),)
