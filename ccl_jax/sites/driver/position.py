"""How far a site has trained. The training loop and the recovery from failures both advance it."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax.numpy as jnp

from ccl_jax.sites.driver.task import PyTree, Task
from ccl_jax.training.progress import Progress
from ccl_jax.training.state import TrainState


class Point(NamedTuple):
    """A point from which a restarted site can continue; `copies` are those of its `SiteStep`."""

    state: TrainState
    progress: Progress
    copies: Any


class Position:
    """A site's state after its last completed step.

    Args:
      task: The task.
      state: The state of its checkpoint, or the state before `Task.start`.
      progress: The progress of that state.
      save: Saves `latest`.

    Attributes:
      state: The state.
      progress: The progress.
      has_state: Whether training can continue from `state`.
      latest: The point for the next checkpoint, if there is one.
      consensus: The consensus model, once the run has ended.
    """

    def __init__(
        self, task: Task, state: TrainState, progress: Progress, save: Callable[[], Any]
    ) -> None:
        self._task, self._save = task, save
        self.state, self.progress = state, progress
        self.has_state = False
        self.latest: Point | None = None
        self.consensus: PyTree | None = None

    @property
    def step(self) -> int:
        """The number of completed steps."""
        return self.progress.step

    def advance(self, state: TrainState, progress: Progress | None = None) -> None:
        """Replaces the state, and the progress if one is given."""
        self.state, self.progress, self.has_state = state, progress or self.progress, True
        # A checkpoint of the last step stands for a finished run, so it needs the result.
        if self.step < self._task.steps or self.consensus is not None:
            self.latest = Point(state, self.progress, self._task.step.copies)

    def revise(self, change: Callable[[TrainState], TrainState]) -> None:
        """Applies a function to the state, and to that of the next checkpoint."""
        before, self.state = self.state, change(self.state)
        if (latest := self.latest) is not None:
            state = self.state if latest.state is before else change(latest.state)
            self.latest = latest._replace(state=state)

    def recount(self, state: TrainState, step: int) -> TrainState:
        """Gives another state the optimizer's step counts that this site would have after `step`."""
        return self._task.step.with_counters(state, self.state, max(0, step - self.step))

    def skip_to(self, step: int, state: TrainState) -> None:
        """Continues after `step` steps with a neighbour's state."""
        progress = self.progress
        if step != progress.step:
            progress = self._task.skip_to(step, progress)
        self.advance(state._replace(step=jnp.int32(step)), progress)
        if self._task.is_private:  # A restart assumes that only one step was under way.
            self._save()
