"""The rule by which tuning selects one candidate for a method. It reads only validation runs.

1. All candidates run with the first seed. The best fraction `keep` of them, and at least two, advance
   to each further seed (successive halving).
2. A candidate that diverged or lacks the deciding metric with any seed is rejected. With a `margin`, so
   is every learning rate that is not at least this factor below all rates that diverged or collapsed.
3. With `extend`, the grid grows by one rate while its best rate is at an end, or all are rejected.
4. With `check_same_lr`, the methods that inherit the best rate also run with it. If one of them diverges
   or collapses, the rate is rejected and the selection is repeated.
"""

import dataclasses
import math
from collections.abc import Mapping
from statistics import fmean

from experiments.study._quantities import Quantity
from experiments.study.plan import Cell, Job, Study
from experiments.study.records import Record
from experiments.study.scores import chance_level, has_diverged, merit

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

# For a metric that is not a percentage, the lead is relative to the chance level. With two classes, this
# fraction equals the lead above.
_LEARNED_FRACTION_OF_CHANCE = 0.2

UNDEFINED = "the metric is undefined"
"""The reason for rejecting a candidate that has finished without a value of the deciding metric."""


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

    @property
    def lacks_metric(self) -> bool:
        """Whether tuning has failed, and the deciding metric was undefined in some of its runs."""
        return self.finished and not self.ranked and UNDEFINED in self.rejected.values()


def select(study: Study, known: Mapping[str, Record], method: str, cell: Cell) -> Selection:
    """Applies the rule as far as the records in `known` allow."""
    return _Selector(study, known, method, cell).select()


def _has_collapsed(quantity: Quantity, value: float, reference: float, level: float | None) -> bool:
    """Whether a run has lost most of the lead over chance of a reference run that has learned.

    `value` and `reference` are results of `merit`, and `level` is the chance level.
    """
    if level is None:
        return False
    level *= quantity.sign
    limit = level + _COLLAPSE_FRACTION_OF_LEAD * (reference - level)
    lead = _LEARNED_LEAD if quantity.is_share else _LEARNED_FRACTION_OF_CHANCE * abs(level)
    learned = level + lead
    if quantity.is_image_accuracy:
        limit = max(limit, COLLAPSE_FRACTION * reference)
        learned = min(learned, _LEARNED_MULTIPLE * level)
    return reference >= learned and value < limit


class _MissingRunsError(Exception):
    """The selection cannot continue until more runs have finished."""


class _Selector:
    def __init__(self, study: Study, known: Mapping[str, Record], method: str, cell: Cell) -> None:
        assert study.tune is not None
        self.study = study
        self.tune = study.tune
        self.quantity = study.quantity(study.metrics[0])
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
        selection = Selection(jobs, True, ranked, self.rejected)
        selection.next_rate = None if selection.lacks_metric else self._next_rate(ranked)
        return selection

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
                totals[label] += merit(record, self.quantity)
                if has_diverged(record):
                    self._reject_unstable(label, "diverged")
                elif record["summary"].get(self.quantity.key) is None:
                    self.rejected.setdefault(label, UNDEFINED)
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
            if any(map(has_diverged, records)):
                self._reject_unstable(label, "diverged", control)
            elif self._has_control_collapsed(label, records):
                self._reject_unstable(label, "collapsed", control)
        return label not in self.rejected

    def _has_control_collapsed(self, label: str, records: list[Record]) -> bool:
        """Compares the runs of a control with those of the candidate whose rate it inherits."""
        total = sum(merit(record, self.quantity) for record in records)
        if self.quantity.is_image_accuracy:
            return total < COLLAPSE_FRACTION * self.total_scores[label]
        levels = [x for record in records if (x := chance_level(record, self.quantity)) is not None]
        mean, reference = total / len(records), self.total_scores[label] / len(records)
        return _has_collapsed(self.quantity, mean, reference, fmean(levels) if levels else None)

    def _reject_collapsed(self) -> None:
        """Compares each run with the best one of at most its rate, because a low rate is only slow."""
        quantity = self.quantity
        for (label, seed), record in self.finished_runs.items():
            trial = self.candidates[label]
            reference = max(
                merit(other_record, quantity)
                for (other, other_seed), other_record in self.finished_runs.items()
                if self.candidates[other].get("option") == trial.get("option")
                and self.candidates[other]["lr"] <= trial["lr"]
                # The seed selects the validation examples, on which a loss depends strongly.
                and (other_seed == seed or quantity.is_image_accuracy)
            )
            level = chance_level(record, quantity)
            if _has_collapsed(quantity, merit(record, quantity), reference, level):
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
