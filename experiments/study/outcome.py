"""What came out of a study: its records by cell, method and seed, and what tables say of them."""

import functools
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.statistics import Difference, Spread
from experiments.study import _quantities, effects, records, scores
from experiments.study.plan import Cell, Job, Study
from experiments.study.records import Record
from experiments.study.timer import Assumptions, Timer, is_timed

# What a curve can be drawn against.
AXES = {
    "rounds": "communication rounds",
    "megabytes": "megabytes sent per agent",
    "seconds": "modelled seconds",
}
MOST_SHORT_ROWS = 8
"""Rows of the table that a page opens with."""
DIVERGED = "diverged (method, baseline)"

Table = tuple[list[str], list[list[str]]]
"""A head, and rows of as many cells."""


class Comparison(NamedTuple):
    """A method and what it is compared with: in one cell, or on average over several."""

    method: str
    cells: list[Cell]
    difference: Difference


class Reached(NamedTuple):
    """How many runs, of how many, reached a target, and when on average (NaN without any)."""

    seeds: int
    of: int
    mean: float


class Outcome:
    """Records of a study, by cell, method and seed; some may be missing.

    `link` has the speeds that replace those of the runs in the modelled time.
    """

    def __init__(
        self, study: Study, found: Sequence[tuple[Job, Record]], link: Assumptions | None = None
    ) -> None:
        self.study = study
        self.timer = Timer(found, link or Assumptions())
        self.metric = study.metrics[0]  # It decides.
        self.deciding = study.quantity(self.metric)
        found = scores.with_levels(study, [(job, self.timer.apply(job, x)) for job, x in found])
        self.records = [record for _, record in found]
        recorded = {key for record in self.records for key in record["summary"]}
        self.metrics = (*study.metrics, *(x for x in study.optional_metrics if x in recorded))
        self._runs: dict[tuple[Cell, str], dict[int, Record]] = {}
        self._effects: dict[tuple[tuple[Cell, ...], str, str], effects.Effect] = {}
        for job, record in found:
            self._runs.setdefault((job.cell, job.method), {})[record["seed"]] = record
        every = itertools.product(study.cells, study.methods)
        self.pairs = [pair for pair in every if pair in self._runs]
        self.cells = list(dict.fromkeys(cell for cell, _ in self.pairs))

    def runs(self, cell: Cell, method: str) -> dict[int, Record]:
        """Seed -> record."""
        return self._runs.get((cell, method), {})

    def values(self, cell: Cell, method: str, name: str) -> dict[int, float]:
        """Returns a metric or setting by seed, following the rule for diverged runs."""
        return scores.values(self.runs(cell, method), name)

    def diverged(self, cell: Cell, method: str) -> int:
        """Returns the number of runs that diverged."""
        return scores.count_diverged(self.runs(cell, method).values())

    def spread(self, cell: Cell, method: str, name: str) -> Spread:
        """Mean and standard deviation of `values`."""
        return statistics.spread(list(self.values(cell, method, name).values()))

    def difference(self, cell: Cell, method: str, name: str) -> Difference:
        """To what the method is compared with, in the same cell, paired by seed."""
        return self.effect([cell], method, name).difference

    def point(self, cell: Cell, method: str) -> effects.Point:
        """Returns the runs of a method and of its baseline at a grid point."""
        return self.runs(cell, method), self.runs(cell, self.study.reference_of(method) or method)

    def effect(self, cells: Sequence[Cell], method: str, name: str) -> effects.Effect:
        """Returns the mean difference between a method and its baseline over grid points."""
        if (key := (tuple(cells), method, name)) not in self._effects:
            points = [self.point(cell, method) for cell in cells]
            self._effects[key] = effects.mean_effect(points, self.study.quantity(name))
        return self._effects[key]

    def _compared(self, cell: Cell, method: str) -> frozenset[tuple[str, str]]:
        """The ids of what is compared, of each seed that both have."""
        one, other = self.point(cell, method)
        return frozenset((one[seed]["id"], other[seed]["id"]) for seed in one.keys() & other.keys())

    def cells_of(self, method: str) -> list[Cell]:
        """The cells in which a method is compared with other runs.

        A setting of a method's own can make one run of several cells; then it is the first.
        """
        first: dict[object, Cell] = {}
        for cell in self.study.cells:
            pairs = self._compared(cell, method)
            if any(one != other for one, other in pairs):
                first.setdefault(pairs, cell)
        return list(first.values())

    def comparisons(self, average: bool = False) -> list[Comparison]:
        """Each method in each of its cells, or on average over them."""
        own = {m: self.cells_of(m) for m in self.study.methods if self.study.reference_of(m)}
        every = [(m, [c]) for c in self.study.cells for m, cells in own.items() if c in cells]
        if average:
            every = [(method, cells) for method, cells in own.items() if cells]
        comparisons = []
        for method, cells in every:
            difference, included, _ = self.effect(cells, method, self.metric)
            comparisons.append(Comparison(method, [cells[index] for index in included], difference))
        return comparisons

    def explain_intervals(self, metrics: Sequence[str]) -> str:
        """Returns the sentences that explain the intervals of the differences in some metrics."""
        compared = [*self.comparisons(), *self.comparisons(average=True)]
        return statistics.explain(
            self.effect(cells, method, metric).difference
            for method, cells, _ in compared
            for metric in metrics
        )

    def short_comparisons(self, most: int = MOST_SHORT_ROWS) -> list[Comparison]:
        """At most `most` comparisons.

        Those of all cells; where several methods have too many, averages over cells. Where these are too
        many, those that are farthest from no difference, in units of their intervals.
        """
        rows = self.comparisons()
        if len(rows) > MOST_SHORT_ROWS and len({row.method for row in rows}) > 1:
            rows = self.comparisons(average=True)
        clear = lambda d: abs(d.mean) / (d.high - d.mean + 1e-12) if d.high >= d.mean else 0.0
        kept = sorted(rows, key=lambda row: -clear(row.difference))[:most]
        return [row for row in rows if row in kept]

    def table_of(self, comparisons: Iterable[Comparison]) -> Table:
        """The difference and the verdict of each comparison, with both values for a single cell.

        A mean over cells has no such values, because it depends on which two methods are compared.
        """
        rows = []
        for method, cells, _ in comparisons:
            reference = self.study.reference_of(method) or ""
            row = {"grid point": describe_cells(cells), "method": method, "baseline": reference}
            if len(cells) == 1:
                quantity = self.deciding
                baseline_heading = quantity.with_unit(
                    "baseline" if quantity.unit else "baseline value"
                )
                own, baseline = self._paired_spreads(cells[0], method, reference)
                row[quantity.heading] = quantity.show_spread(own)
                row[baseline_heading] = quantity.show_spread(baseline)
            rows.append(row | self.effect_columns(cells, method, self.metric))
        return as_table(rows)

    def effect_columns(self, cells: Sequence[Cell], method: str, name: str) -> dict[str, str]:
        """Returns the columns of a difference, with the numbers of seeds and diverged runs."""
        difference, _, diverged = self.effect(cells, method, name)
        counts = ", ".join(map(str, diverged)) if any(diverged) else ""
        columns = self.study.quantity(name).columns(difference)
        return columns | {"seeds": str(difference.n), DIVERGED: counts}

    def omissions(self) -> str:
        """Names the partly finished grid points that the means over grid points omit, if any."""
        omitted = [
            ", ".join([method, *cell])
            for method, cells, _ in self.comparisons(average=True)
            for cell in self.cells_of(method)
            if cell not in cells
        ]
        return f"Means omit grid points that lack seeds: {'; '.join(omitted)}." if omitted else ""

    def _paired_spreads(self, cell: Cell, method: str, reference: str) -> list[Spread]:
        """Summarizes a method and its baseline over the seeds that both have completed.

        The paired difference uses the same seeds, so it equals the difference of the two means even if
        some runs are missing. If the methods have no seed in common, there is no paired
        difference, and each summary covers all seeds of its method.
        """
        own, baseline = (self.values(cell, each, self.metric) for each in (method, reference))
        if common := sorted(own.keys() & baseline.keys()):
            own = {seed: own[seed] for seed in common}
            baseline = {seed: baseline[seed] for seed in common}
        return [statistics.spread(list(means.values())) for means in (own, baseline)]

    def table_of_other_metrics(self) -> Table:
        """Each method's difference from its baseline in every metric but the first."""
        rows = []
        # A mean over grid points would hide a metric that only some of them have.
        is_partial = any(
            len({bool(self.values(cell, method, name)) for cell in self.cells_of(method)}) > 1
            for method in self.study.methods
            for name in self.metrics[1:]
        )
        for method, cells, _ in self.comparisons(average=not is_partial):
            row = {"grid point": describe_cells(cells), "method": method}
            row["baseline"] = self.study.reference_of(method) or ""
            for quantity in map(self.study.quantity, self.metrics[1:]):
                difference = self.effect(cells, method, quantity.key).difference
                row[quantity.difference_heading] = quantity.show_difference(difference)
            row[DIVERGED] = self.effect_columns(cells, method, self.metric)[DIVERGED]
            rows.append(row)
        return as_table(rows if len(self.metrics) > 1 else [])

    def headline(self) -> str:
        """All comparisons in short, or the results themselves if the study compares nothing."""
        if self.pairs and not any(map(self.study.reference_of, self.study.methods)):
            return self._headline_of_values()
        by_verdict: dict[str, list[str]] = {}
        needed = []
        for method, _, found in self.comparisons(average=True):
            if self.deciding.is_share and found.seeds_needed:
                needed.append(found.seeds_needed)
            by_verdict.setdefault(self.deciding.verdict(found), []).append(method)
        if not by_verdict:
            return "No comparison is complete yet."
        text = "; ".join(f"{each} for {', '.join(names)}" for each, names in by_verdict.items())
        if needed:
            seeds = " to ".join(f"{n:,}" for n in sorted({min(needed), max(needed)}))
            text += f". Inconclusive comparisons need about {seeds} {statistics.SEEDS_NEEDED}"
        if diverged := scores.count_diverged(self.records):
            text += f". Diverged runs, {self.deciding.treatment}: {diverged}"
        baselines = {self.study.reference_of(m) for names in by_verdict.values() for m in names}
        baseline = baselines.pop() if len(baselines) == 1 else "each method's baseline"
        return f"{capital(self.deciding.title)} compared with {baseline}: {text}."

    def _headline_of_values(self) -> str:
        quantity, results = self.deciding, []
        for method in dict.fromkeys(method for _, method in self.pairs):
            spreads = [self.spread(cell, method, self.metric) for cell in self.cells]
            spreads = sorted((x for x in spreads if x.n), key=lambda spread: spread.mean)
            if len(spreads) > 1:
                low, high = (quantity.show(x.mean) for x in (spreads[0], spreads[-1]))
                results.append(f"{low} to {high} for {method} at {len(spreads)} grid points")
            else:
                value = quantity.show_spread(spreads[0]) if spreads else "undefined"
                results.append(f"{value} for {method}")
        text = f"{capital(quantity.heading)}: {'; '.join(results)}."
        if diverged := scores.count_diverged(self.records):
            text += f" Diverged runs, {quantity.treatment}: {diverged}."
        return text

    def header(self) -> list[str]:
        """Heads of the columns of `rows`."""
        return self._results()[0]

    def rows(self) -> list[list[str]]:
        """The table of the study: a row for each cell and method that has a run."""
        return self._results()[1]

    def metric_columns(self, cell: Cell, method: str) -> dict[str, str]:
        """Returns the mean and the standard deviation of each metric, by its heading."""
        return {
            quantity.heading: quantity.show_spread(self.spread(cell, method, quantity.key))
            for quantity in map(self.study.quantity, self.metrics)
        }

    def _results(self) -> Table:
        rows = []
        for cell, method in self.pairs:
            runs = self.runs(cell, method).values()
            row = self.study.place(cell, method) | {"runs": f"{len(runs)}{lost(runs)}"}
            row |= self.metric_columns(cell, method)
            if reference := self.study.reference_of(method):
                found = self.difference(cell, method, self.metric)
                row |= self.deciding.columns(found) | {"baseline": reference}
                # As of a control for which tuning chose the same.
                if {one == other for one, other in self._compared(cell, method)} == {True}:
                    row |= {"verdict": "identical runs", statistics.SEEDS_NEEDED: ""}
            sent = self.spread(cell, method, "bytes_sent_per_agent")
            row["MB sent"] = show_amount(sent.mean / 1e6, decimals=2)
            rounds = [self.along(run, "rounds")[-1] for run in runs if run["status"] == "done"]
            row["rounds"] = f"{np.mean(rounds):,.0f}" if rounds else "–"
            rows.append(row | self.time_columns(cell, method))
        return as_table(rows)

    @functools.cached_property
    def is_timed(self) -> bool:
        """Whether any run was trained with speeds."""
        return any(map(is_timed, self.records))

    def time_columns(self, cell: Cell, method: str) -> dict[str, str]:
        """Returns the mean time and samples of complete runs, unless they are among the metrics."""
        if not self.is_timed:
            return {}
        runs = [run for run in self.runs(cell, method).values() if run["status"] == "done"]
        seconds = statistics.spread([self.along(run, "seconds")[-1] for run in runs]).mean
        samples = self.spread(cell, method, "samples_seen_per_agent").mean
        texts = {
            "modelled_seconds": show_amount(seconds, decimals=1, separator=","),
            "samples_seen_per_agent": show_amount(samples, separator=","),
        }
        return {
            self.study.quantity(k).heading: x for k, x in texts.items() if k not in self.metrics
        }

    def along(self, record: Record, axis: str) -> list[float]:
        """A record's evaluated epochs on one of `AXES`, or in "steps". An unknown time is NaN."""
        if not record["rows"]:  # The run diverged before its first evaluation.
            return []
        steps, most = record["rows"]["step"], record["rows"]["bytes_sent_per_agent_max"]
        if axis == "rounds":
            return [float(rounds) for rounds in records.communication_rounds(record)]
        if axis == "steps":
            return [float(step) for step in steps]
        if axis == "megabytes":
            return [records.mean_bytes(record, number) / 1e6 for number in most]
        return self.timer.seconds(record)

    def diverged_at(self, record: Record, axis: str) -> float:
        """Returns the position on one of `AXES` at which a run diverged, or infinity."""
        if not scores.has_diverged(record):
            return math.inf
        last = {"bytes_sent_per_agent": 0} | record["summary"] | {"step": record["step"]}
        last.setdefault("bytes_sent_per_agent_max", last["bytes_sent_per_agent"])
        rows = {name: [value] for name, value in last.items()}
        return self.along(record | {"rows": rows, "summary": last}, axis)[0]

    def reached(self, cell: Cell, method: str, axis: str, target: float) -> Reached:
        """When the deciding metric was first at least as good as a target, of the evaluated epochs."""
        runs, sign = self.runs(cell, method).values(), self.deciding.sign
        when = []
        for record in runs:
            if curve := record["rows"].get(self.metric):
                signed = [None if value is None else sign * value for value in curve]
                when.append(
                    statistics.first_reaching(self.along(record, axis), signed, sign * target)
                )
        there = [x for x in when if x is not None]
        return Reached(len(there), len(runs), sum(there) / len(there) if there else math.nan)


def describe_cells(cells: Sequence[Cell]) -> str:
    """Names a grid point, or a mean over several."""
    return ", ".join(cells[0]) if len(cells) == 1 else f"mean of {len(cells)}"


def capital(title: str) -> str:
    """With a capital letter; the others stay, as those of L_mv."""
    return title[:1].upper() + title[1:]


def show_amount(value: float, decimals: int = 0, separator: str = "") -> str:
    """Formats a cost with more than `decimals` decimals if two significant digits require them."""
    if math.isnan(value):
        return "–"
    if value > 0:
        decimals = max(decimals, 1 - math.floor(math.log10(value)))
    return f"{value:{separator}.{decimals}f}"


def lost(found: Iterable[Record]) -> str:
    """How many runs diverged, to follow another number; "" for none."""
    number = scores.count_diverged(found)
    return f", {number} diverged" if number else ""


def as_table(rows: Sequence[Mapping[str, str]]) -> Table:
    """Head and rows, from rows that name their columns; columns without any text are left out."""
    every = dict.fromkeys(head for row in sorted(rows, key=len, reverse=True) for head in row)
    heads = [head for head in every if any(row.get(head) for row in rows)]
    return heads, [[row.get(head, "") for head in heads] for row in rows]


# The following functions know only the keys of runs on images. For any run, use `Study.quantity`.


def heading(name: str, unit: bool = True, of_share: str = "%") -> str:
    """What a metric is called in tables and figures, with its unit."""
    quantity = _quantities.of(name)
    return quantity.with_unit(quantity.title, of_share) if unit else quantity.title


def scale(name: str) -> float:
    """What a metric is multiplied by to be shown."""
    return _quantities.of(name).scale


def show_spread(spread: Spread, name: str) -> str:
    """`93.21 ± 0.45`; a dash without any value."""
    return _quantities.of(name).show_spread(spread)
