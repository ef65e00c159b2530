"""The training loop of a real site, which continues in the same way after every meeting.

The members return to the newest state that they have in common, and a site that lacks it copies a
neighbour's. They save their checkpoints after the same steps, so that such a state exists. If all sites
have the same state anyway, the newest one serves all of them, and each site saves when it likes.
"""

import contextlib
import math
import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import privacy
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.failures import Failure, Kind
from ccl_jax.sites.arrays._states import States
from ccl_jax.sites.arrays._task import ArrayTask
from ccl_jax.sites.driver import absences, balancing, points, replicas, step_times
from ccl_jax.sites.driver.call import Call
from ccl_jax.sites.driver.following import Following
from ccl_jax.sites.driver.meeting import Broken, Group
from ccl_jax.sites.driver.outcomes import Result
from ccl_jax.sites.driver.points import Offer, Point
from ccl_jax.sites.driver.step import collectives

# After a signal, the members have this long to reach a step that all of them can save.
_SIGNAL_SECONDS = 10.0
# The number of an example in such a late epoch still fits into 64 bits.
_EPOCH_OFFSETS = 1 << 28
# The messages that hold whole states or models.
_STATE_MESSAGES = ("state", "consensus model", "best model")
# The messages that are not finite after a gradient that an optimizer has skipped.
_GRADIENT_MESSAGES = ("gradients", "mean of all agents", "state")


class Training:
    """Advances a site's `States` together with its group, in a run that has begun.

    Args:
      task: The step, its data and its reports.
      group: The group.
      states: The site's states.
      signal: Returns the number of a signal that asks this site to stop, or 0.

    Attributes:
      times: The parts of the steps' time.
    """

    def __init__(
        self, task: ArrayTask, group: Group, states: States, signal: Callable[[], int]
    ) -> None:
        self._task, self._group, self._states, self._signal = task, group, states, signal
        self._call, self._notes = group.call, states.notes
        call, shapes = group.call, task.shapes
        # Each process draws a new salt, so an earlier one has written any other entry.
        self._is_restarted = call.roster[group.site]["salt"] != call.own.entry["salt"]
        self._following = Following(
            task.step, group, shapes, task.may_follow, task.checkpoint_steps
        )
        self._verifier = None
        if task.has_common_state:
            self._verifier = replicas.Verifier(
                task.step, group, shapes, task.planned_steps, task.models, self._note_restoration
            )
        followers = balancing.plan(call.roster, group.graph).sources
        remedies = task.remedies._replace(
            smaller_batch=not task.is_private,
            is_balanced=any("speed" in entry for entry in call.roster),
            followers=[call.connection.names[site] for site in followers],
        )
        show = call.log.note if task.shows_progress else call.log.write
        self.times = step_times.StepTimes(task.step, task.site_batch_size, group, remedies, show)
        self._furthest_step = 0
        self._checkpoint_steps = task.checkpoint_steps
        self._signalled_at: float | None = None
        self._reviewed_rows: Any = None

    def work(self, offers: Mapping[int, Offer]) -> Result:
        """Trains from a common state to the end of the run, unless the group is `Broken` first."""
        task, group, states = self._task, self._group, self._states
        self._align(offers)
        group.agree_on_masks()
        self.times.set_running(False)
        if not task.is_replaceable:
            self._call.stop = self._delayed_signal
        try:
            with contextlib.closing(task.items(states.step, self._epoch_offset())) as items:
                while states.step < task.steps:
                    self._take_step(next(items))
                    self._pause()
                    self.times.end_step(is_last=states.step >= task.steps)
        finally:
            self._call.stop = self._signal
            self._catch_up()
        return self._finish()

    def _align(self, offers: Mapping[int, Offer]) -> None:
        """Gives all members their states of one point."""
        task, group, states, notes = self._task, self._group, self._states, self._notes
        point, leader, lacking = points.choose(offers, task.is_replaceable, task.round_steps)
        if self._is_restarted:
            # The disk may be lost or outdated, but no process gets far ahead of the other sites.
            others = max(x.released for site, x in offers.items() if site != group.site)
            notes.released = max(notes.released, self._horizon(others + 1) - 1)
            self._is_restarted = False
        is_lacking = group.site in lacking
        state, progress = states.read(points.START if is_lacking else point)
        is_finite = all(np.isfinite(x).all() for x in replicas.to_arrays(state))
        group.tolerates = lambda name: (
            (name in _STATE_MESSAGES and not is_finite)
            or (name in _GRADIENT_MESSAGES and task.skips_non_finite())
        )
        if lacking:
            state = replicas.copy_state(group, leader, lacking, state)
        if is_lacking:
            memory = state.memory._replace(fresh=jnp.asarray(False))
            state = state._replace(step=jnp.int32(point.step), memory=memory)
            progress = states.progress._replace(step=point.step)
            self._call.log.note(f"Received the model and optimizer state of step {point.step}.")
        history = absences.continued(offers[leader].history, point.step, group.graph, group.members)
        notes.history, notes.has_common = history, any(x.has_common for x in offers.values())
        notes.stop_at = min(filter(None, (x.stop_at for x in offers.values())), default=0)
        if 0 < notes.stop_at < point.step:  # The request has reached some site too late.
            notes.stop_at = self._horizon(point.step)
        task.steps = notes.stop_at or task.planned_steps
        if not task.is_replaceable:
            intervals = filter(None, (x.checkpoint_steps for x in offers.values()))
            rounds = math.ceil(min(intervals, default=0) / task.round_steps)
            self._checkpoint_steps = rounds * task.round_steps
        states.continue_from(point, state, progress)
        task.continue_after(point.step)
        task.step.copies = None if point.step else task.step.zero_copies()
        self._describe_group(point.step)

    def _describe_group(self, step: int) -> None:
        group, log = self._group, self._call.log
        names = self._call.connection.names
        if absent := [name for site, name in enumerate(names) if site not in group.members]:
            log.note(f"warning: Continuing without {', '.join(absent)} after step {step}.")
        elif not group.is_whole:
            log.note(f"warning: Continuing without some links after step {step}.")
        elif step or self._furthest_step:
            log.note(f"Continuing with all sites after step {step}.")

    def _epoch_offset(self) -> int:
        """Returns the number of epochs by which the members move on in the order of their examples.

        A step may be repeated without a site. With the same batches, the difference of the two secure
        totals would be that site's gradient. Each set of members therefore has batches of its own. A
        private step that is repeated has no data, and new noise.
        """
        group = self._group
        if not group.is_secure or group.has_all_sites or self._task.is_private:
            return 0
        absent = sorted(group.graph.nodes - group.members.nodes)
        return 1 + int(frames.checksum(absent), 16) % _EPOCH_OFFSETS

    def _take_step(self, item: Any) -> None:
        task, states, notes, began = self._task, self._states, self._notes, time.perf_counter()
        step = states.step
        self.times.lap("reading")
        self._call.poll()
        for link in self._call.links.values():
            link.step = step
        # New noise on the same data would spend the budget of a step twice.
        if task.is_private and step <= notes.released:
            item = privacy.without_data(item)
        elif task.is_private:
            self._call.recording.add_private_step(remaining=task.steps - step)
        notes.released = max(notes.released, step)
        if self._verifier is not None and self._has_exchange(step):
            self._verifier.before_exchange(states.state)
            state, metrics = self._following.take_step(states.state, item, step, task.steps)
            state = self._verifier.after_exchange(state)
        else:
            state, metrics = task.step(states.state, item)
        jax.block_until_ready(state.params)
        self.times.lap("computing")
        progress = task.after_step(state, metrics, states.progress, time.perf_counter() - began)
        states.advance(Point(step + 1, self._group.view), state, progress)
        if states.step > self._furthest_step:
            self._furthest_step = states.step
            self._group.note_progress()
        task.notify(state, metrics)

    def _pause(self) -> None:
        """Makes this site's requests after a step, and follows those of all members."""
        task, states, notes = self._task, self._states, self._notes
        step, wants_to_stop = states.step, task.wants_to_stop and not notes.stop_at
        if wants_to_stop:
            self._call.board.publish(stop_at=self._horizon(step))
        task.wants_to_stop, rows = False, self._group.rows.values()
        notes.stop_at = min(filter(None, [notes.stop_at, *(x.stop_at for x in rows)]), default=0)
        task.steps = min(notes.stop_at or task.planned_steps, task.planned_steps)
        if step > task.steps:
            raise Broken
        if step == task.steps:
            return
        is_due = states.is_due(task.checkpoint_minutes)
        if not any(row.meet_at for row in rows) and (self._signal() or self._could_grow()):
            self._call.board.publish(meet_at=self._horizon(step))
        elif is_due and not task.is_replaceable and all(row.save_at < step for row in rows):
            self._call.board.publish(save_at=self._horizon(step))
        must_meet = any(0 < row.meet_at <= step for row in rows)
        is_requested = must_meet or wants_to_stop or any(row.save_at == step for row in rows)
        every = 1 if task.is_private else self._checkpoint_steps
        if is_requested or (every and step % every == 0) or (is_due and task.is_replaceable):
            self._catch_up()
            states.save()
        if must_meet:
            raise Broken

    def _finish(self) -> Result:
        task, group, states = self._task, self._group, self._states
        self.times.set_running(False)
        if self._verifier is not None:
            states.state = self._verifier.at_end(states.state)
        if not task.is_replaceable:  # A site that misses the end then still has its own model.
            states.save()
        self._call.poll()
        consensus, distance = task.finish(states.state)
        restorations = collectives.gather(
            group,
            "final report",
            self._notes.restorations,
            lambda x: type(x) is int,
            group.of_steps,
        )
        names = self._call.connection.names
        report = absences.report(self._notes.history, restorations, group.graph, names, task.steps)
        facts = {"point": list(states.point), "report": report, "consensus_distance": distance}
        return Result(self._call.roster, facts, jax.tree.leaves(consensus))

    def _horizon(self, done: int) -> int:
        """Returns the first step that no member can complete without a message that is sent now."""
        network, step = self._task.step.network, done
        # A sum needs all sites. Gossip advances by at least one edge per cycle of the graph.
        hops = (len(self._group.graph) - 1) * network.topology.rounds
        exchanges = 1 if self._task.has_common_state else hops
        while exchanges and step < self._task.planned_steps:
            exchanges -= bool(network.talks(jnp.int32(step)))
            step += 1
        return step

    def _has_exchange(self, step: int) -> bool:
        """With a common state, the last step has an exact average even if it would be a local step."""
        task = self._task
        return step + 1 == task.planned_steps or (step + 1) % task.round_steps == 0

    def _could_grow(self) -> bool:
        rows, self._reviewed_rows = self._reviewed_rows, self._call.board.rows
        return rows is not self._reviewed_rows and self._group.could_grow()

    def _delayed_signal(self) -> int:
        if signal := self._signal():
            self._signalled_at = self._signalled_at or time.monotonic()
            return signal if time.monotonic() - self._signalled_at > _SIGNAL_SECONDS else 0
        return 0

    def _catch_up(self) -> None:
        """Computes the updates of the optimizer that a follower has skipped."""
        self._states.state = self._following.catch_up(self._states.state)

    def _note_restoration(self, step: int) -> None:
        self._notes.restorations += 1
        text = f"The model differed from a neighbour's, and was restored from it after step {step}."
        if self._notes.restorations == 1:
            self._call.log.note(f"{text} This is normal with different processors.")
        else:
            self._call.log.write(text)


def check_states(task: ArrayTask, call: Call, offers: Mapping[int, Offer]) -> None:
    """Refuses the run at all members if their states do not fit together, before any is changed."""
    for site in points.choose(offers, task.is_replaceable, task.round_steps).lacking:
        name = call.connection.names[site]
        is_old = any(view < 0 for _, view in offers[site].points)
        if is_old and not task.is_replaceable:
            problem = (
                "An earlier release of ccl_jax has saved this run at different steps at different "
                "sites, so it cannot continue exactly. Finish it with that release, or start a new run "
                "from its model with --init_from and a new --workdir at every site."
            )
            call.leave(Failure(name, problem, Kind.REFUSAL))
        if not task.may_drop_sites:
            problem = (
                f"{name} has lost its last checkpoint or has missed the end of the run, and this method "
                "cannot continue without its state. Restore its run directory, or start a new run with "
                "a new --workdir at every site."
            )
            call.leave(Failure(name, problem, Kind.REFUSAL))
