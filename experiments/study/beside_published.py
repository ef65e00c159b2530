"""Published accuracies beside ours, in the ways in which papers report them; and at equal megabytes."""

import itertools
import math

from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.statistics import CANNOT_TELL, FEWEST_SEEDS, WIDEST_POINTS, Spread
from experiments._support import published
from experiments._support.published import Accuracy
from experiments.study import plan, ranking, scores
from experiments.study._quantities import Quantity
from experiments.study.outcome import Outcome, Table, as_table, lost
from experiments.study.plan import Cell, Study

# How papers report: the key of `published.Published.accuracies`, words, and what records have.
WAYS = (
    ("LE", "last epoch", "local_accuracy_mean"),
    ("L5E", "mean of the last five epochs", "local_accuracy_last5"),
    ("post", "after further gossip", "local_accuracy_after_gossip"),
)
SPREADS = (
    "mean ± standard deviation over n seeds. Published standard deviations divide by n, ours by n − 1. "
    "Two accuracies agree if they differ by at most the sum of their standard deviations. The entry is "
    f"“cannot tell” with fewer than {FEWEST_SEEDS} runs, or if they agree only within a sum above "
    f"{WIDEST_POINTS} points."
)
# The relative error of the numbers in records, which have six significant digits.
_ROUNDING = 1e-5


def within(theirs: Accuracy, ours: Spread) -> str:
    """Whether a published accuracy and ours differ by at most the sum of both spreads.

    "cannot tell" where our runs are few or the spreads wide.
    """
    spreads = theirs.std + 100 * ours.std
    close = abs(100 * ours.mean - theirs.mean) <= spreads
    if ours.n < FEWEST_SEEDS or (close and spreads > WIDEST_POINTS):
        return CANNOT_TELL
    return "yes" if close else "no"


def accuracies(study: Study, cell: Cell, method: str) -> dict[str, Accuracy]:
    """What is published of a method in a cell, by way of reporting.

    Nothing if it is not run as published: tuned, with other settings, or for another time.
    """
    name = study.preset(method, cell)
    as_published = set(study.methods[method]) == {"preset"} and not study.tuned(method)
    if name not in published.names() or not as_published or study.epochs is not None:
        return {}
    return published.get(name).accuracies


def table(outcome: Outcome) -> Table:
    """Head and rows of all published accuracies of which there are runs."""
    rows = []
    for (way, words, metric), (cell, method) in itertools.product(WAYS, outcome.pairs):
        theirs = accuracies(outcome.study, cell, method).get(way)
        ours = outcome.spread(cell, method, metric)
        if theirs and ours.n:
            row = {"metric": words} | outcome.study.place(cell, method)
            row |= {"published (%)": str(theirs), "ours (%)": ours.text()}
            row["difference"] = f"{100 * ours.mean - theirs.mean:+.2f}".replace("-", "−")
            row["agree"] = within(theirs, ours)
            runs = outcome.runs(cell, method).values()
            rows.append(row | {"runs": f"{ours.n}{lost(runs)}"})
    return as_table(rows)


def first(outcome: Outcome) -> Table:
    """Those after the last epoch; a page opens with them."""
    head, rows = table(outcome)
    return head[1:], [row[1:] for row in rows if row[0] == rows[0][0]]


def others(outcome: Outcome) -> Table:
    """Those that are reported in other ways."""
    head, rows = table(outcome)
    return head, [row for row in rows if row[0] != rows[0][0]]


def budget_quantity(study: Study) -> Quantity:
    """Returns the deciding metric, or its local mean if it has no curves or is the image accuracy."""
    quantity = study.quality
    assert quantity.metric is not None
    is_usual = quantity.is_image_accuracy and quantity.key in plan.METRICS
    if is_usual or quantity.key not in plan.curve_keys(study.defaults):
        return study.quantity(f"local_{quantity.metric.name}_mean")
    return quantity


def at_equal_megabytes(outcome: Outcome) -> Table:
    """Head and rows of the results when an agent has sent parts of what the cheapest method sends.

    Each run contributes its last evaluation within the budget.
    """
    study, rows = outcome.study, []
    quantity = budget_quantity(study)
    for cell in outcome.cells if study.budgets else []:
        methods = [method for method in study.methods if outcome.runs(cell, method)]
        totals = [x for m in methods for x in ranking.final_costs(outcome, cell, m, "megabytes")]
        budget = min(filter(None, totals), default=0.0)  # Some methods send nothing.
        for method in methods if totals else []:
            row = study.place(cell, method) | {"budget (MB)": _megabytes(budget)}
            for part in study.budgets:
                entry = _within_budget(outcome, cell, method, part * budget)
                row[quantity.with_unit(f"{quantity.name} at {100 * part:g}% of budget")] = entry
            rows.append(row)
    return as_table(rows)


def _within_budget(outcome: Outcome, cell: Cell, method: str, megabytes: float) -> str:
    """Formats the result at a budget, with the traffic if it was evaluated earlier."""
    quantity = budget_quantity(outcome.study)
    metric = quantity.key
    limit = megabytes * (1 + _ROUNDING)
    values, positions = [], []
    for run in outcome.runs(cell, method).values():
        if outcome.diverged_at(run, "megabytes") <= limit:
            values.append(scores.values({0: run}, metric).get(0, math.nan))
            continue
        curve = zip(outcome.along(run, "megabytes"), run["rows"].get(metric, []), strict=False)
        evaluations = [(sent, x) for sent, x in curve if sent <= limit and x is not None]
        if not evaluations:
            return "not evaluated"
        position, value = evaluations[-1]
        positions.append(position)
        values.append(value)
    remarks = []
    if positions and min(positions) < megabytes * (1 - _ROUNDING):
        remarks.append(f"at {_megabytes(statistics.spread(positions).mean)} MB")
    if diverged := len(values) - len(positions):
        remarks.append(f"{diverged} diverged")
    if later := outcome.diverged(cell, method) - diverged:
        remarks.append(f"{later} diverged later")
    text = quantity.show_spread(statistics.spread(values))
    return f"{text} ({', '.join(remarks)})" if remarks else text


def _megabytes(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"
