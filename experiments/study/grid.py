"""The results of a study as papers print them: a row per method and a column per grid point."""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax.runs.reporting.statistics import Spread
from ccl_jax.runs.summary import describe_test_set
from experiments.study.outcome import Outcome, Table, capital, heading, show_spread
from experiments.study.plan import Cell


class Entry(NamedTuple):
    """The result of one method at one grid point.

    Attributes:
      spread: Number, mean and standard deviation of the runs that did not diverge.
      diverged: The number of runs that diverged.
    """

    spread: Spread
    diverged: int


@dataclasses.dataclass(frozen=True)
class Grid:
    """The table of one metric.

    Attributes:
      metric: The name of the metric in the records.
      columns: The grid points, each with one label per axis.
      rows: The entries of each method, in the order of the columns.
      seeds: The seeds of the runs.
      caption: States the metric, the test images and the seeds.
    """

    metric: str
    columns: list[Cell]
    rows: dict[str, list[Entry]]
    seeds: list[int]
    caption: str

    def headings(self) -> list[str]:
        """Returns the heading of each column. A study without axes has only one."""
        return [", ".join(cell) or heading(self.metric) for cell in self.columns]

    def text(self, entry: Entry) -> str:
        """Returns `93.21 ± 0.45`, with the number of runs if it differs from the caption's."""
        remarks = []
        if 0 < entry.spread.n < len(self.seeds):
            remarks.append(f"n = {entry.spread.n}")
        if entry.diverged:
            remarks.append(f"{entry.diverged} diverged")
        text = show_spread(entry.spread, self.metric)
        return f"{text} ({', '.join(remarks)})" if remarks else text

    def table(self) -> Table:
        """Returns the header and the rows as text."""
        rows = [[method, *map(self.text, entries)] for method, entries in self.rows.items()]
        return ["method", *self.headings()], rows


def of(outcome: Outcome, metric: str) -> Grid:
    """Returns the table of a metric. It omits the methods and grid points that have no run yet."""
    study = outcome.study
    columns = [cell for cell in study.cells if any(outcome.runs(cell, m) for m in study.methods)]
    rows = {
        method: [_entry(outcome, cell, method, metric) for cell in columns]
        for method in study.methods
        if any(outcome.runs(cell, method) for cell in columns)
    }
    seeds = sorted({record["seed"] for record in outcome.records})
    return Grid(metric, columns, rows, seeds, _caption(outcome, metric, seeds))


def _entry(outcome: Outcome, cell: Cell, method: str, metric: str) -> Entry:
    runs = outcome.runs(cell, method).values()
    diverged = sum(record["status"] == "diverged" for record in runs)
    return Entry(outcome.spread(cell, method, metric), diverged)


def _caption(outcome: Outcome, metric: str, seeds: Sequence[int]) -> str:
    subject = capital(heading(metric))
    # Losses and the training accuracy are not measured on test images.
    if metric.startswith(("consensus_accuracy", "local_")):
        subject += f" on {describe_test_sets(outcome)}"
    listed = ", ".join(map(str, seeds))
    if len(seeds) == 1:
        sentences = [f"{subject}, for one seed ({listed})."]
    else:
        sentences = [f"{subject}: mean ± standard deviation over {len(seeds)} seeds ({listed})."]
    if any(record["status"] == "diverged" for record in outcome.records):
        sentences.append("Runs that diverged are excluded.")
    if len({record["id"] for record in outcome.records}) < len(outcome.records):
        sentences.append("Entries with identical settings show the same runs.")
    return " ".join(sentences)


def describe_test_sets(outcome: Outcome) -> str:
    """Names the images on which the accuracies are measured, by grid point if they differ."""
    cells_by_test_set: dict[str, list[Cell]] = {}
    for cell, method in outcome.pairs:
        test_set = describe_test_set(outcome.study.config(method, cell))
        cells_by_test_set.setdefault(test_set, []).append(cell)
    descriptions = []
    for test_set, cells in cells_by_test_set.items():
        elsewhere = {label for cell, _ in outcome.pairs if cell not in cells for label in cell}
        labels = dict.fromkeys(label for cell in cells for label in cell if label not in elsewhere)
        distinguish = elsewhere and labels
        descriptions.append(f"{test_set} ({', '.join(labels)})" if distinguish else test_set)
    return " or on ".join(descriptions)
