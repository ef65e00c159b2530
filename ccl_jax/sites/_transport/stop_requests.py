"""The step at which the sites end a run early, which they forward to each other."""

import threading
from collections.abc import Callable
from typing import NamedTuple

from ccl_jax.sites._transport.frames import Refused


class StopRequest(NamedTuple):
    """A request to end the run.

    Attributes:
      attempt: 0, or one more than that of a request that reached some site too late.
      step: The number of steps after which the run ends.
    """

    attempt: int
    step: int


class StopRequests:
    """The request that all sites follow: of the latest attempt, the one with the earliest step.

    Attributes:
      current: That request, or None.
    """

    def __init__(self) -> None:
        self.current: StopRequest | None = None
        self._lock = threading.Lock()

    def add(self, request: StopRequest, forward: Callable[[], None]) -> None:
        """Calls `forward` if the request replaces the current one."""
        if request.attempt < 0 or not 0 < request.step < 2**31:
            raise Refused("an invalid request to stop")
        # No thread may deliver later messages before the request is on its way to all neighbours.
        with self._lock:
            old = self.current
            if old is None or (request.attempt, -request.step) > (old.attempt, -old.step):
                self.current = request
                forward()
