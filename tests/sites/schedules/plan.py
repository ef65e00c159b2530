"""Draws a schedule of faults from a seed."""

import dataclasses
import math
import random

STEPS, EPOCHS = 24, 8
PATIENCE_SECONDS = 0.25

METHODS = {
    "continues": {"algorithm": "qg-dsgdm-n", "lambda_m": 0.1, "lambda_d": 0.1},
    "waits": {"algorithm": "choco-sgd", "compression": "top-k:0.3", "gossip_rate": 0.3},
    "exact": {"algorithm": "tree-all-reduce"},
    "private": {"algorithm": "tree-all-reduce", "dp_epsilon": 8.0, "class_names": "0,1"},
}
EXACT_METHODS = ("exact", "private", "int8", "diloco", "int2", "diloco with int4")

# The seeds from here on also have exact averages, permanent losses, split graphs and `train_at_site`.
FIRST_GROUP_SEED = 500
# The seeds from here on pass one model, whose memory the steps reuse, and have one of these features.
FIRST_FEATURE_SEED = 850
FEATURES = ("short logs", "accumulates", "validates", "stops", "uneven rounds")
# The seeds from here on train a matrix with these methods, at sites that mostly round differently.
FIRST_LOW_BIT_SEED = 1000
LOW_BIT_METHODS = ("int2", "diloco with int4")
# The seeds from here on have secure sums.
FIRST_SECURE_SEED = 1100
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
    uses_function: bool = False
    min_sites: int | None = None
    feature: str | None = None
    rounds_differently: str = ""
    secure_sums: bool = False

    @property
    def fewest_sites(self) -> int:
        return max(len(self.names) // 2 + 1, 3 * self.secure_sums)

    @property
    def needs_consent(self) -> bool:
        return self.method != "private"


def draw(seed: int) -> Plan:
    plan = _draw(seed)
    if plan.method == "continues" and len(plan.names) > 2 and seed % 4:
        plan.min_sites = plan.fewest_sites
    return plan


def _draw(seed: int) -> Plan:
    choice = random.Random(seed)
    if seed >= FIRST_SECURE_SEED:
        return _draw_with_secure_sums(choice)
    if seed >= FIRST_LOW_BIT_SEED:
        return _draw_with_low_bits(choice)
    if seed >= FIRST_FEATURE_SEED:
        return _draw_with_feature(choice)
    if seed >= FIRST_GROUP_SEED:
        return _draw_for_groups(choice)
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


def _draw_with_secure_sums(choice: random.Random) -> Plan:
    while len((plan := _draw_for_groups(choice)).names) < 3 or plan.method not in (
        "exact",
        "private",
    ):
        pass
    plan = dataclasses.replace(plan, secure_sums=True)
    if len(plan.names) == 3:
        plan.min_sites = None
        plan.faults = [fault for fault in plan.faults if fault.kind != "permanent loss"]
    if plan.uses_function and plan.method == "exact":
        plan.feature = choice.choice([None, "validates", "stops"])
    return plan


def _draw_with_low_bits(choice: random.Random) -> Plan:
    while (plan := _draw_for_groups(choice)).method != "int8":
        pass
    return dataclasses.replace(
        plan,
        method=choice.choice(["int2", *LOW_BIT_METHODS]),
        rounds_differently=choice.choice(["", "a", "b", "bc"]),
    )


def _draw_with_feature(choice: random.Random) -> Plan:
    feature = choice.choice(FEATURES)
    methods = {"short logs": ["exact"], "uneven rounds": ["diloco"]}
    method = choice.choice(methods.get(feature, ["exact", "diloco", "continues"]))
    while not (plan := _draw_for_groups(choice)).uses_function or plan.method != method:
        pass
    if choice.random() < 0.3:
        plan.faults.append(Fault("changed base", choice.choice(plan.names), "step 14", 1, 0, 0))
    return dataclasses.replace(plan, feature=feature)


def _draw_for_groups(choice: random.Random) -> Plan:
    names, topology = choice.choice([*GRAPHS, ("abc", "ring"), ("abcde", "ring")])
    uses_function = choice.random() < 0.75
    others = ["exact", "int8", "diloco", "continues"] * uses_function
    method = choice.choice(["exact", "exact", "private", *others])
    faults = [_draw_fault(choice, names) for _ in range(choice.choice([1, 2, 2, 3]))]
    for fault in faults:
        if fault.kind == "directory of another run" or choice.random() < 0.15:
            fault.kind = "split"
    # A run whose directories are all damaged is lost. A private site relies on its neighbours' memory.
    for fault in [x for x in faults if x.kind in DAMAGES][1:]:
        fault.kind = "kill"
    if choice.random() < 0.3:  # A failure during the recovery from another one.
        faults.append(
            Fault(
                choice.choice(["kill", "cut"]),
                choice.choice(names),
                "step -2",
                choice.randint(1, 5),
                0.4,
                1,
            )
        )
    can_shrink = len(names) > 2 and method != "continues"
    if can_shrink and choice.random() < 0.5:
        # On a ring, "a" is the root. A chain falls apart unless it loses an end.
        lost = choice.choice(["a", "a", "c"])
        step = 3 * choice.randint(2, STEPS // 3) - 1  # DiLoCo sends only in these steps.
        count = choice.randint(1, 2 if step < STEPS - 1 else 30)
        faults = [x for x in faults if x.kind not in DAMAGES or method != "private"]
        faults.append(Fault("permanent loss", lost, f"step {step}", count, 0, 0))
    min_sites = len(names) // 2 + 1 if can_shrink and choice.random() < 0.7 else None
    delays, every = [0.0] * len(names), choice.choice([0, 1, 2])
    return Plan(
        names,
        topology,
        method,
        False,
        PATIENCE_SECONDS,
        every,
        delays,
        faults,
        uses_function,
        min_sites,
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
