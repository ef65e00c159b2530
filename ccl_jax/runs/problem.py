"""All that the trainer knows about a kind of data. Each package in `adapters` implements a `Problem`."""

import abc
import dataclasses
import types
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeAlias

import jax
import numpy as np

from ccl_jax import privacy
from ccl_jax._core import jaxprs
from ccl_jax.data import partition
from ccl_jax.data.examples import Examples, Reader
from ccl_jax.data.feeds import Feed
from ccl_jax.data.partition import Partition
from ccl_jax.runs.config import Config
from ccl_jax.runs.inputs import Inputs
from ccl_jax.runs.loaded_run import Predictor
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import FunctionalModel
from ccl_jax.training.custom_loss import LossFn
from ccl_jax.training.metrics import Metric
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

if TYPE_CHECKING:
    from ccl_jax.privacy import Releases
    from ccl_jax.runs.warm_start import EarlierModel

PyTree = Any

# These classes are in `preparation`, which imports this module to build them from a problem.
Run: TypeAlias = Any
Data: TypeAlias = Any


class Request(NamedTuple):
    """The arguments from which a problem is made.

    Attributes:
      config: The settings.
      directory: The run directory. A resumed run takes from it what must stay the same.
      module: The model, if it was passed as an object.
      read_earlier: Reads a model, given the setting `init_from`.
    """

    config: Config
    directory: RunDirectory
    module: Any = None
    read_earlier: Callable[[str], "EarlierModel"] | None = None

    def earlier(self) -> "EarlierModel":
        """Returns the model from which the run starts."""
        assert self.read_earlier is not None and self.config.init_from is not None
        return self.read_earlier(self.config.init_from)


@dataclasses.dataclass(frozen=True, eq=False)
class Learner:
    """The model that the agents train, and the examples in the form in which it reads them.

    Attributes:
      bind: Returns the model of the trained parameters, given `frozen`.
      frozen: The arrays that all agents share. Each device holds them once.
      shapes: The shapes of one agent's trained `(params, model_state)`.
      inputs: A batch of one example as the model receives it, or its shapes.
      train: The training examples, in the order of `Problem.train`.
      test: The test examples.
      whole: The model of all its parameters, and their shapes.
      num_classes: The number of classes for the feature losses; None to count the logits.
      prepare: `prepare(inputs, key)` converts one agent's stored inputs on the device, and augments them
        unless the key is None. None if the model reads them as they are.
    """

    bind: Callable[[PyTree], FunctionalModel]
    frozen: PyTree
    shapes: Variables
    inputs: PyTree
    train: Examples
    test: Examples
    whole: tuple[FunctionalModel, Variables]
    num_classes: int | None
    prepare: Callable[[PyTree, jax.Array | None], PyTree] | None = None


class Start(NamedTuple):
    """One agent's trained `(params, model_state)`, the run's key, and entries of `TrainState.kept`."""

    variables: Variables
    key: jax.Array
    kept: Mapping[str, PyTree] = types.MappingProxyType({})


class Testing(NamedTuple):
    """How the models are evaluated.

    Attributes:
      batch_size: The number of examples that a model sees at once.
      metrics: The metrics that are recorded, as for `Scorer`.
      has_plain_loss: Whether the test loss omits class weights and label smoothing.
      has_all_agents: Whether every agent's model is tested, however many there are.
      by_class: Whether to weight the accuracy on each class as in the agents' training data.
      has_ending: Whether long runs evaluate their last five epochs, and gossip once more at the end.
      is_at_one_site: Whether the examples are those of a real site, on which a metric may be undefined.
      personal_batch_size: The batch size of personalization, if it is not `batch_size`.
    """

    batch_size: int
    metrics: Sequence[str | Metric]
    has_plain_loss: bool = False
    has_all_agents: bool = False
    by_class: bool = False
    has_ending: bool = False
    is_at_one_site: bool = False
    personal_batch_size: int | None = None


class Problem(abc.ABC):
    """The examples of a run, with their model and loss. Creating one must not start JAX early.

    Attributes:
      config: The settings, with any that follow from the data.
      dataset: The data as the adapter has read and selected them. The trainer only passes them on.
      train: The training examples. Their groups are those that privacy can protect.
      test: The examples on which the models are evaluated.
      class_names: The name of each class; () unless every example has one class.
      client_names: The names of the clients, if `Examples.clients` are indices.
      subject: What a message calls the problem, after "the".
      notes: Remarks on the data for the user, one line each.
      loss_fn: The loss; None for the cross-entropy.
      model: The model as the user has given or named it.
      steps_per_epoch: The length of an epoch that suits the data, from which a batch size of 0 follows.
      repeats_last_batch: See `Shuffler`.
      releases: The source of any noisy statistics that reading the data has needed.
    """

    config: Config
    dataset: Any
    train: Examples
    test: Examples
    class_names: Sequence[str]
    client_names: Sequence[str] = ()
    subject: str = "run"
    notes: Sequence[str]
    loss_fn: LossFn | None = None
    model: Any
    steps_per_epoch: int | None = None
    repeats_last_batch: bool = False
    releases: "Releases | None" = None

    # Before any data are read.

    @classmethod
    @abc.abstractmethod
    def check_settings(cls, config: Config) -> None:
        """Raises ValueError for settings that are wrong whatever the data."""

    @classmethod
    def loss_of(cls, config: Config) -> LossFn | None:
        """Returns a loss of the kind that `loss_fn` will have."""
        return None

    @classmethod
    @abc.abstractmethod
    def fine_tuning_rate(cls, config: Config) -> float:
        """Returns the default learning rate of a pretrained model."""

    @classmethod
    @abc.abstractmethod
    def identify_model(cls, config: Config) -> dict[str, str]:
        """Returns all that determines what a pretrained model computes; {} for other models."""

    @classmethod
    @abc.abstractmethod
    def read(cls, config: Config) -> Any:
        """Reads the data. Several runs can share the result."""

    @classmethod
    @abc.abstractmethod
    def of(cls, request: Request, dataset: Any = None) -> Self:
        """Selects the examples of a run, from the result of `read` if that is given."""

    @classmethod
    @abc.abstractmethod
    def restore(cls, request: Request, checkpoints: Path, checks_model: bool) -> Predictor:
        """Rebuilds the model of a stored run without its data.

        With `checks_model`, it raises ValueError if a user's model has been edited since.
        """

    # The division of the data.

    def partition(self, config: Config, min_samples: int) -> Partition:
        """Divides the training examples among the agents."""
        train = self.train
        labels = np.zeros(train.size, np.int32) if train.labels is None else train.labels
        return make_partition(
            config, labels, train.clients, config.agents, config.seed, min_samples
        )

    def divided(self, config: Config, shards: Partition) -> tuple[Self, dict[str, Any]]:
        """Returns the problem as these agents see it, and further entries of partition.json."""
        return self, {}

    @abc.abstractmethod
    def checksums(self) -> dict[str, str]:
        """Returns checksums of the examples, as parts of the input "data"."""

    @abc.abstractmethod
    def split_checksum(self, shards: Partition) -> str:
        """Returns a checksum of the selected examples and of their division."""

    def doubt_about_split(self, directory: RunDirectory) -> str | None:
        """Returns why a stored run may have trained on test examples, despite equal checksums."""
        return None

    # Differential privacy.

    @abc.abstractmethod
    def groups_to_protect(self, config: Config, shards: Partition) -> np.ndarray | None:
        """Returns the group of each training example, or None to protect single examples."""

    @abc.abstractmethod
    def copies(self) -> np.ndarray:
        """Returns the `Examples.copies` of the training examples."""

    @abc.abstractmethod
    def privacy_terms(self, config: Config, data: Data) -> "privacy.Terms":
        """Returns the words of a private run's statement. The trainer counts copies and agents."""

    # The model.

    def check_model(self, batch_size: int) -> None:  # noqa: B027 (optional)
        """Raises ValueError if the model cannot read the examples. JAX need not have started yet."""

    def inputs_of_model(self) -> Inputs:
        """Returns the checksums of the weights that the model needs, but a run does not store."""
        identity = self.identify_model(self.config)
        return {"pretrained": identity} if identity else {}

    def traced_functions(self, batch_size: int) -> dict[str, tuple[Any, ...]]:
        """Returns by name the user's functions that a resumed run compares, each with its arguments."""
        return {}

    @property
    @abc.abstractmethod
    def learner(self) -> Learner:
        """The model and its inputs. The first use may take a while."""

    @property
    @abc.abstractmethod
    def testing(self) -> Testing:
        """How the models are evaluated."""

    @property
    @abc.abstractmethod
    def predictor(self) -> Predictor:
        """Applies the trained models. It must not refer to the examples."""

    def activation_bytes(self, batch_size: int) -> int:
        """Returns the memory that one agent's forward pass produces."""
        learner = self.learner
        inputs = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((batch_size, *x.shape[1:]), x.dtype), learner.inputs
        )
        forward = jax.make_jaxpr(learner.bind(learner.frozen).forward)
        return jaxprs.activation_bytes(forward(learner.shapes, inputs))

    # The run.

    def check(self, run: Run) -> None:  # noqa: B027 (optional)
        """Makes the checks that need the whole run."""

    @abc.abstractmethod
    def untrained_variables(self) -> Variables | None:
        """Returns the model that is tried on the examples; None if they are in range, as pixels are."""

    @abc.abstractmethod
    def locate(self, examples: Examples, position: int) -> str:
        """Returns where a user finds an example of `train` or `test` on which that model fails."""

    @abc.abstractmethod
    def start(self, run: Run) -> Start:
        """Returns the model with which every agent starts."""

    def start_bytes(self, config: Config) -> int:
        """Returns the bytes that each agent sends to compute that model."""
        return 0

    def transform_feed(self, run: Run, feed: Feed) -> Feed:
        """Returns the feed with any changes that differ between the agents."""
        return feed

    def examples_of(self, run: Run, agent: int) -> Reader:
        """Returns an agent's part of `learner.train`, with the changes of `transform_feed`."""
        return self.learner.train.select(run.partition.indices[agent])

    @abc.abstractmethod
    def describe(self, size: str) -> str:
        """Names the data and the model, of this size, in the first line that a run prints."""

    @abc.abstractmethod
    def warnings(self, run: Run) -> list[str]:
        """Returns what a user should know of the model before it trains, one line each."""

    @abc.abstractmethod
    def write(self, run: Run) -> None:
        """Writes the files from which `restore` rebuilds the model."""

    def summary_entries(self) -> dict[str, Any]:
        """Returns further entries of summary.json."""
        return {}

    def report(self, run: Run, rows: Sequence[Row], variables: dict[str, PyTree]) -> None:  # noqa: B027
        """Prints further notes and draws further figures, once the results are on disk."""


def make_partition(
    config: Config,
    labels: np.ndarray,
    clients: np.ndarray | None,
    agents: int,
    seed: int,
    min_samples: int,
) -> Partition:
    """Divides some examples as the setting `partition` names it."""
    return partition.make(
        config.partition,
        labels,
        agents,
        alpha=config.alpha,
        seed=seed,
        min_samples=min(min_samples, max(1, len(labels) // agents)),
        classes_per_agent=config.classes_per_agent,
        shards_per_agent=config.shards_per_agent,
        users=clients,
    )
