"""Divides the time of a site's steps into parts, and reports them.

reading    The step waits for its batch. Reading ahead in the background is not counted.
computing  The training step, including the encoding and decoding of messages.
sending    The site waits for messages, up to the time that its slowest link takes.
waiting    It waits beyond that time, for other sites or their links.
other      Evaluation, checkpoints, logging and callbacks.

The first step of a process, and the first after a meeting, are not counted, because they include the
wait for other sites to start.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any

from ccl_jax._core import messages
from ccl_jax.sites._transport import timing
from ccl_jax.sites.driver import bottleneck, following
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.step.site_step import SiteStep

Summary = dict[str, Any]

_REPORT_SECONDS = 10

# The interval between progress lines doubles from the first value up to the second.
_FIRST_LINE_SECONDS, _LAST_LINE_SECONDS = 30, 600

_PARTS = ("reading", "computing", "other", "blocked")


class StepTimes:
    """The stopwatch of the training thread.

    Args:
      step: The site's step.
      batch_size: The length of its batches.
      group: Its group, whose members report their times on the board.
      remedies: The options that the advice may name.
      show: Receives the progress lines.
    """

    def __init__(
        self,
        step: SiteStep,
        batch_size: int,
        group: Group,
        remedies: bottleneck.Remedies,
        show: Callable[[str], None],
    ) -> None:
        self._step, self._batch_size, self._group = step, batch_size, group
        self._links, self._remedies, self._show = group.call.links.values(), remedies, show
        self._requests = [request for pause in step.requests for request in pause]
        self._totals = dict.fromkeys((*_PARTS, "steps"), 0.0)
        self._at_last_line = dict(self._totals)
        self._of_step: dict[str, float] = {}
        self._is_running = False
        self._lap_at, self._blocked_at_lap = time.monotonic(), 0.0
        self._line_interval = _FIRST_LINE_SECONDS
        self._next_line_at = self._lap_at + _FIRST_LINE_SECONDS
        self._next_report_at = self._lap_at

    def lap(self, part: str) -> None:
        """Assigns the time since the last call to a part, except for the wait for messages."""
        now = time.monotonic()
        total = sum(link.timer.blocked_seconds for link in self._links)
        blocked = total - self._blocked_at_lap
        self._of_step[part] = max(0.0, now - self._lap_at - blocked)
        self._of_step["blocked"] = self._of_step.get("blocked", 0.0) + blocked
        self._lap_at, self._blocked_at_lap = now, total

    def end_step(self, is_last: bool) -> None:
        """Counts a completed step, and sends or shows the times if that is due."""
        self.lap("other")
        of_step, self._of_step = self._of_step | {"steps": 1}, {}
        if not self._is_running:
            self.set_running(True)
            return
        self._totals = {name: total + of_step[name] for name, total in self._totals.items()}
        now = self._lap_at
        if is_last or now >= self._next_report_at:
            self._send_report()
            self._next_report_at = now + _REPORT_SECONDS
        recent = {name: total - self._at_last_line[name] for name, total in self._totals.items()}
        has_exchange = recent["steps"] >= self._step.network.local_steps
        if now >= self._next_line_at and has_exchange and not is_last:
            self._show(describe(self._summarize(recent)))
            self._line_interval = min(2 * self._line_interval, _LAST_LINE_SECONDS)
            self._at_last_line, self._next_line_at = self._totals, now + self._line_interval

    def set_running(self, is_running: bool) -> None:
        """Starts or stops the measurements. The end of a step also starts them."""
        self._is_running = is_running
        for link in self._links:
            link.timer.is_on = is_running

    def summary(self) -> Summary:
        """Returns the entries of summary.json; there are none if no step was counted."""
        return self._summarize(self._totals) if self._totals["steps"] else {}

    def _send_report(self) -> None:
        call, steps = self._group.call, int(self._totals["steps"])
        names = [request.name for request in self._requests]
        names += [f"masked {name}" for name in names]  # The messages of secure sums.
        names.append(following.MESSAGE)
        links = {link.name: list(link.measure(steps, names)) for link in self._links}
        parts = {part: round(self._totals[part] / steps, 6) for part in _PARTS}
        report = timing.Report(call.name, self._batch_size, links=links, **parts)
        call.board.publish(times=report._asdict())

    def _summarize(self, totals: Mapping[str, float]) -> Summary:
        step, call = self._step, self._group.call
        means = {name: totals[name] / totals["steps"] for name in _PARTS}
        # Only members count, so the advice never names a site or a link that has been dropped.
        names = call.connection.names
        reports = []
        for site, row in sorted(self._group.rows.items()):
            if (report := timing.read_report(row.times, names)) is not None:
                used = [names[neighbor] for neighbor in self._group.members[site]]
                links = {name: x for name, x in report.links.items() if name in used}
                reports.append(report._replace(links=links))
        has_sum = any(request.needs_all_sites for request in self._requests)
        times = bottleneck.link_times(reports, step.rounds, has_sum)
        own_link = max((x.seconds for x in times if call.name in x.sites), default=0.0)
        sending = min(means["blocked"], own_link)
        summary: Summary = {
            "step_seconds": {
                "reading": means["reading"],
                "computing": means["computing"],
                "sending": sending,
                "waiting": means["blocked"] - sending,
                "other": means["other"],
            }
        }
        if len(reports) > 1:
            found = bottleneck.find(reports, times, self._remedies)
            summary["bottleneck"] = found | {"message": messages.for_reader(found["message"])}
        return summary


def describe(summary: Mapping[str, Any]) -> str:
    """Returns a line on the parts of a step and a line on the bottleneck, as far as they are known."""
    lines = []
    if seconds := summary.get("step_seconds"):
        parts = ", ".join(f"{name} {bottleneck.duration(x)}" for name, x in seconds.items())
        lines.append(f"A step takes {bottleneck.duration(sum(seconds.values()))}: {parts}.")
    if "bottleneck" in summary:
        lines.append(summary["bottleneck"]["message"])
    return "\n".join(lines)
