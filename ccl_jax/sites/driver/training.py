"""The training loop of a real site: steps, checkpoints, and the recovery from failures."""

import dataclasses
import itertools
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.sites._transport.frames import Key
from ccl_jax.sites._transport.link import REJOIN
from ccl_jax.sites.driver import absences, ending, final_report, fingerprints, replicas
from ccl_jax.sites.driver.checkpoints import (
    CheckpointTimer,
    LinkState,
    Log,
    Notes,
    SiteCheckpoints,
    shorten,
)
from ccl_jax.sites.driver.group import Group, Regroup, leader_of
from ccl_jax.sites.driver.neighbors import START, Behind, MissedEnd, Neighbors, Rejoining
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.task import Outcome, PyTree, Task
from ccl_jax.training.progress import Progress
from ccl_jax.training.step import StepMetrics, TrainState


class _Point(NamedTuple):
    """A point from which a restarted site can continue; `copies` are those of its `SiteStep`."""

    state: TrainState
    progress: Progress
    copies: Any


class Driver:
    """Trains a task together with the neighbours.

    Args:
      task: The task.
      neighbors: The open links.
      log: The site's log.
      run_id: The identifier of the run.
      is_restarted: Whether an earlier process of this site has taken part in the run.
    """

    def __init__(
        self, task: Task, neighbors: Neighbors, log: SiteLog, run_id: str | None, is_restarted: bool
    ) -> None:
        self._task, self._neighbors, self._log = task, neighbors, log
        self._run_id, self._is_restarted = run_id, is_restarted
        (self._site,) = neighbors.here
        self._group = neighbors if isinstance(neighbors, Group) else None
        self._verifier = self._group and replicas.Verifier(self._group, self._record_restoration)
        self._notes = Notes()
        self._latest: _Point | None = None
        self._consensus: PyTree | None = None
        self._has_state = False
        self._has_tried_start = is_restarted
        # The last step whose private gradient may have been revealed. Repeating it with new noise would
        # spend its budget twice, so it is repeated without data.
        self._released = -1
        self._knows_released = not (task.is_private and is_restarted)

    def train(
        self, state: TrainState, progress: Progress, saved: SiteCheckpoints, stop: Callable[[], int]
    ) -> Outcome:
        """Trains to the end of the run; see `task.Train`."""
        self._state, self._progress, self._saved = state, progress, saved
        self._neighbors.stop = stop
        self._neighbors.is_state_finite = all(
            np.isfinite(x).all() for x in replicas.to_arrays(state)
        )
        # A checkpoint has the state and, as a first estimate, logs of the same size.
        size = 2 * sum(x.nbytes for x in jax.tree.leaves((state.params, state.algorithm)))
        self._timer = CheckpointTimer(self._task.checkpoint_minutes, size)
        self._connect(is_restored=bool(saved.steps()))
        try:
            if progress.step < self._task.steps:
                self._reach_result()
                self._save()
        except (Stopped, ConnectionError, ValueError) as error:
            step = self._save(is_leaving=True)
            if isinstance(error, Stopped):
                raise Stopped(error.signal, step) from None
            raise
        entries = {
            "run_id": self._run_id,
            "measured_bytes": self._measured_bytes(),
            "result_from": self._notes.result_from,
        }
        return Outcome(self._state, self._progress, self._notes.report | entries)

    def _reach_result(self) -> None:
        try:
            while self._consensus is None:
                try:
                    self._continue()
                except Behind as behind:
                    self._rejoin(behind.neighbor)
                except Regroup:
                    assert self._group is not None
                    self._group.is_formed = False
        except MissedEnd as missed:
            self._fetch_result(missed.neighbor)

    def _continue(self) -> None:
        """Trains from the last completed step to the end, unless a failure interrupts it."""
        task = self._task
        if self._group and not self._group.is_formed:
            self._regroup(self._group)
        if not self._knows_released:
            self._released = max(self._released, self._neighbors.last_step_heard())
            self._knows_released = True
        if not self._has_state:
            self._start()
        done, began = self._progress.step, time.perf_counter()
        if done == task.steps:  # The messages of the end belong to the last step.
            self._neighbors.begin_step(done - 1)
        for item in itertools.islice(task.items(done), task.steps - done):
            state, metrics = self._take_step(item)
            seconds = time.perf_counter() - began
            self._advance(state, task.after_step(state, metrics, self._progress, seconds))
            is_due = task.wants_checkpoint(self._progress) or self._timer.is_due(self._received())
            if (is_due or task.is_private) and self._progress.step < task.steps:
                self._save()
            began = time.perf_counter()
        self._finish()

    def _start(self) -> None:
        self._neighbors.begin_step(START)
        self._task.step.copies = self._task.step.zero_copies()
        is_repeated, self._has_tried_start = self._has_tried_start, True
        self._advance(self._task.start(self._state, is_repeated), self._progress)

    def _take_step(self, item: PyTree) -> tuple[TrainState, StepMetrics]:
        task, step = self._task, self._progress.step
        self._neighbors.begin_step(step)
        if task.is_private and step <= self._released:
            item = task.without_data(item)
        self._released = max(self._released, step)
        if not (self._group and self._verifier and self._has_exchange(step)):
            return task.step(self._state, item)
        membership = self._group.membership
        if membership.view and step < membership.first_step + task.step.network.local_steps:
            task.step.copies = None  # The first exchange of a new group requests them again.
        differing = self._verifier.compare(self._state)
        state, metrics = task.step(self._state, item)
        state = self._verifier.restore(state, differing)
        self._group.complete_step()
        return state, metrics

    def _finish(self) -> None:
        task, state = self._task, self._state
        verifier = self._verifier if self._has_exchange(task.steps - 1) else None
        if verifier:
            state = verifier.restore(state, verifier.compare(state), is_last=True)
            self._advance(state, self._progress)
        state, progress, consensus = task.finish(state, self._progress)
        digest = fingerprints.digest(jax.tree.leaves(consensus))
        digest += replicas.checksum(state) if verifier else ""
        report, scores = final_report.exchange(self._neighbors, task, digest)
        if verifier and report["sites_with_other_consensus"]:
            # A restarted site has computed other values, but the comparison above came from the logs.
            raise Regroup
        self._notes.report, self._notes.result_from, self._consensus = report, None, consensus
        self._advance(state, task.with_scores(progress, scores))

    def _has_exchange(self, step: int) -> bool:
        return (step + 1) % self._task.step.network.local_steps == 0

    def _advance(self, state: TrainState, progress: Progress) -> None:
        self._state, self._progress, self._has_state = state, progress, True
        # A checkpoint of the last step stands for a finished run, so it needs the result.
        if progress.step < self._task.steps or self._consensus is not None:
            self._latest = _Point(state, progress, self._task.step.copies)

    # Recovery.

    def _rejoin(self, neighbor: int) -> None:
        """Continues gossip at a neighbour's step, with its model and optimizer state."""
        step, arrays = self._neighbors.skip_ahead(neighbor, replicas.to_arrays(self._state))
        self._skip_to(step, replicas.from_arrays(arrays, self._state))

    def _regroup(self, group: Group) -> None:
        # Sites agree on their last exchange, and each takes the local steps after it at its own pace.
        done, local_steps = self._progress.step, self._task.step.network.local_steps
        own_step = done - done % local_steps if self._has_state else START
        checksum = replicas.checksum(self._state)
        offers = group.form(own_step, checksum, self._released, self._task.is_private)
        if not self._knows_released or (self._is_restarted and not self._has_state):
            # The earlier process was at most one exchange ahead of the sites in its group.
            others = max(max(offer.released, offer.step) for offer in offers.values())
            self._released, self._knows_released = others + local_steps, True
        leader = leader_of(offers)
        step = offers[leader].step
        if step != START:
            state = replicas.follow(group, offers, leader, self._state)
            self._task.step.copies = self._task.step.zero_copies()
            if step != own_step:
                self._log.note(f"Received the model and optimizer state of step {step}.")
                memory = state.memory._replace(fresh=jnp.asarray(step == 0))
                self._skip_to(step, state._replace(memory=memory))
            elif state is not self._state:
                self._record_restoration(done)
                self._advance(state, self._progress)
        group.join(offers[leader])

    def _skip_to(self, step: int, state: TrainState) -> None:
        progress = self._progress
        if step != progress.step:
            progress = self._task.skip_to(step, progress)
        self._advance(state._replace(step=jnp.int32(step)), progress)
        if self._task.is_private:
            self._save()

    def _fetch_result(self, neighbor: int) -> None:
        """Ends the run with the consensus model and the report of a neighbour that has finished."""
        task, neighbors = self._task, self._neighbors
        like, structure = jax.tree.flatten(task.models(self._state))
        result = ending.fetch_result(neighbors, neighbor, [np.asarray(x)[0] for x in like])
        neighbors.record.skipped.append([min(self._progress.step + 1, task.steps), task.steps])
        self._notes.report, self._notes.result_from = result.report, neighbors.links[neighbor].name
        self._consensus = jax.tree.unflatten(structure, result.model)
        state, progress = task.adopt(self._consensus, result.metrics, self._state, self._progress)
        self._advance(state._replace(step=jnp.int32(task.steps)), progress)

    def _record_restoration(self, step: int) -> None:
        self._neighbors.record.restorations += 1
        text = f"The model differed from a neighbour's, and was restored from it after step {step}."
        if self._neighbors.record.restorations == 1:
            self._log.note(f"{text} This is normal with different processors, or after a failure.")
        else:
            self._log.write(text)

    # Checkpoints.

    def _connect(self, is_restored: bool) -> None:
        """Restores the links, and tells the neighbours that this site is ready."""
        task, neighbors, step = self._task, self._neighbors, self._progress.step
        logs = self._restore() if is_restored else {}
        first = step if is_restored else START
        view = self._group.membership.view if self._group else 0
        for neighbor, link in neighbors.links.items():
            link.start(first, *logs.get(neighbor, (Key(first, REJOIN), [])), view)
            if not self._knows_released:
                # The earlier process may have received one more exchange, which must not be repeated.
                link.last_step_received = step + task.step.network.local_steps
        if self._is_restarted:  # A private run saves after every step, so only one was under way.
            self._released = max(step, self._notes.released)
        averages = any(x.needs_all_sites for requests in task.step.requests for x in requests)
        may_continue = task.tolerates_loss and not averages
        if step < task.steps and not may_continue:
            self._check_exact_continuation()
        # Connected sites are at most one exchange apart per edge. Random exchanges need the margin.
        catch_up_steps = 4 * len(neighbors.graph) * task.step.network.local_steps
        rejoining = Rejoining(task.steps, catch_up_steps, lambda: replicas.to_arrays(self._state))
        self._may_rejoin = may_continue and not neighbors.stops_together
        neighbors.start(task.shared, rejoining if self._may_rejoin else None)
        if is_restored:
            neighbors.announce_checkpoint(step)

    def _restore(self) -> Mapping[int, Log]:
        """Reads everything in the checkpoint besides the state, and returns the logs."""
        step = self._task.step
        like = step.zero_copies()[self._site]
        self._notes, copies, logs, _ = self._saved.read_link_state(self._progress.step, like)
        step.copies = None if copies is None else {self._site: copies}
        self._task.scores = self._notes.scores
        self._neighbors.record = absences.Record(**self._notes.absences)
        self._advance(self._state, self._progress)
        if self._group is None:
            return logs
        self._group.restore(self._notes.group)
        return logs if self._group.is_formed else {}

    def _check_exact_continuation(self) -> None:
        """Checks a restart of a method that does not tolerate dropped messages."""
        if self._notes.result_from:
            raise ValueError(
                "This site missed the end of the run and has only its consensus model, from which this "
                "method cannot continue. Keep the original length of the run, or start a new run."
            )
        if not self._knows_released and self._group is None:
            self._log.note(
                "warning: A private step cannot be repeated exactly. If this site was interrupted in "
                "the middle of one, it and its neighbours now disagree about one message, which this "
                "method does not correct. The privacy guarantee is not affected."
            )

    def _save(self, is_leaving: bool = False) -> int:
        """Saves the last completed step unless it is saved, and returns that step."""
        if self._latest is None:
            return 0
        state, progress, copies = self._latest
        step, saved, began = progress.step, self._saved, time.monotonic()
        if saved.has_intact(step):
            return step
        saved.link_state = self._link_state(step, copies, is_leaving or self._neighbors.stop() != 0)
        saved.save(state, progress)
        if saved.has_intact(step):  # This waits for the disk. A diverged state is not saved.
            seconds = time.monotonic() - began
            if self._group is None or self._group.is_formed:
                self._neighbors.announce_checkpoint(step)
            self._timer.record(seconds, self._received())
            self._log.write(f"Saved the checkpoint of step {step} in {seconds:.2f} s.")
        return step

    def _link_state(self, step: int, copies: Any, is_leaving: bool) -> LinkState:
        notes = dataclasses.replace(
            self._notes,
            absences=dataclasses.asdict(self._neighbors.record),
            scores=self._task.scores,
            traffic=self._measured_bytes(),
            run_id=self._run_id,
            released=self._released,
            keeps_scores=self._task.keeps_scores,
            group=self._group.to_notes(step) if self._group else {},
        )
        if step == self._task.steps:
            return LinkState(notes, copies and copies[self._site], {}, self._consensus)
        links = self._neighbors.links
        logs = {neighbor: link.logged() for neighbor, link in links.items() if not link.is_dropped}
        if self._may_rejoin and not is_leaving:
            logs = {neighbor: shorten(log, step) for neighbor, log in logs.items()}
        return LinkState(notes, copies and copies[self._site], logs)

    def _received(self) -> int:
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
