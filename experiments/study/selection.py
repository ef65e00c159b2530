"""The rule by which tuning selects one candidate for a method. It reads only validation runs.

1. All candidates run with the first seed. The best fraction `keep` of them, and at least two, advance
   to each further seed (successive halving).
2. A candidate that diverged with any seed is rejected. With a `margin`, so is every learning rate that
   is not at least this factor below all rates that diverged or collapsed.
3. With `extend`, the grid grows by one rate while its best rate is at an end, or all are rejected.
4. With `check_same_lr`, the methods that inherit the best rate also run with it. If one of them diverges
   or collapses, the rate is rejected and the selection is repeated.
"""

import dataclasses
import math
from collections.abc import Mapping

from ccl_jax.runs.reporting import chance
from experiments.study.plan import Cell, Job, Study
from experiments.study.records import Record
from experiments.study.scores import classes, score

# An unstable run often ends near chance accuracy with finite losses. A method has collapsed if it has
# less than this fraction of the accuracy of the method whose rate it inherits.
COLLAPSE_FRACTION = 0.5

# With few classes, chance accuracy is above that fraction. A rate has therefore also collapsed if it
# keeps less than this fraction of a lower rate's lead over chance.
_COLLAPSE_FRACTION_OF_LEAD = 0.25

# Accuracies near chance differ by noise. A run has learned if it is this many points above chance, or,
# with many classes, has this multiple of chance accuracy.
_LEARNED_LEAD = 0.1
_LEARNED_MULTIPLE = 3


@dataclasses.dataclass
class Selection:
    """The state of tuning for one method at one grid point.

    Attributes:
      jobs: The runs that are required so far, finished or not.
      finished: Whether all of these runs have a record.
      ranked: The eligible candidates that ran with all seeds, best first. It is empty while runs are
        missing, and if all candidates were rejected.
      rejected: The reason for each rejected candidate.
      next_rate: The learning rate by which the grid must be extended, if any.
    """

    jobs: list[Job] = dataclasses.field(default_factory=list)
    finished: bool = False
    ranked: list[str] = dataclasses.field(default_factory=list)
    rejected: dict[str, str] = dataclasses.field(default_factory=dict)
    next_rate: float | None = None


def select(study: Study, known: Mapping[str, Record], method: str, cell: Cell) -> Selection:
    """Applies the rule as far as the records in `known` allow."""
    return _Selector(study, known, method, cell).select()


def _has_collapsed(accuracy: float, reference: float, chance_level: float) -> bool:
    """Whether a run has lost most of the accuracy of a reference run that has learned."""
    if reference < min(chance_level + _LEARNED_LEAD, _LEARNED_MULTIPLE * chance_level):
        return False
    near_chance = chance_level + _COLLAPSE_FRACTION_OF_LEAD * (reference - chance_level)
    return accuracy < max(COLLAPSE_FRACTION * reference, near_chance)


class _MissingRunsError(Exception):
    """The selection cannot continue until more runs have finished."""


class _Selector:
    def __init__(self, study: Study, known: Mapping[str, Record], method: str, cell: Cell) -> None:
        assert study.tune is not None
        self.study = study
        self.tune = study.tune
        self.known = known
        self.method = method
        self.cell = cell
        self.candidates = study.candidates(method, cell)
        self.jobs: dict[tuple[str, str, int], Job] = {}
        self.rejected: dict[str, str] = {}
        self.total_scores: dict[str, float] = {}
        self.finished_runs: dict[tuple[str, int], Record] = {}

    def select(self) -> Selection:
        try:
            ranked = self._rank()
            while ranked and self._next_rate(ranked) is None and not self._passes_check(ranked[0]):
                ranked = self._rank()
        except _MissingRunsError:
            return Selection(list(self.jobs.values()), rejected=self.rejected)
        jobs = list(self.jobs.values())
        return Selection(jobs, True, ranked, self.rejected, self._next_rate(ranked))

    def _rank(self) -> list[str]:
        """Ranks the eligible candidates. If all finalists are rejected, the others compete again."""
        if len(self.tune.proposed.get((self.method, self.cell), [])) < self.tune.trials:
            self._records(self.method, list(self.candidates), self.tune.seeds[0])
            raise _MissingRunsError
        while eligible := [label for label in self.candidates if label not in self.rejected]:
            if ranked := [label for label in self._halve(eligible) if label not in self.rejected]:
                return ranked
        return []

    def _halve(self, labels: list[str]) -> list[str]:
        totals = self.total_scores = dict.fromkeys(labels, 0.0)
        for index, seed in enumerate(self.tune.seeds):
            if index:
                labels = labels[: max(2, math.ceil(self.tune.keep * len(labels)))]
            for label, record in zip(labels, self._records(self.method, labels, seed), strict=True):
                totals[label] += score(record, self.study.metrics[0])
                if record["status"] == "diverged":
                    self._reject_unstable(label, "diverged")
                else:
                    self.finished_runs[label, seed] = record
            if self.tune.margin_counts_collapse:
                self._reject_collapsed()
            # A tie goes to the smaller learning rate.
            labels.sort(key=lambda x: (x in self.rejected, -totals[x], self.candidates[x]["lr"]))
        return labels

    def _passes_check(self, label: str) -> bool:
        """Runs the methods that inherit a candidate's rate, and rejects it if one of them fails."""
        for control in self.study.checked_controls(self.method):
            if not self.study.applies(control, self.cell):
                continue
            records = [self._records(control, [label], seed)[0] for seed in self.tune.seeds]
            total = sum(score(record, self.study.metrics[0]) for record in records)
            if any(record["status"] == "diverged" for record in records):
                self._reject_unstable(label, "diverged", control)
            elif total < COLLAPSE_FRACTION * self.total_scores[label]:
                self._reject_unstable(label, "collapsed", control)
        return label not in self.rejected

    def _reject_collapsed(self) -> None:
        """Compares each run with the best one of at most its rate, because a low rate is only slow."""
        metric = self.study.metrics[0]
        for (label, _), record in self.finished_runs.items():
            trial = self.candidates[label]
            reference = max(
                score(other_record, metric)
                for (other, _), other_record in self.finished_runs.items()
                if self.candidates[other].get("option") == trial.get("option")
                and self.candidates[other]["lr"] <= trial["lr"]
            )
            if _has_collapsed(score(record, metric), reference, chance.accuracy(classes(record))):
                self._reject_unstable(label, "collapsed")

    def _reject_unstable(self, label: str, failure: str, control: str = "") -> None:
        """Rejects a candidate that has "diverged" or "collapsed", and the rates within its margin."""
        self.rejected[label] = f"{control} {failure}".strip()
        if self.tune.margin is None or (
            failure == "collapsed" and not self.tune.margin_counts_collapse
        ):
            return
        unstable = self.candidates[label]
        # Rates have six significant digits; without rounding, 0.3 / 3 would be below 0.1.
        limit = float(f"{unstable['lr'] / self.tune.margin:.6g}")
        reason = f"not a factor of {self.tune.margin:g} below the {failure} rate {unstable['lr']:g}"
        for other, trial in self.candidates.items():
            if trial.get("option") == unstable.get("option") and trial["lr"] > limit:
                self.rejected.setdefault(other, reason)

    def _next_rate(self, ranked: list[str]) -> float | None:
        if len(self.tune.added.get((self.method, self.cell), ())) >= self.tune.extend:
            return None
        rates = sorted({trial["lr"] for trial in self.candidates.values()})
        best = self.candidates[ranked[0]]["lr"] if ranked else rates[0]
        neighbor = {rates[0]: rates[1], rates[-1]: rates[-2]}.get(best)
        return None if neighbor is None else float(f"{best * best / neighbor:.6g}")

    def _records(self, method: str, labels: list[str], seed: int) -> list[Record]:
        """Requires one run per candidate, and returns their records if all have finished."""
        jobs = {
            (method, x, seed): self.study.tuning_job(method, self.cell, x, seed) for x in labels
        }
        self.jobs |= jobs
        identities = [job.identity for job in jobs.values()]
        if any(identity not in self.known for identity in identities):
            raise _MissingRunsError
        return [self.known[identity] for identity in identities]
