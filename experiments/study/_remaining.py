"""Estimates how long the remaining runs of a study take.

Runs can differ widely in length. With a budget of modelled seconds, for example, a method takes many
more steps on a fast network than on a slow one.
"""

import collections
from collections.abc import Iterable
from statistics import fmean

from experiments.study import records, run_identity, scores
from experiments.study.plan import Job
from experiments.study.records import Record


class Remaining:
    """Expects a run to take as long as finished runs that differ only in the seed and the rate.

    Without such runs, it expects the mean of all finished runs.

    Attributes:
      finished: The number of runs that this process and its workers have finished.
    """

    def __init__(self, jobs: Iterable[Job]) -> None:
        self.finished = 0
        self._waiting = collections.Counter(map(_kind, jobs))
        self._durations: dict[str, list[float]] = {}
        self._total_seconds = 0.0

    def finish(self, job: Job, record: Record | None) -> None:
        """Removes a run from the remaining ones. Its record is None if another process has it."""
        kind = _kind(job)
        self._waiting[kind] -= 1
        if record is None:
            return
        seconds = records.measured_seconds(record)
        self.finished += 1
        self._total_seconds += seconds
        if not scores.has_diverged(record):
            self._durations.setdefault(kind, []).append(seconds)

    def seconds(self, elapsed_seconds: float) -> float:
        """Returns the remaining time. The elapsed time accounts for workers and for overheads."""
        if not self._total_seconds:
            return elapsed_seconds / self.finished * self._waiting.total()
        mean = self._total_seconds / self.finished
        work = sum(
            count * fmean(self._durations.get(kind, [mean]))
            for kind, count in self._waiting.items()
        )
        return elapsed_seconds * work / self._total_seconds


def _kind(job: Job) -> str:
    settings = run_identity.settings_of(job.config)
    return run_identity.identity_of(settings | {"seed": None, "lr": None})
