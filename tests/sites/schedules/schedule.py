"""Carries out a plan: starts the sites, injects the faults, and acts as the sites' operator.

The operator restarts a site that has failed, and follows the advice of its error message. An error that
no injected fault explains fails the schedule, and so does a site that hangs after all faults have ended.
"""

import collections
import itertools
import shutil
import signal
import threading
import time
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

import ccl_jax
from ccl_jax.runs.checkpoints import Stopped
from tests.sites.schedules import machine, regression
from tests.sites.schedules.machine import Killed, Life
from tests.sites.schedules.plan import DAMAGES, OUTAGES, WAITING, Call, Fault, Plan
from tests.support import real_sites

# Generous, because compiling on a busy machine counts too.
_HANG_SECONDS = 60
# For a part of an error message, the faults that can cause it.
_CAUSES = {
    "No space left on device": ["full disk"],
    "has raised an exception (OSError)": ["full disk"],
    "examples or labels have changed": ["changed data"],
    "the validation data is not the same": ["changed data"],
    "has lost its last checkpoint": DAMAGES,
    # Even without a fault, a busy machine can exceed the short patience.
    "left the previous run and has not returned": [*OUTAGES, *DAMAGES, "slow link"],
}


class Step(NamedTuple):
    """A step that a site has begun."""

    site: str
    call: int
    step: int
    absent: frozenset[str]
    has_data: bool
    is_changed: bool


class Schedule:
    """The sites of one plan.

    Args:
      plan: The plan.
      folder: An empty folder.
      usual_events: By site and event, how often it happens without faults.

    Attributes:
      results: By the number of a call and by site, the results of its last repetition.
      steps: The steps of all sites, in the order in which they were begun.
    """

    def __init__(self, plan: Plan, folder: Path, usual_events: collections.Counter) -> None:
        self.plan, self.folder = plan, folder
        self.lives: dict[str, Life] = {}
        self.results: dict[int, dict] = collections.defaultdict(dict)
        self.steps: list[Step] = []
        self.masked: list = []
        self.injected: list[Fault] = []
        self.errors: list[str] = []
        self.crashes: list[Exception] = []
        self.finished: set[str] = set()
        self.lost: set[str] = set()
        self.events: collections.Counter = collections.Counter()
        self.lag_seconds = 0.1 if any(fault.variant % 4 == 3 for fault in plan.faults) else 0.0
        self._usual_events = usual_events
        self._changed: set[str] = set()
        self._lock = threading.Lock()
        self._start_at = dict(zip(plan.names, plan.start_delays, strict=False))
        self._ends: dict[tuple[str, ...], float] = {}  # Of the faults that last.
        self._pending: dict[str, Fault] = {}  # The fault that has ended a site's process.
        self._began = time.monotonic()

    def directory(self, name: str) -> Path:
        return self.folder / f"run-{name}"

    def run(self) -> None:
        """Returns when every site that is not lost has ended with a result."""
        machine.current = self
        addresses = [f"127.0.0.1:{k + 1}" for k in range(len(self.plan.names))]  # Never opened.
        real_sites.write_site_file(self.folder, self.plan.names, addresses)
        try:
            while self.finished | self.lost != set(self.plan.names):
                assert not self.crashes, self.crashes
                assert self._now() < _HANG_SECONDS, self._describe_hang()
                for name in set(self.plan.names) - self.lost:
                    self._operate(name)
                time.sleep(0.01)
        finally:
            for life in self.lives.values():
                life.is_dead = True
            for life in self.lives.values():
                life.thread.join(10)

    def has(self, *kinds: str) -> bool:
        return any(fault.kind in kinds for fault in self.injected)

    # The machine calls these methods.

    def happen(self, life: Life, event: str) -> None:
        """Injects the faults that are due when a site sends a frame or writes a file."""
        with self._lock:
            if life.is_dead or life.is_serving:
                return
            key = (life.name, event)
            for fault in self.plan.faults:
                count = int(fault.at * (self._usual_events[key] - 1))
                if (fault.site, fault.event) == key and self.events[key] == count:
                    self._inject(fault, life)
            self.events[key] += 1
            if event == "DATA" and self._lasts("restart loop", life.name):
                life.is_dead = True

    def is_cut(self, one: str, other: str) -> bool:
        return any(self._lasts("cut", *end) for end in ((one,), (other,), sorted((one, other))))

    def is_slow(self, sender: str, receiver: str) -> bool:
        return self._lasts("slow link", sender, receiver)

    def is_disk_full(self, name: str) -> bool:
        return self._lasts("full disk", name)

    def back_up(self, name: str) -> None:
        """Copies a directory once, before its second checkpoint."""
        backup, directory = self.folder / f"backup-{name}", self.directory(name)
        is_needed = any(x.kind == "stale directory" and x.site == name for x in self.plan.faults)
        if is_needed and any(directory.glob("*/checkpoints")) and not backup.exists():
            shutil.copytree(directory, backup)

    def observe_step(self, life: Life, step: int, members, item) -> None:
        absent = frozenset(x for site, x in enumerate(self.plan.names) if site not in members)
        has_data = bool(np.any(item.mask))
        self.steps.append(
            Step(life.name, life.call, step, absent, has_data, life.name in self._changed)
        )

    # Faults.

    def _now(self) -> float:
        return time.monotonic() - self._began

    def _lasts(self, *what: str) -> bool:
        return self._now() < self._ends.get(what, 0)

    def _inject(self, fault: Fault, life: Life) -> None:
        self.injected.append(fault)
        names, end = self.plan.names, self._now() + fault.seconds + 0.05
        number = names.index(life.name)
        if fault.kind == "cut":
            other = names[fault.variant % len(names)]
            self._ends["cut", *sorted({life.name, other})] = end  # One name cuts all of its links.
        elif fault.kind == "split":
            part = {life.name, names[number - 1]}
            for pair in itertools.product(part, set(names) - part):
                self._ends["cut", *sorted(pair)] = end + 0.5
        elif fault.kind == "slow link":
            self._ends[fault.kind, life.name, names[number - 1]] = end + 0.5
        elif fault.kind == "full disk":
            self._ends[fault.kind, life.name] = end
        elif fault.kind == "interrupt":
            life.signal, self._pending[life.name] = signal.SIGTERM, fault
        else:
            self._ends[fault.kind, life.name] = end
            life.is_dead, self._pending[life.name] = True, fault
            if fault.kind == "permanent loss":
                self.lost.add(life.name)

    def _damage(self, fault: Fault) -> None:
        name, backup = fault.site, self.folder / f"backup-{fault.site}"
        if fault.kind == "changed data":
            self._changed.add(name)
        elif self.directory(name).exists():
            self.directory(name).rename(self.folder / f"aside-{name}")
            if backup.exists():
                shutil.copytree(backup, self.directory(name))

    # The operator.

    def _operate(self, name: str) -> None:
        life = self.lives.get(name)
        if life is not None and life.thread.is_alive():
            return
        if name in self.finished:
            assert life.error is None, life.error
            # A site must know that a neighbour needs it, unless that one has lost its result later.
            summary = self.results[len(self.plan.calls) - 1][name].summary
            if summary["unconfirmed_neighbors"] or self.has(*DAMAGES):
                self._start(name, is_serving=True)
        elif name not in self._start_at:
            self._after_exit(life)
        elif self._now() >= self._start_at[name]:
            del self._start_at[name]
            self._start(name)

    def _after_exit(self, life: Life) -> None:
        name, error = life.name, life.error
        fault = self._pending.pop(name, None)
        if error is None and not life.is_dead:
            self.finished.add(name)
            return
        is_looping = fault is not None and fault.kind == "restart loop"
        self._start_at[name] = self._now() + (fault.seconds if fault and not is_looping else 0.05)
        is_interrupted = life.signal and isinstance(error, Stopped | KeyboardInterrupt)
        if not life.is_dead and not is_interrupted:
            self._follow_advice(name, error)
        if fault is not None and fault.kind in DAMAGES:
            self._damage(fault)

    def _follow_advice(self, name: str, error: BaseException) -> None:
        message = str(error)
        self.errors.append(f"{name}: {message}")
        is_explained = any(part in message and self.has(*x) for part, x in _CAUSES.items())
        if not is_explained or not isinstance(error, ValueError | OSError):
            raise AssertionError(f"{name} has failed without a cause: {message}") from error
        if "have changed" in message or "the validation data" in message:
            self._changed ^= {name}
        aside = self.folder / f"aside-{name}"
        if "has lost its last checkpoint" in message:
            assert self.plan.method in WAITING
            if aside.exists():
                shutil.rmtree(self.directory(name))
                aside.rename(self.directory(name))

    def _start(self, name: str, is_serving: bool = False) -> None:
        life = self.lives[name] = Life(name, is_serving)

        def run() -> None:
            machine.local.life = life
            try:
                for life.call, call in enumerate(self.plan.calls):
                    self.results[life.call][name] = self._make_call(life, call)
            except (Exception, Killed, KeyboardInterrupt) as error:
                life.error = error

        life.thread = threading.Thread(target=run, daemon=True)
        life.thread.start()

    def _make_call(self, life: Life, call: Call):
        plan, name = self.plan, life.name
        place = {"sites": self.folder / "sites.toml", "name": name, "patience": plan.patience}
        place |= {
            "workdir": self.directory(name) / str(call.fold),
            "trust_peers": not plan.is_private,
        }
        place["ledger"] = self.folder / f"{name}.jsonl"
        if call.label:
            graph = ccl_jax.graphs.make(plan.topology, len(plan.names))
            return ccl_jax.sum_over_sites(
                summand(name, call), topology=graph, label=call.label, **place
            )

        def on_step(state, _) -> None:
            if plan.min_sites:  # A site that was dropped must be able to return before the end.
                time.sleep(0.02)
            if plan.feature == "stops" and name == "b" and state.step >= regression.STOP_STEP:
                raise ccl_jax.StopTraining

        serves = life.is_serving and call == plan.calls[-1]
        result = regression.train(
            plan,
            call,
            name in self._changed and call.fold == 0,
            on_step=on_step,
            min_sites=plan.min_sites,
            serve=serves,
            **place,
        )
        return result._replace(state=jax.device_get((result.state.params, result.state.algorithm)))

    def _describe_hang(self) -> str:
        nodes = [life.node for life in self.lives.values() if life.node and life.thread.is_alive()]
        shown = ("name", "call", "run", "token", "view", "links", "offer", "wants", "failure")
        rows = [{name: getattr(x.board.own, name) for name in shown} for x in nodes]
        return "\n".join([f"A site hangs. Finished: {self.finished}", *map(str, rows)])


def summand(name: str, call: Call) -> int:
    """Only site a has other values in each fold, so the others cannot notice a wrong sum."""
    return ord(name) + 1000 * call.fold * (name == "a")
