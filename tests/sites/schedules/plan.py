"""Draws a schedule of faults from a seed."""

import dataclasses
import math
import random

STEPS, EPOCHS = 24, 8
PATIENCE_SECONDS = 0.25

METHODS = {
    "continues": {"lambda_m": 0.1, "lambda_d": 0.1},
    "waits": {"algorithm": "choco-sgd", "compression": "top-k:0.3", "gossip_rate": 0.3},
}
GRAPHS = (("ab", "chain"), ("abc", "ring"), ("abc", "chain"), ("abcd", "ring"))

# These faults kill a site, and change its files before it is started again.
DAMAGES = ("lost directory", "stale directory", "directory of another run", "changed data")
KINDS = ("kill", "kill", "interrupt", "restart loop", "full disk", "cut", "cut", *DAMAGES)


@dataclasses.dataclass
class Fault:
    """Happens to a site when it has caused `event` for the `count`-th time, and lasts `seconds`."""

    kind: str
    site: str
    event: str
    count: int
    seconds: float
    variant: int


@dataclasses.dataclass
class Plan:
    names: str
    topology: str
    method: str
    final_merge: bool
    patience: float
    checkpoint_every: int
    start_delays: list[float]
    faults: list[Fault]


def draw(seed: int) -> Plan:
    choice = random.Random(seed)
    names, topology = choice.choice(GRAPHS)
    faults = [_draw_fault(choice, names) for _ in range(choice.choice([1, 2, 2, 3, 4]))]
    # Two damaged directories can outvote the real run, after which no remedy is the right one.
    for fault in faults:
        if fault.kind == "directory of another run":
            faults = [x for x in faults if x is fault or x.kind not in DAMAGES]
            break
    return Plan(
        names,
        topology,
        method=choice.choice(["continues", "continues", "waits"]),
        final_merge=choice.random() < 0.3,
        patience=choice.choice([PATIENCE_SECONDS, PATIENCE_SECONDS, math.inf]),
        checkpoint_every=choice.choice([0, 2, 3]),
        start_delays=[choice.choice([0, 0, 0.2]) for _ in names],
        faults=faults,
    )


def _draw_fault(choice: random.Random, names: str) -> Fault:
    start = [("HELLO", 1), ("ROSTER", choice.randint(1, 14)), ("READY", 1), ("step 0", 1)]
    start += [("write site.json", 1), ("write config.json", 1)]
    middle = [(f"step {choice.randrange(1, STEPS - 1)}", choice.randint(1, 2))] * 3
    middle += [("write checkpoint", 1), ("SAVED", 1)]
    end = [(f"step {STEPS - 1}", choice.randint(1, 12 * len(names) - 12))] * 3
    end += [("final report", choice.randint(1, len(names) - 1)), ("write last checkpoint", 1)]
    end += [("write summary.json", choice.randint(1, 2)), ("FINISHED", choice.randint(1, 2))]
    event, count = choice.choice(choice.choice([start, middle, end, end]))
    seconds = choice.choice([0, 0.1, 0.4, 0.9])
    return Fault(
        choice.choice(KINDS), choice.choice(names), event, count, seconds, choice.randrange(12)
    )
