"""The training loop of a real site, with its checkpoints. `protocols` recovers from failures."""

import dataclasses
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import privacy
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.sites._transport import failures
from ccl_jax.sites._transport.frames import Key
from ccl_jax.sites._transport.link import REJOIN
from ccl_jax.sites.driver import (
    absences,
    balancing,
    ending,
    final_report,
    fingerprints,
    replicas,
    step_times,
)
from ccl_jax.sites.driver.checkpoints import (
    CheckpointTimer,
    LinkState,
    Log,
    Notes,
    SiteCheckpoints,
    shorten,
)
from ccl_jax.sites.driver.group import Group
from ccl_jax.sites.driver.neighbors import START, MissedEnd, Neighbors, Rejoining
from ccl_jax.sites.driver.position import Position
from ccl_jax.sites.driver.private_steps import ReleasedSteps
from ccl_jax.sites.driver.protocols import GroupProtocol, LinkProtocol
from ccl_jax.sites.driver.recording import Recording
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step.site_step import is_donated
from ccl_jax.sites.driver.stopping import Stopping
from ccl_jax.sites.driver.task import Outcome, PyTree, Task
from ccl_jax.training.progress import Progress
from ccl_jax.training.state import TrainState

# The mean of the models takes memory of its own, so a checkpoint empties long logs before it.
_LOG_BYTES_AT_END = 16 << 20


def may_change_batches(task: Task, neighbors: Neighbors) -> bool:
    """Whether a run stays correct if a restarted site repeats its last steps with other examples."""
    return task.tolerates_loss or isinstance(neighbors, Group)


def may_drop_neighbors(task: Task) -> bool:
    """Whether a site can continue to gossip without a neighbour."""
    averages = any(x.needs_all_sites for requests in task.step.requests for x in requests)
    return task.tolerates_loss and not averages


class Driver:
    """Trains a task together with the neighbours.

    Args:
      task: The task.
      neighbors: The open links.
      log: The site's log.
      run_id: The identifier of the run.
      is_restarted: Whether an earlier process of this site has taken part in the run.
      recording: The run's entry in the ledger.
    """

    def __init__(
        self,
        task: Task,
        neighbors: Neighbors,
        log: SiteLog,
        run_id: str | None,
        is_restarted: bool,
        recording: Recording,
    ) -> None:
        self._task, self._neighbors, self._log = task, neighbors, log
        self._run_id, self._is_restarted, self._recording = run_id, is_restarted, recording
        (self._site,) = neighbors.here
        self._notes = Notes()
        roster = neighbors.process.roster.agreed
        remedies = task.remedies._replace(
            smaller_batch=not task.is_private,
            on_resume=may_change_batches(task, neighbors),
            is_balanced=any("speed" in entry for entry in roster),
            followers=[task.names[x] for x in balancing.plan(roster, neighbors.graph).sources],
        )
        show = log.note if task.shows_progress else log.write
        self._times = step_times.StepTimes(task, neighbors.process, remedies, show)
        self._has_tried_start = is_restarted
        self._released = ReleasedSteps(is_known=not (task.is_private and is_restarted))

    def train(
        self, state: TrainState, progress: Progress, saved: SiteCheckpoints, stop: Callable[[], int]
    ) -> Outcome:
        """Trains to the end of the run; see `task.Train`."""
        self._saved, self._neighbors.stop = saved, stop
        self._position = position = Position(self._task, state, progress, self._save)
        del state  # Its memory is freed after the first step.
        self._protocol = self._make_protocol()
        self._stopping = Stopping(self._task, self._neighbors, progress.step)
        self._connect(is_restored=bool(saved.steps()))
        try:
            if progress.step < self._task.steps:
                self._reach_result()
                for step in saved.steps():
                    if step >= self._task.steps:  # This site has learned of a stop too late.
                        saved.drop(step)
                self._save()
        except (Stopped, ConnectionError, ValueError) as error:
            step = self._save(is_leaving=True)
            if isinstance(error, Stopped):
                raise Stopped(error.signal, step) from None
            if isinstance(error, ConnectionError) and failures.NON_FINITE in str(error):
                error.args = (f"{error} {self._task.report_on_data()}".strip(),)
            raise
        entries = {
            "run_id": self._run_id,
            "measured_bytes": self._measured_bytes(),
            "result_from": self._notes.result_from,
            **self._times.summary(),
        }
        self._log.write(step_times.describe(entries))
        entries |= self._recording.summary
        return Outcome(position.state, position.progress, self._notes.report | entries)

    def _make_protocol(self) -> LinkProtocol:
        task, neighbors, position = self._task, self._neighbors, self._position
        if isinstance(neighbors, Group):
            return GroupProtocol(
                task, neighbors, position, self._released, self._log, self._is_restarted
            )
        return LinkProtocol(task, neighbors, position, self._released)

    def _reach_result(self) -> None:
        try:
            while self._position.consensus is None:
                self._protocol.attempt(self._continue)
        except MissedEnd as missed:
            self._fetch_result(missed.neighbor)

    def _continue(self) -> None:
        """Trains from the last completed step to the end, unless a failure interrupts it."""
        task, position = self._task, self._position
        self._times.set_running(False)
        if not position.has_state:
            self._start()
        self._stopping.follow(position.step)
        if position.step == task.steps:  # The messages of the end belong to the last step.
            self._neighbors.begin_step(position.step - 1)
        items = task.items(position.step, self._protocol.epoch_offset)
        while position.step < task.steps:
            self._take_step(items)
            if position.step < task.steps:
                self._stopping.send_request(position.step)
                if self._is_checkpoint_due():
                    self._save()
            self._times.end_step(position.step)
        self._times.set_running(False)
        self._finish()

    def _start(self) -> None:
        self._neighbors.begin_step(START)
        self._task.step.copies = self._task.step.zero_copies()
        is_repeated, self._has_tried_start = self._has_tried_start, True
        self._position.advance(self._task.start(self._position.state, is_repeated))
        # A private site without a checkpoint would not count in a group after a restart.
        if self._task.is_private:
            self._save()

    def _take_step(self, items: Iterator[PyTree]) -> None:
        task, position, began = self._task, self._position, time.perf_counter()
        item = next(items)
        self._times.lap("reading")
        self._neighbors.begin_step(position.step)
        is_new = self._released.release(position.step)
        if task.is_private and is_new:
            self._recording.add_private_step(remaining=task.steps - position.step)
        elif task.is_private:
            item = privacy.without_data(item)
        state, metrics = self._protocol.take_step(item)
        jax.block_until_ready(state.params)
        self._times.lap("computing")
        progress = task.after_step(state, metrics, position.progress, time.perf_counter() - began)
        self._stopping.follow(progress.step)
        position.advance(state, progress)
        try:
            task.notify(state, metrics)
        except BaseException:
            self._save(is_leaving=True)
            raise
        self._protocol.check_step()

    def _finish(self) -> None:
        task, position = self._task, self._position
        checksum = self._protocol.before_result()
        state, progress, consensus = task.finish(position.state, position.progress)
        digest = fingerprints.digest(jax.tree.leaves(consensus)) + checksum
        report, scores = final_report.exchange(self._neighbors, task, digest)
        self._protocol.check_result(report)
        self._notes.report, self._notes.result_from, position.consensus = report, None, consensus
        position.advance(state, task.with_scores(progress, scores))

    def _fetch_result(self, neighbor: int) -> None:
        """Ends the run with the consensus model and the report of a neighbour that has finished."""
        task, neighbors, position = self._task, self._neighbors, self._position
        self._protocol.catch_up()
        like, structure = jax.tree.flatten(task.models(position.state))
        result = ending.fetch_result(neighbors, neighbor, [np.asarray(x)[0] for x in like])
        task.steps = result.steps
        neighbors.record.skipped.append([min(position.step + 1, task.steps), task.steps])
        self._notes.report, self._notes.result_from = result.report, neighbors.links[neighbor].name
        position.consensus = jax.tree.unflatten(structure, result.model)
        state, progress = task.adopt(
            position.consensus, result.metrics, position.state, position.progress
        )
        state = position.recount(state, task.steps)
        position.advance(state._replace(step=jnp.int32(task.steps)), progress)

    # Checkpoints.

    def _connect(self, is_restored: bool) -> None:
        """Restores the links, and tells the neighbours that this site is ready."""
        task, neighbors, position = self._task, self._neighbors, self._position
        step, state = position.step, position.state
        neighbors.is_state_finite = all(np.isfinite(x).all() for x in replicas.to_arrays(state))
        neighbors.skips_non_finite = task.skips_non_finite
        # A checkpoint has the state and, as a first estimate, logs of the same size.
        size = 2 * sum(x.nbytes for x in jax.tree.leaves((state.params, state.algorithm)))
        self._timer = CheckpointTimer(task.checkpoint_minutes, size)
        logs = self._restore() if is_restored else {}
        first = step if is_restored else START
        for neighbor, link in neighbors.links.items():
            link.start(first, *logs.get(neighbor, (Key(first, REJOIN), [])), self._protocol.view)
            if not self._released.is_known:
                # The earlier process may have received one more exchange, which must not be repeated.
                link.last_step_received = step + task.step.network.local_steps
        if self._is_restarted:  # A private run saves after every step, so only one was under way.
            self._released.include(max(step, self._notes.released))
        may_continue = may_drop_neighbors(task)
        if step < task.steps and self._notes.result_from and isinstance(neighbors, Group):
            # This site has only the consensus model, and needs a neighbour's optimizer state.
            position.has_state, neighbors.is_formed, self._notes.result_from = False, False, None
        if step < task.steps and not may_continue:
            self._check_exact_continuation()
        # Connected sites are at most one exchange apart per edge. Random exchanges need the margin.
        catch_up_steps = 4 * len(neighbors.graph) * task.step.network.local_steps
        rejoining = Rejoining(
            task.steps, catch_up_steps, lambda: replicas.to_arrays(position.state)
        )
        self._may_rejoin = may_continue
        neighbors.start(task.shared, rejoining if self._may_rejoin else None)
        if is_restored:
            neighbors.announce_checkpoint(step)

    def _restore(self) -> Mapping[int, Log]:
        """Reads everything in the checkpoint besides the state, and returns the logs."""
        step = self._task.step
        like = step.zero_copies()[self._site]
        roster = self._neighbors.process.roster.agreed
        self._notes, copies, logs, _ = self._saved.read_link_state(
            self._position.step, like, roster
        )
        step.copies = None if copies is None else {self._site: copies}
        self._task.scores = self._notes.scores
        self._neighbors.record = absences.Record(**self._notes.absences)
        self._stopping.restore(self._notes.stop, self._saved.has_result(self._position.step))
        self._position.advance(self._position.state)
        return self._protocol.restore(self._notes.group, logs)

    def _check_exact_continuation(self) -> None:
        """Checks a restart of a method that does not tolerate dropped messages."""
        if self._notes.result_from:
            raise ValueError(
                "This site missed the end of the run and has only its consensus model, from which this "
                "method cannot continue. Keep the original length of the run, or start a new run."
            )
        if not self._released.is_known and not isinstance(self._protocol, GroupProtocol):
            self._log.note(
                "warning: A private step cannot be repeated exactly. If this site was interrupted in "
                "the middle of one, it and its neighbours now disagree about one message, which this "
                "method does not correct. The privacy guarantee is not affected."
            )

    def _is_checkpoint_due(self) -> bool:
        every = self._task.checkpoint_steps
        if self._task.is_private or (every and self._position.step % every == 0):
            return True
        limits = [link.peer_limit_bytes for link in self._neighbors.links.values()]
        if self._position.step + 1 == self._task.steps:
            limits.append(_LOG_BYTES_AT_END)
        return self._timer.is_due(self._received(), min(limits, default=math.inf))

    def _save(self, is_leaving: bool = False) -> int:
        """Saves the last completed step unless it is saved, and returns that step."""
        self._protocol.catch_up()
        if self._position.latest is None:
            return 0
        state, progress, copies = self._position.latest
        step, saved, began = progress.step, self._saved, time.monotonic()
        if saved.has_intact(step):
            return step
        if is_donated(state):  # The next step was computed, but could not be completed.
            return max(saved.steps(), default=0)
        saved.link_state = self._link_state(step, copies, is_leaving or self._neighbors.stop() != 0)
        saved.save(state, progress)
        if saved.has_intact(step):  # This waits for the disk. A diverged state is not saved.
            seconds = time.monotonic() - began
            if self._protocol.can_repeat:
                self._neighbors.announce_checkpoint(step)
            self._timer.record(seconds, self._received())
            self._log.write(f"Saved the checkpoint of step {step} in {seconds:.2f} s.")
        return step

    def _link_state(self, step: int, copies: Any, is_leaving: bool) -> LinkState:
        is_result = step == self._task.steps and self._position.consensus is not None
        notes = dataclasses.replace(
            self._notes,
            absences=dataclasses.asdict(self._neighbors.record),
            scores=self._task.scores,
            traffic=self._measured_bytes(),
            run_id=self._run_id,
            released=self._released.last,
            keeps_scores=self._task.keeps_scores,
            group=self._protocol.notes(step),
            stop=self._stopping.to_notes(is_result),
        )
        if is_result:
            return LinkState(notes, copies and copies[self._site], {}, self._position.consensus)
        # With secure sums, a restarted site repeats no step, and needs no logs.
        links = {} if self._neighbors.is_secure else self._neighbors.links
        logs = {neighbor: link.logged() for neighbor, link in links.items() if not link.is_dropped}
        if self._may_rejoin and not is_leaving:
            logs = {neighbor: shorten(log, step) for neighbor, log in logs.items()}
        return LinkState(notes, copies and copies[self._site], logs)

    def _received(self) -> int:
        """The bytes that the neighbours have had to keep for this site since it started."""
        if not self._protocol.needs_whole_logs:
            return 0
        return sum(link.bytes_received for link in self._neighbors.links.values())

    def _measured_bytes(self) -> dict[str, dict[str, int]]:
        """The bytes of all frames by neighbour, including those before the last restart."""
        measured = {}
        for link in self._neighbors.links.values():
            before = self._notes.traffic.get(link.name, {})
            measured[link.name] = {
                "sent": before.get("sent", 0) + link.bytes_sent,
                "received": before.get("received", 0) + link.bytes_received,
            }
        return measured
