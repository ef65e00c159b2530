"""The sentences of a report that state the assumed network, and whether the runs have equal times."""

from collections.abc import Iterable, Mapping, Sequence

from experiments.study import records
from experiments.study.outcome import Outcome
from experiments.study.plan import Cell
from experiments.study.timer import Assumptions

_EQUAL = "At each grid point, all runs have the same budget of modelled time."
_UNEQUAL = (
    "The runs have different budgets of modelled time, so they are not compared at equal time."
)
_TIMED_AGAIN = (
    "The runs were trained for budgets of modelled time on the plan's network, and are timed again for "
    "other speeds. They are therefore not compared at equal time."
)


def has_budget(outcome: Outcome) -> bool:
    """Returns whether any run was trained for a budget of modelled seconds."""
    return any(records.value(record, "budget_seconds") for record in outcome.records)


def has_equal_time(outcome: Outcome) -> bool:
    """Returns whether the methods are compared at equal modelled time."""
    return budgets(outcome) == _EQUAL


def budgets(outcome: Outcome) -> str:
    """States whether the runs have equal times; "" if none has a budget."""
    if not has_budget(outcome):
        return ""
    by_cell: dict[Cell, set[float | None]] = {}
    for cell, method in outcome.pairs:
        for record in outcome.runs(cell, method).values():
            budget = records.value(record, "budget_seconds")
            if budget and not outcome.timer.has_recorded_time(record):
                return _TIMED_AGAIN
            by_cell.setdefault(cell, set()).add(budget)
    return (
        _EQUAL
        if all(len(each) == 1 and None not in each for each in by_cell.values())
        else _UNEQUAL
    )


def notes(outcome: Outcome) -> list[str]:
    """Returns the warnings with which a report opens."""
    sentences = [] if has_equal_time(outcome) else [budgets(outcome)]
    if outcome.timer.assumptions.stated():
        sentences += _obstacles(outcome)
    return list(filter(None, sentences))


def network(outcome: Outcome) -> str:
    """States the speeds at which the runs are shown, and names the runs that have no time."""
    timer = outcome.timer
    if not timer.has_speeds:
        return ""
    by_cell: dict[Cell, list[tuple[str, Assumptions]]] = {}
    for cell, method in outcome.pairs:
        for record in outcome.runs(cell, method).values():
            if not timer.obstacle(record):
                by_cell.setdefault(cell, []).append((method, timer.speeds(record)))
    cells = _group((", ".join(cell), _describe(runs)) for cell, runs in by_cell.items())
    if len(cells) == 1:
        sentences = [f"The modelled time assumes {text}." for text in cells]
    else:
        sentences = [
            f"For {' and '.join(names)}, the modelled time assumes {text}."
            for text, names in cells.items()
        ]
    if any(speeds.gflops for runs in by_cell.values() for _, speeds in runs):
        sentences.append("A gradient counts as three forward passes and a cross-feature as one.")
    return " ".join([*sentences, *_obstacles(outcome)])


def _describe(runs: Sequence[tuple[str, Assumptions]]) -> str:
    """Names the methods only for those speeds in which they differ."""
    methods = [method for method, _ in runs]
    computation, bandwidth, latency = (
        _alternatives(_group(zip(methods, texts, strict=True)))
        for texts in zip(*(speeds.describe() for _, speeds in runs), strict=True)
    )
    return f"{computation}, {bandwidth} and {latency}"


def _alternatives(names_by_text: Mapping[str, Sequence[str]]) -> str:
    if len(names_by_text) == 1:
        return next(iter(names_by_text))
    return " or ".join(f"{text} ({', '.join(names)})" for text, names in names_by_text.items())


def _obstacles(outcome: Outcome) -> list[str]:
    methods = _group(
        (method, reason)
        for cell, method in outcome.pairs
        for record in outcome.runs(cell, method).values()
        if (reason := outcome.timer.obstacle(record))
    )
    return [f"No time is shown for {', '.join(names)}. {why}" for why, names in methods.items()]


def _group(texts: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Returns the distinct names that have each text, from pairs of a name and a text."""
    groups: dict[str, list[str]] = {}
    for name, text in dict.fromkeys(texts):
        groups.setdefault(text, []).append(name)
    return groups
