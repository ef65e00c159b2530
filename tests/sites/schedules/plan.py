"""Draws a program and a schedule of faults from a seed."""

import dataclasses
import math
import random
from typing import NamedTuple

STEPS = 24
PATIENCE_SECONDS = 0.25

# With these methods, all sites have the same state.
SAME_STATE = ("exact", "masked", "private", "followers", "rounding")
EXACT = (*SAME_STATE, "int8", "int2", "diloco")
GOSSIP = ("gossip", "ccl", "directed", "private gossip")
# These methods cannot continue without a site.
WAITING = ("choco", "fedavg")
METHODS = (*EXACT, *GOSSIP, *WAITING)
# Compiling takes longer than a schedule, so each method has only two graphs.
GRAPHS = {
    "exact": (("ab", "chain"), ("abcde", "ring")),
    "masked": (("abc", "chain"), ("abcd", "ring")),
    "private": (("abc", "ring"), ("abcd", "ring")),
    "directed": (("abcde", "exponential"), ("abcd", "one-peer-exponential")),
    "fedavg": (("abc", "star"), ("abcd", "star")),
}
USUAL_GRAPHS = (("abc", "chain"), ("abcd", "ring"))

# These faults kill a site, and change its files before it is started again.
DAMAGES = ("lost directory", "stale directory", "changed data")
OUTAGES = ("kill", "kill", "kill", "interrupt", "restart loop", "full disk", "cut", "cut", "split")


class Call(NamedTuple):
    """A sum with a label, or else a run. Each fold has a directory and data of its own."""

    fold: int = 0
    label: str = ""
    steps: int = STEPS


PROGRAMS = (
    (Call(),),
    (Call(),),
    (Call(label="mean"), Call()),
    (Call(steps=12), Call()),
    (Call(label="mean"), Call(steps=12), Call(1, "mean"), Call(1, steps=12)),
)


@dataclasses.dataclass
class Fault:
    """Strikes when a site sends a frame of some kind or writes a file, and lasts some `seconds`.

    `at` is the share of these events in the run without faults that precede it.
    """

    kind: str
    site: str
    event: str
    at: float
    seconds: float = 0.0
    variant: int = 0


@dataclasses.dataclass
class Plan:
    method: str
    names: str
    topology: str
    faults: list[Fault]
    calls: tuple[Call, ...] = PROGRAMS[0]
    feature: str = ""
    patience: float = PATIENCE_SECONDS
    min_sites: int | None = None
    checkpoint_every: int = 5
    start_delays: tuple[float, ...] = (0,) * 5

    @property
    def is_private(self) -> bool:
        return "private" in self.method

    @property
    def is_masked(self) -> bool:
        return self.method in ("masked", "private")

    @property
    def fewest_sites(self) -> int:
        return max(len(self.names) // 2 + 1, 3 * self.is_masked)

    @property
    def program(self) -> tuple:
        """Everything that determines the result without faults."""
        return self.method, self.names, self.topology, self.calls, self.feature


def draw(seed: int) -> Plan:
    choice = random.Random(seed)
    method = METHODS[seed % len(METHODS)]
    names, topology = choice.choice(GRAPHS.get(method, USUAL_GRAPHS))
    plan = Plan(method, names, topology, [])
    if not plan.is_private:  # A private run would need consent for sums and validations.
        plan.calls = choice.choice(PROGRAMS)
    if len(plan.calls) == 1 and method in ("exact", "masked", "diloco", "gossip"):
        plan.feature = choice.choice(["", "validates", "validates", "stops"])
    plan.checkpoint_every = choice.choice([0, 0, 3, 5])  # With 0, the sites save by time.
    plan.start_delays = tuple(choice.choice([0, 0, 0, 0.1]) for _ in names)
    if method not in WAITING and plan.fewest_sites < len(names) and choice.random() < 0.5:
        plan.min_sites = plan.fewest_sites
    elif choice.random() < 0.3:
        plan.patience = math.inf
    kinds = [choice.choice([*OUTAGES, "slow link"]) for _ in range(choice.choice([1, 2, 2, 3, 4]))]
    may_lose_site = plan.min_sites and len(plan.calls) == 1 and topology != "chain"
    # No remedy is the right one if several directories are damaged, or one of too few sites.
    if may_lose_site and choice.random() < 0.4:
        site = choice.choice(names)
        plan.faults.append(Fault("permanent loss", site, "DATA", choice.uniform(0.4, 1)))
    elif choice.random() < 0.4:
        # An old backup counts towards --min_sites, although it lacks its latest private steps.
        may_be_stale = not (plan.is_private and plan.min_sites)
        kinds[0] = choice.choice([x for x in DAMAGES if may_be_stale or x != "stale directory"])
    for kind in kinds:
        event = "write" if kind == "full disk" else choice.choice(["DATA"] * 3 + ["ROW", "write"])
        # Most races are at the start and at the end.
        at = choice.choice([choice.random(), choice.random(), choice.betavariate(0.2, 0.2)])
        seconds = choice.choice([0, 0.05, 0.2, 0.5])
        plan.faults.append(
            Fault(kind, choice.choice(names), event, at, seconds, choice.randrange(12))
        )
    return plan
