"""Draws a program of several sums and runs, and a schedule of faults for it, from a seed."""

import dataclasses
import math
import random
from typing import NamedTuple

from tests.sites.schedules.plan import GRAPHS, PATIENCE_SECONDS, Fault, Plan

RUN_STEPS = 6

# After these faults, a site never returns.
DEPARTURES = ("permanent loss", "permanent exception")


class Call(NamedTuple):
    """A sum if it has a `label`, and otherwise a run. Each fold has its own directory and data."""

    fold: int
    label: str = ""
    steps: int = 0
    outlier_at: str = ""  # The site whose data make the run diverge, which the program expects.


@dataclasses.dataclass
class ProgramPlan(Plan):
    """The event of a fault starts with the number of a call, as in "2: step 3"."""

    calls: tuple[Call, ...] = ()


def draw(seed: int) -> ProgramPlan:
    choice = random.Random(seed)
    names, topology = choice.choice(GRAPHS)
    method = choice.choice(["exact", "continues"])
    calls = _draw_calls(choice, names)
    faults = [_draw_fault(choice, names, calls) for _ in range(choice.choice([1, 2, 3, 4]))]
    patience = choice.choice([PATIENCE_SECONDS, PATIENCE_SECONDS, math.inf])
    if calls[-1].label and any(fault.kind == "cut" for fault in faults):
        patience = PATIENCE_SECONDS  # The last confirmation of a program can be lost.
    runs = [k for k, call in enumerate(calls) if call.steps and not call.outlier_at]
    if runs and choice.random() < 0.25:
        number, patience = choice.choice(runs), PATIENCE_SECONDS
        # Sites that need a killed site wait for it, because they cannot know that it will not return.
        is_survived = method == "continues" and topology == "ring"
        kind = choice.choice(DEPARTURES) if is_survived else "permanent exception"
        event = f"{number}: after step {calls[number].steps - 3}"
        # A restarted site would not know of the departure either.
        faults = [x for x in faults if x.kind == "slow"]
        faults.append(Fault(kind, choice.choice(names), event, 1, 0, 0))
    delays = [choice.choice([0, 0, 0.2]) for _ in names]
    every = choice.choice([0, 1])
    return ProgramPlan(
        names, topology, method, False, patience, every, delays, faults, True, calls=calls
    )


def _draw_calls(choice: random.Random, names: str) -> tuple[Call, ...]:
    calls: list[Call] = []
    folds = choice.choice([1, 2, 2, 3])
    for fold in range(folds):
        before, after = Call(fold, "mean"), Call(fold, "scores")
        run, extension = Call(fold, steps=RUN_STEPS), Call(fold, steps=2 * RUN_STEPS)
        forms = [[before, run], [run, after], [before, run, extension, after], [run, extension]]
        if folds > 1:
            forms += [[before], [run]]
        if fold < folds - 1:
            forms.append([run._replace(outlier_at=choice.choice(names))])
        calls += choice.choice(forms)
    return tuple(calls)


def _draw_fault(choice: random.Random, names: str, calls: tuple[Call, ...]) -> Fault:
    number = choice.randrange(len(calls))
    call = calls[number]
    kind = choice.choice(["kill", "kill", "interrupt", "cut", "slow", "slow", "full disk"])
    events = [("begin", 1), ("HELLO", choice.randint(1, 4)), ("ROSTER", choice.randint(1, 12))]
    if call.label:
        events += [("step 0", 1), *[(f"write sum-{call.label}.json", k) for k in (1, 1, 2)]]
    else:
        step = call.steps - choice.randint(1, RUN_STEPS - 1)
        events += [("write site.json", 1), (f"step {step}", 1), ("final report", 1)]
        events += [("write summary.json", choice.randint(1, 2)), ("FINISHED", choice.randint(1, 2))]
        if choice.random() < 0.2:
            kind, events = "exception", [(f"after step {step}", 1)]
    event, count = choice.choice(events)
    seconds = choice.choice([0, 0.1, 0.6, 1.2])
    return Fault(
        kind, choice.choice(names), f"{number}: {event}", count, seconds, choice.randrange(12)
    )
