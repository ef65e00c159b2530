"""Decides when a real site saves a checkpoint that no epoch or signal asks for."""

import os
import time

# A neighbour keeps its messages in memory until this site saves, so many of them make a save due.
MANY_BYTES = 128 << 20

# A save is put off until training has run this many times as long as the last one took. The margin
# over 9 keeps checkpoints below a tenth of the time although their durations vary.
_TRAINING_PER_CHECKPOINT = 12

# Estimates the duration of the first checkpoint, including its checksums.
_BYTES_PER_SECOND = 100e6


class CheckpointTimer:
    """Spaces checkpoints so that they take at most a tenth of the time, as far as memory allows.

    Args:
      minutes: The usual time between checkpoints; 0 for none.
      size_bytes: The approximate size of a checkpoint.
    """

    def __init__(self, minutes: float, size_bytes: int) -> None:
        self._interval_seconds = 60 * minutes
        self._cost_seconds = size_bytes / _BYTES_PER_SECOND
        self._saved_at, self._received_at_save = time.monotonic(), 0
        # A site receives about as much as it has to keep for its neighbours.
        self._max_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 4

    def is_due(self, received_bytes: int) -> bool:
        """Whether to save now, given the bytes that the site has received since it started."""
        seconds = time.monotonic() - self._saved_at
        unsaved_bytes = received_bytes - self._received_at_save
        is_wanted = 0 < self._interval_seconds <= seconds or unsaved_bytes > MANY_BYTES
        is_affordable = seconds >= _TRAINING_PER_CHECKPOINT * self._cost_seconds
        return (is_wanted and is_affordable) or unsaved_bytes > self._max_bytes

    def record(self, cost_seconds: float, received_bytes: int) -> None:
        """Records a checkpoint that has just been saved."""
        self._cost_seconds = cost_seconds
        self._saved_at, self._received_at_save = time.monotonic(), received_bytes
