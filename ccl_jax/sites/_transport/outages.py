"""Measures how long a neighbour has held up training, for comparison with the patience."""

import time


class Outages:
    """The time that a neighbour has been away since it last did useful work.

    A new connection does not reset this time, because a site that fails after every start would then
    stall its neighbours forever. Outages add up. If the neighbour was restarted, the time between its
    outages counts too, because the work of the failed process is lost.

    Attributes:
      instance: The neighbour's process on the last connection.
    """

    def __init__(self) -> None:
        self.instance: int | None = None
        self._down_since: float | None = time.monotonic()
        self._first_down_at: float | None = self._down_since
        self._earlier_seconds = 0.0

    def connect(self, instance: int) -> None:
        """Ends an outage."""
        now = time.monotonic()
        if instance != self.instance and self._first_down_at is not None:
            self._earlier_seconds = now - self._first_down_at
        elif self._down_since is not None:
            self._earlier_seconds += now - self._down_since
        self.instance, self._down_since = instance, None

    def disconnect(self) -> None:
        """Begins an outage."""
        self._down_since = time.monotonic()
        if self._first_down_at is None:
            self._first_down_at = self._down_since

    def reset(self) -> None:
        """Forgets the time so far."""
        if self._down_since is not None:
            self._down_since = time.monotonic()
        self._first_down_at, self._earlier_seconds = self._down_since, 0.0

    @property
    def seconds_since_first(self) -> float:
        """The time since the first outage began, even if the neighbour is connected again."""
        return 0.0 if self._first_down_at is None else time.monotonic() - self._first_down_at

    def exceed(self, seconds: float) -> bool:
        """Whether the neighbour is away now, and has been away for more than `seconds` in total."""
        since = self._down_since
        return since is not None and self._earlier_seconds + time.monotonic() - since > seconds
