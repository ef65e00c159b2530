"""Decides when a site tells its operator that it is waiting."""

import enum
import time
from collections.abc import Collection

from ccl_jax.sites._transport.link import Link

# A wait is reported after this long, again if a link changes, and otherwise at this interval.
_FIRST_NOTE_SECONDS, _NOTE_INTERVAL_SECONDS = 15, 600


class _LinkState(enum.Enum):
    CONNECTED = enum.auto()
    SILENT = enum.auto()
    DISCONNECTED = enum.auto()


class WaitTimer:
    """Spaces the notes on a wait for some links."""

    def __init__(self, links: Collection[Link]) -> None:
        self._links = links
        self._noted_at = 0.0
        self._noted_states: list[_LinkState] | None = None

    def begin(self) -> None:
        """Starts a new wait."""
        self._noted_at, self._noted_states = time.monotonic(), None

    def is_time_for_note(self) -> bool:
        """Whether the wait has lasted long enough to be reported, or its last report is out of date."""
        states = [_state_of(link) for link in self._links]
        seconds = _NOTE_INTERVAL_SECONDS if states == self._noted_states else _FIRST_NOTE_SECONDS
        if time.monotonic() < self._noted_at + seconds:
            return False
        self._noted_at, self._noted_states = time.monotonic(), states
        return True


def is_silent(link: Link) -> bool:
    """Whether a neighbour is connected, but has stopped responding."""
    return _state_of(link) is _LinkState.SILENT


def _state_of(link: Link) -> _LinkState:
    if (connection := link.connection) is None:
        return _LinkState.DISCONNECTED
    return _LinkState.SILENT if connection.is_silent else _LinkState.CONNECTED
