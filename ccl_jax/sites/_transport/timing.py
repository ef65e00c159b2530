"""Measures a link, and describes the times that a site reports. Training never depends on either.

In some steps, a PING frame follows each message. The neighbour's connection thread
answers with a PONG, even while that site computes. This separates a slow link from a slow neighbour, and
needs no common clock.
"""

import collections
import dataclasses
import math
import time
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from ccl_jax.sites._transport import frames

# A timed message takes three frames instead of one, so timed steps are at least this far apart.
_SAMPLE_INTERVAL_SECONDS, _SAMPLE_INTERVAL_STEPS = 1.0, 10
_KEPT_SAMPLES = 100

# Messages below this share of the largest recent one, such as checksums, are not timed. Their time is
# mostly overhead, and says little about the link's rate.
_SMALL_SHARE = 0.1


@dataclasses.dataclass
class _Sample:
    """The timed messages of one step: their bytes, and the seconds that they took beyond latency."""

    size: int = 0
    seconds: float = 0.0
    unconfirmed: int = 0


class LinkReport(NamedTuple):
    """The mean seconds per step of one direction of a link.

    Attributes:
      transmission: The time for the bytes of all messages.
      latency: The time for one hop in each step that has messages.
      outside_steps: The part of `transmission` for messages that training steps do not send.
    """

    transmission: float = 0.0
    latency: float = 0.0
    outside_steps: float = 0.0


class LinkTimer:
    """The times of one link. Callers hold the link's lock.

    Attributes:
      is_on: Whether messages are timed.
      blocked_seconds: The total time for which training has waited for this link's messages.
    """

    def __init__(self) -> None:
        self.is_on = False
        self.blocked_seconds = 0.0
        self._samples: collections.deque[_Sample] = collections.deque(maxlen=_KEPT_SAMPLES)
        self._pings: collections.deque[tuple[float, _Sample | None]] = collections.deque()
        self._sample: _Sample | None = None
        self._step: int | None = None
        self._is_due = False
        self._steps_with_messages = self._next_sample_step = 0
        self._bytes_by_name: collections.Counter[str] = collections.Counter()
        self._largest_of_steps = collections.deque([0], maxlen=2)
        self._began_at: float | None = None
        self._paused_at: float | None = None
        self._next_sample_at = self._last_pong_at = -math.inf
        self._round_trip_seconds = math.inf

    def connect(self) -> None:
        """Forgets the pings of the previous connection."""
        self._pings.clear()
        self._began_at = None

    def begin_message(self, step: int, name: str, size: int) -> None:
        """Records that a message starts to leave."""
        now, largest = time.monotonic(), self._largest_of_steps
        if step != self._step:
            self._step, self._sample = step, None
            self._steps_with_messages += self.is_on
            has_waited = self._steps_with_messages >= self._next_sample_step
            self._is_due = has_waited and now >= self._next_sample_at
            largest.append(0)
        largest[-1] = max(largest[-1], size)
        self._bytes_by_name[name] += size * self.is_on
        if not (self.is_on and self._is_due) or size < _SMALL_SHARE * max(largest):
            return
        if self._sample is None:
            self._sample, self._next_sample_at = _Sample(), now + _SAMPLE_INTERVAL_SECONDS
            self._next_sample_step = self._steps_with_messages + _SAMPLE_INTERVAL_STEPS
            self._samples.append(self._sample)
        self._sample.unconfirmed += 1
        self._sample.size += size
        self._began_at = now

    def set_paused(self, is_paused: bool) -> None:
        """Excludes the time in which a message is held back because the neighbour does not read."""
        now = time.monotonic()
        if self._paused_at is not None and self._began_at is not None:
            self._began_at += now - self._paused_at
        self._paused_at = now if is_paused else None

    def end_message(self) -> bool:
        """Records that the current message has left, and returns whether a PING must follow."""
        began_at, self._began_at = self._began_at, None
        if began_at is not None:
            self._pings.append((began_at, self._sample))
        return began_at is not None

    def ping(self) -> None:
        """Records a PING without a message, which measures the latency."""
        self._pings.append((time.monotonic(), None))

    def pong(self) -> None:
        """Records the answer to the oldest PING."""
        if not self._pings:
            return
        now, (began_at, sample) = time.monotonic(), self._pings.popleft()
        self._round_trip_seconds = min(self._round_trip_seconds, now - began_at)
        if sample is not None:
            sample.seconds += now - max(began_at + self._round_trip_seconds, self._last_pong_at)
            sample.unconfirmed -= 1
            self._last_pong_at = now

    def per_step(self, steps: int, step_names: Iterable[str]) -> LinkReport:
        """Applies the measured rate to all messages, given the names of those of a training step."""
        samples = [sample for sample in self._samples if not sample.unconfirmed]
        if not samples:
            return LinkReport()
        seconds_per_byte = sum(x.seconds for x in samples) / sum(x.size for x in samples)
        all_bytes = self._bytes_by_name.total()
        step_bytes = sum(self._bytes_by_name[name] for name in set(step_names))
        seconds = (
            all_bytes * seconds_per_byte,
            min(steps, self._steps_with_messages) * self._round_trip_seconds / 2,
            (all_bytes - step_bytes) * seconds_per_byte,
        )
        return LinkReport(*(round(x / steps, 6) for x in seconds))


class Report(NamedTuple):
    """The times of a site, as mean seconds per step since its process started.

    Attributes:
      site: The name of the site.
      batch_size: The length of its batches.
      reading: The time for which a step has waited for its batch.
      computing: The time of the training step, without waiting for messages.
      other: The time for evaluation, checkpoints, logging and callbacks.
      blocked: The time for which it has waited for messages.
      links: The values of a `LinkReport` for each neighbour, by name.
    """

    site: str
    batch_size: int
    reading: float
    computing: float
    other: float
    blocked: float
    links: dict[str, list[float]]

    @property
    def work(self) -> float:
        """The time of a step at this site if it never had to wait for a message."""
        return self.reading + self.computing + self.other


def read_report(fields: Any, names: Collection[str]) -> Report | None:
    """Returns the report that one of the sites with these names has sent; None if it is invalid."""
    types = dict(zip(Report._fields, (str, int, float, float, float, float, dict), strict=True))
    if not frames.has_fields(fields, types):
        return None
    report = Report(**fields)
    is_valid = (
        all(name in names for name in (report.site, *report.links))
        and 0 < report.batch_size < 2**31
        and _are_seconds([report.reading, report.computing, report.other, report.blocked], 4)
        and all(_are_seconds(seconds, 3) for seconds in report.links.values())
    )
    return report if is_valid else None


def _are_seconds(values: Any, count: int) -> bool:
    has_length = isinstance(values, list) and len(values) == count
    return has_length and all(type(x) is float and 0 <= x < 1e9 for x in values)
