"""The trained models of a run, and the interface with which an adapter applies them."""

import abc
import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import jax
import numpy as np

from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage import unsaved
from ccl_jax.training.library import functions
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

if TYPE_CHECKING:
    from ccl_jax.privacy import Guarantee

PyTree = Any


class Predictor(abc.ABC):
    """The model of a run without its trained variables.

    Attributes:
      name: The name of the data.
      model: As in `LoadedRun`, and so is `dataset`.
      shapes: The shapes of one agent's `(params, model_state)`, including any frozen parameters.
      layout: The layout of these parameters.
      frozen: The frozen ones, with None for the others.
      has_collections: Whether the model state consists of Linen's collections.
    """

    name: str
    model: Any
    dataset: DatasetInfo | None = None
    shapes: Variables
    layout: Layout
    frozen: PyTree
    has_collections: bool = True

    @abc.abstractmethod
    def predict(self, run: "LoadedRun", inputs: Any, agent: int | None, check_scale: bool) -> Any:
        """See `LoadedRun.predict`."""

    @abc.abstractmethod
    def about(self) -> dict[str, Any]:
        """Returns the entries of `EarlierModel.about`."""

    def features_and_logits(self, run: "LoadedRun", inputs: Any, agent: int | None) -> Any:
        """See `LoadedRun.features_and_logits`."""
        self._refuse_logits(run)

    def logits_of_all_agents(self, run: "LoadedRun", inputs: Any, progress: bool) -> Any:
        """See `LoadedRun.logits_of_all_agents`."""
        self._refuse_logits(run)

    def at_times(self, times: Sequence[float]) -> "Predictor":
        """See `LoadedRun.at_times`."""
        raise ValueError(
            "The run does not predict a time to an event, so it has no risks at given times. Remove "
            "--times, or train on a table with --time_column."
        )

    def join(self, params: PyTree, model_state: PyTree) -> dict[str, PyTree]:
        """Returns the collections of a Linen module, or else the entries "params" and "model_state"."""
        if self.has_collections:
            return {"params": params, **model_state}
        return {"params": params, "model_state": model_state}

    def split(self, variables: dict[str, PyTree]) -> Variables:
        """The inverse of `join`."""
        others = {name: value for name, value in variables.items() if name != "params"}
        return variables["params"], others if self.has_collections else others["model_state"]

    def trained(self, variables: Variables) -> Variables:
        """Replaces the frozen parameters by None."""
        return self.layout.select(variables[0]), variables[1]

    def _refuse_logits(self, run: "LoadedRun") -> NoReturn:
        raise ValueError(
            f"{run.name} is a run of the task {self.name}, whose model can return anything. Use "
            "predict(inputs)."
        )


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class LoadedRun:
    """The trained models of a run, from `load_run` or from `TrainResult.run`.

    Attributes:
      directory: The run directory; `os.devnull` for a run that was not saved.
      config: The settings of the run.
      dataset: For images, the class names, the image shape and the normalisation; None for a task.
      preprocessing: For images, every step from an image file to the input of the model.
      predictor: The part that depends on the kind of data. Its attributes are also those of the run.
      step: The number of steps that were trained.
      row: The metrics of the epoch that ended at that step; None within an epoch.
      model: The model, with Linen's interface: `model.apply(run.consensus, normalised_images)` returns
        `(features [n, F], logits [n, classes])`. For a task, it is the model as it was registered.
      agents: The variables of all agents ("params" and any other collections), with leaves
        `[agents, ...]`. Frozen parameters are views of a single copy.
      consensus: The variables of the consensus model, the mean of `agents` over the first axis. At
        a real site, `agents` has only the site's own agents, and the consensus model is the mean over
        all sites, which the site stores at the end of the run.
      site: The number of the real site whose directory this is; None for any other run.
      has_consensus: False if a real site has not stored the consensus model in this checkpoint.
        `consensus` is then the mean of the site's own agents.
      privacy: The privacy statement that a private run has recorded; otherwise None.
      is_personal: Whether `agents` holds the personal models. Predictions then require an `agent`,
        unless there is only one, and `consensus` remains the shared model.

    Example:
      >>> config = ccl_jax.Config(agents=2, partition="iid", epochs=1, quiet=True)
      >>> run = ccl_jax.train(config, save=False).run
      >>> images = jnp.zeros((5, *run.dataset.image_shape), jnp.uint8)
      >>> run.predict(images).shape, run.logits(images, agent=1).shape
      ((5, 10), (5, 10))
    """

    directory: Path
    config: Config
    predictor: Predictor
    step: int
    row: Row | None
    agents: dict[str, PyTree]
    consensus: dict[str, PyTree]
    site: int | None = None
    has_consensus: bool = True
    privacy: "Guarantee | None" = None
    is_personal: bool = False

    @classmethod
    def of(
        cls,
        directory: Path,
        config: Config,
        predictor: Predictor,
        step: int,
        row: Row | None,
        trained: Variables,
        privacy: "Guarantee | None",
    ) -> "LoadedRun":
        """Returns the run with these trained variables `[agents, ...]`, and its frozen parameters.

        :meta private:
        """
        layout, frozen = predictor.layout, predictor.frozen
        with jax.enable_x64(False):
            agents = jax.device_put(predictor.join(*trained))
            mean = jax.jit(functions.consensus)(agents)
            views = jax.tree.map(lambda x: np.broadcast_to(x, (config.agents, *x.shape)), frozen)
            agents["params"] = layout.complete(agents["params"], views)
            mean["params"] = layout.complete(mean["params"], frozen)
        return cls(directory, config, predictor, step, row, agents, mean, privacy=privacy)

    def __getattr__(self, name: str) -> Any:
        """The attributes that depend on the kind of data are those of the predictor."""
        if name == "predictor":  # It is missing while the object is unpickled.
            raise AttributeError(name)
        return getattr(self.predictor, name)

    @property
    def name(self) -> str:
        """What messages call the run.

        :meta private:
        """
        return "the run" if self.directory == unsaved.NOWHERE else str(self.directory)

    def model_name(self, agent: int | None = None) -> str:
        """Returns the name of the model that `variables(agent)` selects, such as "agent 3"."""
        if self.is_personal:
            return f"personal model of {self._owner(agent or 0)}"
        return self._owner(agent)

    def _owner(self, agent: int | None) -> str:
        if agent is None and self.has_consensus:
            return "consensus model"
        if self.site is None:
            return f"agent {agent}"
        if agent is None or self.config.agents == 1:
            return f"site {self.site}"
        return f"site {self.site} agent {agent}"

    def variables(self, agent: int | None = None) -> dict[str, PyTree]:
        """One model's variables: an agent's, or of None the consensus model's."""
        last = self.config.agents - 1
        if agent is None and not self.is_personal:
            return self.consensus
        if agent is None and last:
            raise ValueError(
                f"Each agent has its own personal model. Pass an agent from 0 to {last}."
            )
        agent = agent or 0
        if not 0 <= agent <= last:
            raise ValueError(f"agent is {agent}; {self.name} has agents 0 to {last}")
        layout, variables = self.predictor.layout, jax.tree.map(lambda x: x[agent], self.agents)
        params = layout.complete(layout.select(variables["params"]), self.consensus["params"])
        return variables | {"params": params}

    def predict(self, images: Any, agent: int | None = None, *, check_scale: bool = True) -> Any:
        """Applies one model in evaluation mode. It is compiled once for each number of examples.

        Args:
          images: For a run on images, `[n, H, W, C]` pixels as the dataset has them, uint8 or float, 0
            to `dataset.scale`; they are normalised here. H and W are those of `dataset.image_shape`, or
            both `dataset.side`, of which the middle is seen. For a run on arrays or of a task, the
            inputs in the same form as in training, with leaves `[n, ...]`. If a task's inputs have
            named columns, also a DataFrame or the path of a table.
          agent: The agent whose model is used; None for the consensus model.
          check_scale: Whether to refuse inputs that are on another scale than the training data.

        Returns:
          For images and arrays, the probabilities of the classes, `[n, classes]` float32. For a task,
          the outputs of its model. For a table, the tasks "tabular" and "text" return the probabilities
          `[n, classes]` of `label.classes`, or `[n]` predicted numbers or losses of a language model.
          For a time to an event, they are the risks `[n, times]` at `table.survival.times`.

        Raises:
          ValueError: If the inputs have another shape or scale, if a value is missing, or if the agent
            does not exist.
        """
        return self.predictor.predict(self, images, agent, check_scale)

    def at_times(self, times: Sequence[float]) -> "LoadedRun":
        """Returns the run whose `predict` gives the risks of an event by other times.

        Args:
          times: The times, in the unit of the run's `time_column`.

        Raises:
          ValueError: If the run has no time column, or a time is beyond its follow-up.
        """
        return dataclasses.replace(self, predictor=self.predictor.at_times(times))

    def logits(self, images: jax.typing.ArrayLike, agent: int | None = None) -> jax.Array:
        """As `predict` on images, before the softmax: `[n, classes]` float32."""
        return self.features_and_logits(images, agent)[1]

    def features_and_logits(
        self, images: jax.typing.ArrayLike, agent: int | None = None
    ) -> tuple[jax.Array, jax.Array]:
        """Like `logits`, but returns the features too: `[n, F]` and `[n, classes]` float32."""
        return self.predictor.features_and_logits(self, images, agent)

    def logits_of_all_agents(
        self, images: jax.typing.ArrayLike, progress: bool = True
    ) -> tuple[np.ndarray, np.ndarray]:
        """Logits of the consensus model and of every agent. A frozen backbone runs once per image.

        Args:
          images: As for `predict`.
          progress: Show a progress bar if stderr is a terminal.

        Returns:
          The consensus model's logits `[n, classes]` and the agents' `[agents, n, classes]`, float32.
        """
        return self.predictor.logits_of_all_agents(self, images, progress)

    def __repr__(self) -> str:
        """Omits the parameters, which would fill the screen."""
        trained = f"{self.config.label} on {self.predictor.name}"
        return f"LoadedRun({str(self.directory)!r}: {trained}, step {self.step})"
