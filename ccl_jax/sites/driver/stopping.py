"""Ends a run early at the same step at all sites, if any one of them asks for it.

The request is a control frame, so it precedes all later messages and adds none to a step. It names a
step that depends on those messages, and that no site can therefore complete before the request has
arrived. A site that was cut off can still learn of it too late, and then requests a later step.
"""

import jax.numpy as jnp

from ccl_jax.sites._transport.stop_requests import StopRequest
from ccl_jax.sites.driver.group import Group
from ccl_jax.sites.driver.neighbors import Neighbors
from ccl_jax.sites.driver.task import Task


class Stopping:
    """Keeps `task.steps` at the step that the sites have requested.

    Args:
      task: The task, whose `steps` are the planned ones.
      neighbors: The open links.
      first_step: The step of the checkpoint from which this process has started.

    Attributes:
      planned_steps: The length of the run without any request.
    """

    def __init__(self, task: Task, neighbors: Neighbors, first_step: int) -> None:
        self._task, self._neighbors, self._first_step = task, neighbors, first_step
        self._process = neighbors.process
        self.planned_steps = task.steps

    def send_request(self, done: int) -> None:
        """Sends the task's own request, if it has made one after `done` steps."""
        if not self._task.wants_to_stop:
            return
        # A site that repeats its steps is behind the others, which may be one exchange further still.
        ahead = self._neighbors.last_step_requested() + self._task.step.network.local_steps
        current = self._process.stop_requests.current
        self._process.request_stop(current.attempt if current else 0, self._safe(max(done, ahead)))
        self._task.wants_to_stop = False

    def follow(self, done: int) -> None:
        """Follows the current request, after `done` steps."""
        if (request := self._process.stop_requests.current) is None:
            return
        if request.step < done or request.step <= self._first_step:
            request = StopRequest(request.attempt + 1, self._safe(done))
            self._process.request_stop(*request)
        self._task.steps = self._neighbors.end_step = min(request.step, self.planned_steps)

    def to_notes(self, is_result: bool) -> dict[str, int]:
        """Returns the request for a checkpoint."""
        request = self._process.stop_requests.current
        if is_result and self._task.steps < self.planned_steps:
            request = StopRequest(request.attempt if request else 0, self._task.steps)
        return request._asdict() | {"planned_steps": self.planned_steps} if request else {}

    def restore(self, notes: dict[str, int], is_result: bool) -> None:
        """Restores the request of a checkpoint, unless the run has been extended since."""
        if notes.get("planned_steps") != self.planned_steps:
            return
        if is_result:
            self._task.steps = self._first_step
        else:
            self._process.request_stop(notes["attempt"], notes["step"])

    def _safe(self, done: int) -> int:
        """Returns the first step by which a request that is sent now has reached all sites."""
        network, sites = self._task.step.network, len(self._neighbors.graph)
        # A sum needs all sites. Gossip advances by at least one edge per cycle of the graph.
        is_group = isinstance(self._neighbors, Group)
        exchanges = 1 if is_group else max(1, sites - 1) * network.topology.rounds
        step = done
        while exchanges and step < self.planned_steps:
            exchanges -= bool(network.talks(jnp.int32(step)))
            step += 1
        return min(step, self.planned_steps)
