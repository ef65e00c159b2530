"""The table of a study that ranks its methods, with the communication that each of them needs."""

import math
from collections.abc import Sequence

from ccl_jax.runs.reporting import statistics
from experiments.study import grid
from experiments.study.outcome import Outcome, Table, as_table, lost, show_amount
from experiments.study.plan import Cell

CAPTION = (
    "Mean ± standard deviation over seeds. Rounds are sequential messages between neighbours. MB sent "
    "is the mean traffic per agent."
)


def ranked(outcome: Outcome, cell: Cell) -> list[str]:
    """Returns the methods that have runs at a grid point, the best first."""
    quantity = outcome.deciding

    def position(method: str) -> tuple[float, int]:
        mean = outcome.spread(cell, method, quantity.key).mean
        # A diverged run can count as the worst finished run, which must then be ahead of it.
        diverged = outcome.diverged(cell, method) if quantity.follows_metric else 0
        return math.inf if math.isnan(mean) else -quantity.sign * mean, diverged

    return sorted((m for m in outcome.study.methods if outcome.runs(cell, m)), key=position)


def table(outcome: Outcome) -> Table:
    """Returns a row for each method at each grid point, with its metrics and its cost."""
    study, rows = outcome.study, []
    for cell in study.cells:
        for method in ranked(outcome, cell):
            runs = list(outcome.runs(cell, method).values())
            row = study.place(cell, method) if len(study.cells) > 1 else {"method": method}
            row |= outcome.metric_columns(cell, method)
            row["learning rate"] = grid.learning_rate(outcome, cell, method)
            row |= cost_columns(outcome, cell, method)
            row["runs"] = f"{len(runs)}{lost(runs)}"
            if lost(runs):
                level = "at chance or worse" if outcome.deciding.follows_metric else "at chance"
                counted = f"{level}; " if outcome.deciding.includes_diverged else ""
                row["runs"] += f" ({counted}not in costs)"
            rows.append(row)
    return as_table(rows)


def cost_columns(outcome: Outcome, cell: Cell, method: str) -> dict[str, str]:
    """Returns the mean steps, rounds and traffic of a method, and its time if it has speeds."""
    megabytes = statistics.spread(final_costs(outcome, cell, method, "megabytes")).mean
    columns = {
        "steps": _mean_text(list(outcome.values(cell, method, "steps").values())),
        "rounds": _mean_text(final_costs(outcome, cell, method, "rounds")),
        "MB sent": show_amount(megabytes, separator=","),
    }
    return columns | outcome.time_columns(cell, method)


def final_costs(outcome: Outcome, cell: Cell, method: str, axis: str) -> list[float]:
    """Returns the rounds or megabytes of each complete run."""
    runs = outcome.runs(cell, method).values()
    return [outcome.along(record, axis)[-1] for record in runs if record["status"] == "done"]


def _mean_text(values: Sequence[float]) -> str:
    mean = statistics.spread(values).mean
    return "–" if math.isnan(mean) else f"{mean:,.0f}"
