"""The results of a study as papers print them: a row per method and a column per grid point."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax.runs.summary import describe_test_set
from experiments.study import _time_captions, records, scores
from experiments.study._quantities import Quantity
from experiments.study.outcome import Outcome, Table, as_table, capital, describe_cells
from experiments.study.plan import Cell
from experiments.study.search import Space

_EDGE = "edge"


class Grid(NamedTuple):
    """The table of one metric.

    Attributes:
      quantity: The metric.
      columns: The grid points, each with one label per axis.
      rows: The entries of each method, in the order of the columns.
      caption: States the metric, the test set and the seeds.
    """

    quantity: Quantity
    columns: list[Cell]
    rows: dict[str, list[str]]
    caption: str

    def table(self) -> Table:
        """Returns the header and the rows. A study without axes has only one column."""
        headings = [", ".join(cell) or self.quantity.heading for cell in self.columns]
        return ["method", *headings], [[method, *row] for method, row in self.rows.items()]


def of(outcome: Outcome, metric: str) -> Grid:
    """Returns the table of a metric. It omits the methods and grid points that have no run yet."""
    seeds = sorted({record["seed"] for record in outcome.records})
    rows = {
        method: [_entry(outcome, cell, method, metric, len(seeds)) for cell in outcome.cells]
        for method in outcome.study.methods
        if any(outcome.runs(cell, method) for cell in outcome.cells)
    }
    return Grid(
        outcome.study.quantity(metric), outcome.cells, rows, _caption(outcome, metric, seeds)
    )


def _entry(outcome: Outcome, cell: Cell, method: str, metric: str, seeds: int) -> str:
    """Returns `93.21 ± 0.45`, with the number of runs if it differs from the caption's."""
    spread = outcome.spread(cell, method, metric)
    remarks = [f"n = {spread.n}"] if 0 < spread.n < seeds else []
    if diverged := outcome.diverged(cell, method):
        remarks.append(f"{diverged} diverged")
    text = outcome.study.quantity(metric).show_spread(spread)
    return f"{text} ({', '.join(remarks)})" if remarks else text


def differences(outcome: Outcome, metric: str) -> Table:
    """Returns each method's paired difference at every grid point, and its mean over them."""
    rows = []
    for method, included, _ in outcome.comparisons(average=True):
        selections = [[cell] for cell in outcome.cells_of(method)]
        if len(included) > 1:
            selections.append(included)
        for cells in selections:
            row = {"method": method, "baseline": outcome.study.reference_of(method) or ""}
            row["grid point"] = describe_cells(cells)
            rows.append(row | outcome.effect_columns(cells, method, metric))
    return as_table(rows)


def differences_caption(outcome: Outcome, metric: str) -> str:
    """Returns the caption of `differences`."""
    quantity = outcome.study.quantity(metric)
    subject = (
        f"Difference in {quantity.difference_heading} from the baseline, paired by seed, "
        "with its 95% confidence interval."
    )
    notes = [outcome.explain_intervals([metric]), quantity.direction, outcome.omissions()]
    notes.append(diverged_note(outcome, metric))
    return " ".join(filter(None, [subject, *notes]))


def learning_rate(outcome: Outcome, cell: Cell, method: str, is_marked: bool = True) -> str:
    """Returns the learning rate of a method at a grid point, or "" if it has no run."""
    if not (runs := list(outcome.runs(cell, method).values())):
        return ""
    mark = f" ({_EDGE})" if is_marked and is_at_edge(outcome, cell, method) else ""
    return f"{records.value(runs[0], 'lr'):g}{mark}"


def is_at_edge(outcome: Outcome, cell: Cell, method: str) -> bool:
    """Whether tuning has chosen a rate at the edge of those that it tried."""
    study, runs = outcome.study, list(outcome.runs(cell, method).values())
    if study.tune is None or not runs:
        return False
    tuned = study.tune.same_lr.get(method, method)
    if not study.tuned(tuned):
        return False
    rates = study.space(tuned, study.tuning_cell(cell, method)).ranges["lr"]
    return bool(Space({"lr": rates}).near_end({"lr": records.value(runs[0], "lr")}))


def edge_note(outcome: Outcome) -> str:
    """Names the methods whose results may improve with a wider grid of rates."""
    methods = dict.fromkeys(m for cell, m in outcome.pairs if is_at_edge(outcome, cell, m))
    if not methods:
        return ""
    return f"A rate at the {_EDGE} of its grid, which may not be the best: {'; '.join(methods)}."


def learning_rates(outcome: Outcome) -> Table:
    """Returns the learning rate of each method at each grid point."""
    rows = []
    for method in outcome.study.methods:
        rates = [learning_rate(outcome, cell, method) for cell in outcome.cells]
        if any(rates):
            rows.append([method, *(rate or "–" for rate in rates)])
    return ["method", *(", ".join(cell) or "learning rate" for cell in outcome.cells)], rows


def learning_rates_caption(outcome: Outcome) -> str:
    """Returns the caption of `learning_rates` for a tuned study."""
    study = outcome.study
    sources = study.tune.same_lr if study.tune else {}
    sentences = ["Learning rates, tuned on validation data."]
    sentences += [f"{m} uses the rate of {sources[m]}." for m in study.methods if m in sources]
    if fixed := [m for m in study.methods if m not in sources and not study.tuned(m)]:
        sentences.append(f"Not tuned: {'; '.join(fixed)}.")
    return " ".join([*sentences, edge_note(outcome)]).rstrip()


def blocks(count: int, largest: int) -> list[slice]:
    """Divides `count` columns or rows evenly into blocks of at most `largest`."""
    size = math.ceil(count / math.ceil(count / largest))
    return [slice(start, start + size) for start in range(0, count, size)]


def sample_note(outcome: Outcome) -> str:
    """Returns a sentence if the local values of some runs do not cover all agents."""
    sizes = sorted({x["sampled_agents"] for x in outcome.records if "sampled_agents" in x})
    if not sizes:
        return ""
    values = "The mean and the worst of the local values"
    if any(key.endswith("_others") for key in outcome.metrics):
        values += ", and the values on other agents' data,"
    return (
        f"{values} cover a random sample of "
        f"{' or '.join(map(str, sizes))} agents, because eval_all_agents is not set."
    )


def diverged_note(outcome: Outcome, metric: str) -> str:
    """Returns how diverged runs count, if there are any."""
    diverged = scores.count_diverged(outcome.records)
    return f"Diverged runs are {outcome.study.quantity(metric).treatment}." if diverged else ""


def _caption(outcome: Outcome, metric: str, seeds: Sequence[int]) -> str:
    quantity = outcome.study.quantity(metric)
    subject = capital(quantity.heading)
    # Feature losses and the metrics of training are not measured on the test set.
    if quantity.needs_clients:
        subject += f", by client from {describe_test_sets(outcome)}"
    elif metric.startswith(("consensus_", "local_")) and metric != "consensus_distance":
        subject += f" on {describe_test_sets(outcome)}"
    listed = ", ".join(map(str, seeds))
    if len(seeds) == 1:
        sentences = [f"{subject}, for one seed ({listed})."]
    else:
        sentences = [f"{subject}: mean ± standard deviation over {len(seeds)} seeds ({listed})."]
    sentences += filter(None, [quantity.direction, diverged_note(outcome, metric)])
    sentences += filter(None, [edge_note(outcome)])
    if metric.startswith("local_"):
        sentences += filter(None, [sample_note(outcome)])
    if len({record["id"] for record in outcome.records}) < len(outcome.records):
        sentences.append("Entries with identical settings show the same runs.")
    if _time_captions.has_budget(outcome) or metric == "modelled_seconds":
        sentences += filter(
            None, [_time_captions.budgets(outcome), _time_captions.network(outcome)]
        )
    return " ".join(sentences)


def describe_test_sets(outcome: Outcome) -> str:
    """Names the examples on which the metrics are measured, by grid point if they differ."""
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
