"""The interface between the driver and the training that it runs."""

import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ccl_jax.sites.driver.bottleneck import Remedies
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any
Summary = dict[str, Any]


class Outcome(NamedTuple):
    """The end of training at a site.

    Attributes:
      state: The state of its agents.
      progress: Its progress, whose last row has the final metrics.
      summary: The entries of summary.json on the run's identity, traffic and absent sites.
    """

    state: TrainState
    progress: Progress
    summary: Summary


Train = Callable[[TrainState, Progress, SiteCheckpoints, Callable[[], int]], Outcome]
"""Trains to the end, given a state, its progress, the checkpoints and a function that polls signals."""


class Task(abc.ABC):
    """One site's compiled step, its data and its reports. All states have only this site's agents.

    The driver may repeat or skip steps, and may call `start` and `finish` again after a failure.

    Attributes:
      step: The compiled step.
      steps: The number of steps of the run. The driver lowers it if a site asks to stop.
      batch_size: The length of a whole batch.
      site_batch_size: The length of the batches that this site computes.
      names: The names of all sites in reports.
      shared: Values that must be equal at all sites, besides the settings of the `Site`.
      tolerates_loss: The result of `recovery.tolerates_loss`.
      may_delegate: The result of `delegation.is_possible`.
      is_private: Whether a step spends a privacy budget, so that it must not be repeated with data.
      checkpoint_steps: The number of steps between checkpoints, or 0 to save by time only.
      checkpoint_minutes: The usual time between checkpoints.
      scores: JSON values by step, which checkpoints store and the sites exchange at the end.
      keeps_scores: Whether the scores must stay at this site.
      remedies: The options that could speed up a slow link or source.
      shows_progress: Whether progress lines are shown as well as logged.
      ends_with_exchange: Whether the last step has an exact average even if it is a local step.
      wants_to_stop: Set by the task to ask all sites to end the run soon.
    """

    step: SiteStep
    steps: int
    batch_size: int
    site_batch_size: int
    names: Sequence[str]
    shared: dict[str, Any]
    tolerates_loss: bool
    may_delegate: bool
    is_private: bool
    checkpoint_steps: int
    checkpoint_minutes: float
    scores: dict[str, Any]
    keeps_scores: bool
    remedies: Remedies
    shows_progress: bool
    ends_with_exchange: bool = False
    wants_to_stop: bool = False

    @abc.abstractmethod
    def execute(self, train: Train) -> Summary:
        """Calls `train` with the last checkpoint or the initial state, and writes summary.json."""

    @abc.abstractmethod
    def initial_state(self) -> TrainState:
        """Returns a new state on which the step can run, without asking other sites."""

    @abc.abstractmethod
    def resize(self, site_batch_size: int) -> None:
        """Compiles the step for smaller batches, before `execute`."""

    def start(self, state: TrainState, is_repeated: bool) -> TrainState:
        """Returns the state before the first step, which the sites may compute together."""
        return state

    @abc.abstractmethod
    def items(self, step: int, epoch_offset: int) -> Iterator[PyTree]:
        """Yields the data of the steps after `step`, in the order of `epoch_offset` epochs later.

        Without privacy, they depend only on these numbers.
        """

    @abc.abstractmethod
    def after_step(
        self, state: TrainState, metrics: StepMetrics, progress: Progress, seconds: float
    ) -> Progress:
        """Reports a step, and returns the new progress. Any messages belong to that step."""

    def needs_state(self, step: int) -> bool:
        """Whether the state after `step` steps must outlast the next step.

        That is so if `after_step` will send messages, and may thus fail.
        """
        return False

    def notify(self, state: TrainState, metrics: StepMetrics) -> None:
        """Calls the user's code for a completed step, which is saved if that code raises."""
        return

    def report_on_data(self) -> str:
        """After a non-finite value has ended the run, tells whether this site's data are the cause."""
        return ""

    def skips_non_finite(self) -> bool:
        """Whether the optimizer copes with a mean gradient that is not finite."""
        return False

    @abc.abstractmethod
    def skip_to(self, step: int, progress: Progress) -> Progress:
        """Returns the progress at a later step, at which this site rejoins."""

    @abc.abstractmethod
    def models(self, state: TrainState) -> PyTree:
        """Returns the variables whose mean is the consensus model, with leaves `[agents, ...]`."""

    @abc.abstractmethod
    def finish(self, state: TrainState, progress: Progress) -> tuple[TrainState, Progress, PyTree]:
        """Adds the last row of metrics, and computes the consensus model with the other sites."""

    @abc.abstractmethod
    def adopt(
        self, consensus: PyTree, metrics: Row, state: TrainState, progress: Progress
    ) -> tuple[TrainState, Progress]:
        """Replaces `finish` at a site that missed the end, and has fetched the result."""

    def is_valid_scores(self, value: Any) -> bool:
        """Whether a value from another site could be an entry of its `scores`."""
        return False

    def with_scores(self, progress: Progress, scores: Mapping[int, Mapping[str, Any]]) -> Progress:
        """Adds the scores of all sites to the rows of metrics."""
        return progress
