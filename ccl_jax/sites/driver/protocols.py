"""The two protocols by which sites take steps together and recover from failures.

With both, a restarted site first tries to repeat its steps from its neighbours' logs.

  LinkProtocol   treats each link separately. If the method tolerates dropped messages, a site that is
                 far behind takes a neighbour's state. Any other method waits.
  GroupProtocol  serves methods that keep the same state at all sites. After a failure, the connected
                 sites form a new group and continue from their most advanced state.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax.sites.driver import replicas
from ccl_jax.sites.driver.checkpoints import Log
from ccl_jax.sites.driver.following import Following
from ccl_jax.sites.driver.group import Group, Regroup, leader_of
from ccl_jax.sites.driver.neighbors import START, Behind, Neighbors
from ccl_jax.sites.driver.position import Position
from ccl_jax.sites.driver.private_steps import ReleasedSteps
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step.site_step import is_donated
from ccl_jax.sites.driver.task import PyTree, Summary, Task
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

# A short log lets a restarted site repeat the steps of a small model, so that its metrics have no gap.
_SHORT_LOG_BYTES = 16 << 20
_STEP_OVERHEAD_BYTES = 2 << 10


class LinkProtocol:
    """The protocol of gossip methods.

    Args:
      task: The task.
      neighbors: The open links.
      position: The site's position, which a recovery advances.
      released: The site's private steps.

    Attributes:
      needs_whole_logs: Whether neighbours keep all messages since this site's last checkpoint.
    """

    def __init__(
        self, task: Task, neighbors: Neighbors, position: Position, released: ReleasedSteps
    ) -> None:
        self._task, self._neighbors = task, neighbors
        self._position, self._released = position, released
        self.needs_whole_logs = True

    def attempt(self, train: Callable[[], None]) -> None:
        """Calls `train`. If a failure interrupts it, the next attempt can continue."""
        try:
            self._learn_released_steps()
            train()
        except Behind as behind:
            state = self._position.state
            step, arrays = self._neighbors.skip_ahead(behind.neighbor, replicas.to_arrays(state))
            # The neighbour may have offered its state in the middle of the step before.
            self._position.skip_to(
                step, self._position.recount(replicas.from_arrays(arrays, state), step)
            )

    def take_step(self, item: PyTree) -> tuple[TrainState, StepMetrics]:
        """Computes the step after the current position."""
        task, step, state = self._task, self._position.step, self._position.state
        return task.step(task.step.expendable(state) if self._may_abandon(step) else state, item)

    def check_step(self) -> None:
        """Raises the exception of a failure that came too late to abandon the last step."""

    def catch_up(self) -> None:
        """Computes any parts of the position's state that the steps have omitted."""

    def before_result(self) -> str:
        """Prepares the final state, and returns a checksum that must be equal at all sites."""
        return ""

    def check_result(self, report: Summary) -> None:
        """Raises the protocol's exception if the end must be repeated."""

    def notes(self, step: int) -> dict[str, Any]:
        """Returns the protocol's state for the checkpoint of a step."""
        return {}

    def restore(self, notes: Mapping[str, Any], logs: Mapping[int, Log]) -> Mapping[int, Log]:
        """Continues from the `notes` of a checkpoint, and returns those logs that are still valid."""
        return logs

    @property
    def view(self) -> int:
        """The view to which the messages of the current position belong."""
        return 0

    @property
    def can_repeat(self) -> bool:
        """Whether a checkpoint of the current position could continue from the neighbours' logs."""
        return True

    @property
    def epoch_offset(self) -> int:
        """The argument of `Task.items`."""
        return 0

    def _may_abandon(self, step: int) -> bool:
        """Whether the current state is needed if something fails after the next one is computed."""
        return step + 1 == self._task.steps or self._task.needs_state(step)

    def _learn_released_steps(self) -> None:
        if not self._released.is_known:
            self._released.learn(self._neighbors.last_step_heard())


class GroupProtocol(LinkProtocol):
    """The protocol of exact averages. `LinkProtocol` documents the methods and other arguments.

    Args:
      log: The site's log.
      is_restarted: Whether an earlier process of this site has taken part in the run.
    """

    def __init__(
        self,
        task: Task,
        group: Group,
        position: Position,
        released: ReleasedSteps,
        log: SiteLog,
        is_restarted: bool,
    ) -> None:
        super().__init__(task, group, position, released)
        self._group, self._log, self._is_restarted = group, log, is_restarted
        self._verifier = replicas.Verifier(task, group, position.state, self._record_restoration)
        self._following = Following(task, group, position, log.note)
        self._may_have_repeated = is_restarted
        self._late_failure: Exception | None = None
        self.needs_whole_logs = not replicas.is_replaceable(position.state)
        step_bytes = sum(x.nbytes for x in jax.tree.leaves(position.state.params))
        self._logged_steps = max(1, _SHORT_LOG_BYTES // (step_bytes + _STEP_OVERHEAD_BYTES))
        if group.is_secure:  # A restarted site never repeats steps.
            self._logged_steps = 1

    def attempt(self, train: Callable[[], None]) -> None:
        try:
            if not self._group.is_formed:
                self._regroup()
            self._learn_released_steps()
            train()
        except Regroup:
            self._group.is_formed = False

    def take_step(self, item: PyTree) -> tuple[TrainState, StepMetrics]:
        step, membership = self._position.step, self._group.membership
        if not self._has_exchange(step):
            return super().take_step(item)
        # Before the first sum of a group, the messages that formed it may not have been sent yet.
        has_summed = step >= max(0, membership.first_step) + self._local_steps
        if has_summed and not self.needs_whole_logs:
            # The last sum needed all members, so none of them still waits for an earlier message.
            for link in self._group.links.values():
                link.forget_before(step - self._logged_steps)
        if membership.view and step < membership.first_step + self._local_steps:
            self._task.step.copies = None  # The first exchange of a new group requests them again.
        self._verifier.before_exchange(self._position.state, self._regroup_if_repeated)
        take_step = self._following.take_step if self._following.is_follower else super().take_step
        state, metrics = take_step(item)
        try:
            state = self._verifier.after_exchange(self._following.pass_on(state))
        except Exception as failure:
            if not is_donated(self._position.state):
                raise
            # The sum was complete, so a new group can continue from this state.
            self._group.is_formed, self._late_failure = False, failure
        self._group.complete_step()
        return state, metrics

    def check_step(self) -> None:
        failure, self._late_failure = self._late_failure, None
        if failure is not None:
            raise failure

    def catch_up(self) -> None:
        self._following.catch_up()

    def before_result(self) -> str:
        self.catch_up()
        if not self._has_exchange(self._task.steps - 1):
            return ""
        self._position.advance(self._verifier.at_end(self._position.state))
        return replicas.checksum(self._position.state)

    def check_result(self, report: Summary) -> None:
        if self._has_exchange(self._task.steps - 1) and report["sites_with_other_consensus"]:
            # A restarted site has computed other values, but the comparison came from the logs.
            raise Regroup

    def notes(self, step: int) -> dict[str, Any]:
        return self._group.to_notes(step)

    def restore(self, notes: Mapping[str, Any], logs: Mapping[int, Log]) -> Mapping[int, Log]:
        self._group.restore(notes)
        return logs if self._group.is_formed else {}

    @property
    def view(self) -> int:
        return self._group.membership.view

    @property
    def can_repeat(self) -> bool:
        return self._group.is_formed

    @property
    def epoch_offset(self) -> int:
        # A private step that is repeated has no data, and new noise.
        return 0 if self._task.is_private else self._group.epoch_offset

    @property
    def _local_steps(self) -> int:
        return self._task.step.network.local_steps

    def _may_abandon(self, step: int) -> bool:
        may_compare = self._has_exchange(step) and self._verifier.may_compare_after(step + 1)
        return super()._may_abandon(step) or (self.needs_whole_logs and may_compare)

    def _has_exchange(self, step: int) -> bool:
        is_last = self._task.ends_with_exchange and step + 1 == self._task.steps
        return is_last or (step + 1) % self._local_steps == 0

    def _regroup_if_repeated(self) -> None:
        if self._may_have_repeated:
            # A repeated step gave another sum, for example with other noise or another batch size. The
            # other sites may be many steps ahead, and would never take part in a restoration here.
            raise Regroup

    def _regroup(self) -> None:
        group, position, released = self._group, self._position, self._released
        self.catch_up()
        # Sites agree on their last exchange, and each takes the local steps after it at its own pace.
        done = position.step
        last_exchange = done if self._has_exchange(done - 1) else done - done % self._local_steps
        own_step = last_exchange if position.has_state else START
        checksum = replicas.checksum(position.state)
        offers = group.form(own_step, checksum, released.last, self._task.is_private)
        if not released.is_known or (self._is_restarted and not position.has_state):
            # The earlier process was at most one exchange ahead of the sites in its group.
            others = max(max(offer.released, offer.step) for offer in offers.values())
            released.learn(others + self._local_steps)
        leader = leader_of(offers)
        step = offers[leader].step
        if step != START:
            state = replicas.follow(group, offers, leader, position.state)
            self._task.step.copies = self._task.step.zero_copies()
            if step != own_step:
                self._log.note(f"Received the model and optimizer state of step {step}.")
                if self._local_steps > 1:  # The neighbour may have taken local steps since.
                    state = position.recount(state, step)
                memory = state.memory._replace(fresh=jnp.asarray(step == 0))
                position.skip_to(step, state._replace(memory=memory))
            elif state is not position.state:
                self._record_restoration(done)
                position.advance(state)
        group.join(offers[leader])
        self._may_have_repeated = False

    def _record_restoration(self, step: int) -> None:
        self._group.record.restorations += 1
        text = f"The model differed from a neighbour's, and was restored from it after step {step}."
        if self._group.record.restorations == 1:
            self._log.note(f"{text} This is normal with different processors, or after a failure.")
        else:
            self._log.write(text)
