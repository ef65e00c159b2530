"""The states of a real site: the one in its memory, and those in its checkpoints."""

import dataclasses
import time
from typing import Any

from ccl_jax.sites.arrays._task import ArrayTask
from ccl_jax.sites.driver.checkpoints import Notes, SiteCheckpoints
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.points import START, Offer, Point
from ccl_jax.sites.driver.step.site_step import is_donated
from ccl_jax.training.progress import Progress
from ccl_jax.training.state import TrainState

# A save is put off until training has run this many times as long as the last one took. The margin
# over 9 keeps checkpoints below a tenth of the time although their durations vary.
_TRAINING_PER_CHECKPOINT = 12
# A private run saves after every step, but reports that to all sites only after so many.
_PRIVATE_STEPS_PER_REPORT = 8
_FEWEST_CHECKPOINTS = 2


class States:
    """Keeps every state that the site's group may still have to return to.

    Args:
      task: Builds the states.
      group: The site's group.
      saved: Its checkpoints.

    Attributes:
      notes: The notes of the current state.
      point: The point of that state.
      state: That state; None before the first meeting.
      progress: Its progress.
    """

    def __init__(self, task: ArrayTask, group: Group, saved: SiteCheckpoints) -> None:
        self._task, self._group, self._saved = task, group, saved
        stored = {step: saved.read_notes(step) for step in saved.intact_steps()}
        self._stored = {step: Point(*x.point) for step, x in stored.items() if x.point}
        self.notes = stored[max(stored)] if stored else Notes()
        self.notes.released = max([saved.last_released(), *(x.released for x in stored.values())])
        if self.notes.planned_steps != task.planned_steps:  # The run is being extended.
            self.notes.planned_steps, self.notes.stop_at = task.planned_steps, 0
        self._earlier_traffic = self.notes.traffic
        self.state: Any = None
        self.point, self.progress = START, saved.progress(max(stored)) if stored else Progress()
        self._first_step = 0
        self._saved_at, self._save_seconds = time.monotonic(), 0.0

    @property
    def step(self) -> int:
        """The number of completed steps."""
        return self.point.step

    @property
    def is_in_memory(self) -> bool:
        """Whether there is a current state. A step that fails at its end has already overwritten it."""
        return self.state is not None and not is_donated(self.state)

    def offer(self) -> Offer:
        """Returns this site's offer for a meeting."""
        known, notes = {*self._stored.values(), *[self.point] * self.is_in_memory}, self.notes
        return Offer(
            # A site without a state has forgotten which private steps it has sent to absent sites.
            counts=bool(known) or not self._task.is_private,
            points=sorted(map(list, known)),
            history=notes.history,
            has_common=notes.has_common,
            released=notes.released,
            stop_at=notes.stop_at,
            checkpoint_steps=self._task.checkpoint_steps,
        )

    def has(self, point: Point) -> bool:
        """Whether the site can `read` a point other than the initial one."""
        return list(point) in self.offer().points

    def read(self, point: Point) -> tuple[TrainState, Progress]:
        """Returns the state at a point, and its progress."""
        if point == self.point and self.is_in_memory:
            return self.state, self.progress
        if point == START:
            return self._task.initial_state(), Progress()
        return self._task.read_state(self._saved, point.step), self._saved.progress(point.step)

    def advance(self, point: Point, state: TrainState, progress: Progress) -> None:
        """Replaces the current state."""
        self.point, self.state, self.progress = point, state, progress

    def continue_from(self, point: Point, state: TrainState, progress: Progress) -> None:
        """Replaces the current state after a meeting, and drops the checkpoints of later steps."""
        self.advance(point, state, progress)
        self._first_step, task = point.step, self._task
        self.notes.report, self.notes.result_from = {}, None
        later = [step for step in self._saved.steps() if step > point.step]
        if later and task.is_private:  # Only they show which steps the site has already sent.
            self._saved.record_released(self.notes.released)
        if task.is_private or (point.step and not task.is_replaceable):
            self.save()
        for step in later:
            self._drop(step)
        self._report_checkpoints()

    def is_due(self, minutes: float) -> bool:
        """Whether the last checkpoint is so many minutes old, and another one is affordable."""
        seconds = time.monotonic() - self._saved_at
        return (
            0 < 60 * minutes <= seconds and seconds >= _TRAINING_PER_CHECKPOINT * self._save_seconds
        )

    def save(self) -> None:
        """Saves the current state unless it is saved, and drops the checkpoints that nobody needs."""
        if not self.is_in_memory or self._stored.get(self.step) == self.point:
            return
        self._write(self.point)
        if not self._task.is_private or self.step % _PRIVATE_STEPS_PER_REPORT == 0:
            self._report_checkpoints()
        self._drop_before(self.step if self._task.is_replaceable else self._newest_common_step())

    def save_result(self, consensus: list[Any], has_own_state: bool) -> None:
        """Saves the current state as the end of the run."""
        self.notes.has_common = True
        self._write(self.point if has_own_state else None, consensus)
        for step in self._saved.steps():
            if step > self.step:  # This site has learned of a stop too late.
                self._drop(step)
        self._drop_before(self.step)

    def last_saved_step(self) -> int:
        """Returns the step of the newest checkpoint, or 0."""
        return max(self._stored, default=0)

    def traffic(self) -> dict[str, dict[str, int]]:
        """Returns the bytes of all frames by neighbour, including those before the last restart."""
        measured = {}
        for link in self._group.call.links.values():
            before = self._earlier_traffic.get(link.name, {})
            measured[link.name] = {
                "sent": before.get("sent", 0) + link.bytes_sent,
                "received": before.get("received", 0) + link.bytes_received,
            }
        return measured

    def _write(self, point: Point | None, consensus: list[Any] | None = None) -> None:
        call, began = self._group.call, time.monotonic()
        notes = dataclasses.replace(
            self.notes, run_id=call.board.own.run, point=list(point or ()), traffic=self.traffic()
        )
        self._stored.pop(self.step, None)
        self._saved.save_with(self.state, self.progress, notes, consensus)
        if point is not None:
            self._stored[self.step] = point
        self._saved_at, self._save_seconds = time.monotonic(), time.monotonic() - began
        call.log.write(f"Saved the checkpoint of step {self.step} in {self._save_seconds:.2f} s.")

    def _report_checkpoints(self) -> None:
        if not self._task.is_replaceable:
            steps = sorted(step for step in self._stored if step >= self._first_step)
            self._group.call.board.publish(saved=steps)

    def _newest_common_step(self) -> int:
        """Returns the newest step that all members report to have saved, or 0."""
        group = self._group
        saved = [set(row.saved if row.view == group.view else ()) for row in group.rows.values()]
        step = max(set.intersection(*saved), default=0)
        self.notes.has_common |= step > 0
        return step

    def _drop_before(self, first: int) -> None:
        kept = sorted(self._stored.keys() | {self.step})[-_FEWEST_CHECKPOINTS:]
        for step in self._saved.steps():
            if step < min(first, *kept):
                self._drop(step)

    def _drop(self, step: int) -> None:
        self._stored.pop(step, None)
        self._saved.drop(step)
