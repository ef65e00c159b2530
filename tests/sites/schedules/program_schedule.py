"""Carries out a `ProgramPlan`, and checks the result of every call.

The operator restarts a site's whole program. A finished site is started again only if its last call is
unconfirmed, so the sites must resolve everything in the middle of the program themselves.
"""

import collections
import threading
import time

import numpy as np

import ccl_jax
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import stored_sums
from ccl_jax.training.divergence import Diverged
from tests.sites.schedules import machine, regression
from tests.sites.schedules.machine import Killed, Life
from tests.sites.schedules.plan import Fault
from tests.sites.schedules.program_plan import DEPARTURES, Call, ProgramPlan
from tests.sites.schedules.schedule import Schedule

_OUTAGES = ("kill", "interrupt", "cut", "exception", "full disk")

# For a part of an error message, the faults that can cause it.
_CAUSES = {
    "No space left on device": ("full disk",),
    "has raised an exception (OSError)": ("full disk",),
    "has raised an exception (ProgramError)": ("exception", "permanent exception"),
    "left the previous run and has not returned": (*_OUTAGES, *DEPARTURES),
    "was lost while it sent the result": _OUTAGES,
    "has raised an exception (ConnectionError)": _OUTAGES,
}


class ProgramError(Exception):
    """An error in the user's callback."""


def summand(name: str, call: Call) -> int:
    """Only site a has other values in each fold, so the others cannot notice a wrong sum."""
    return ord(name) + len(call.label) + 1000 * call.fold * (name == "a")


class ProgramSchedule(Schedule):
    """A schedule in which every site makes the calls of the plan.

    Attributes:
      results: By the number of a call, the results of all sites and their repetitions.
      stopped: The errors of the sites that have given up after another site has left for good.
    """

    plan: ProgramPlan

    def __init__(self, plan, folder) -> None:
        super().__init__(plan, folder)
        self.results: dict[int, list] = collections.defaultdict(list)
        self.stopped: dict[str, str] = {}
        self._calls: dict[str, int] = {}
        self._raising: set[str] = set()

    def happen(self, life: Life, event: str) -> None:
        super().happen(life, f"{self._calls[life.name]}: {event}")
        while self._lasts("slow", life.name):
            time.sleep(0.01)

    def check(self) -> None:
        """Raises AssertionError if a call has returned the result of another call, or a wrong one."""
        departed = [fault.site for fault in self.injected if fault.kind in DEPARTURES]
        assert all(f"{departed[0]} " in message for message in self.stopped.values())
        run_ids = collections.defaultdict(set)
        for number, call in enumerate(self.plan.calls):
            results = self.results[number]
            assert departed or call.outlier_at or len(results) >= len(self.plan.names)
            for result in results:
                if call.label:
                    assert result == sum(summand(name, call) for name in self.plan.names)
                else:
                    run_ids[result.summary["run_id"]].add(call.fold)
                    self._check_run(call, result, results[0])
        assert all(len(folds) == 1 for folds in run_ids.values())
        for truth in self.truths.values():
            assert len(set().union(*truth.data_versions.values())) <= 1, "Folds were combined."

    def _check_run(self, call: Call, result, first) -> None:
        (weights, _), state, summary = result
        assert summary["steps"] == int(state.step) == call.steps
        assert summary["run_id"] == first.summary["run_id"]
        if self.plan.method == "exact":
            versions = dict.fromkeys(self.plan.names, call.fold)
            # The tolerance is for float32.
            expected = regression.expected(versions, {}, call.steps, 1)
            np.testing.assert_allclose(weights, expected, atol=1e-5)
        elif summary["complete"] and first.summary["complete"]:
            np.testing.assert_array_equal(weights, first.consensus[0])

    def _inject(self, fault: Fault, life: Life) -> None:
        if fault.kind == "slow":
            self.injected.append(fault)
            self._ends["slow", life.name] = self._now() + fault.seconds
        elif "exception" in fault.kind:
            self.injected.append(fault)
            self._raising.add(life.name)
            self._pending[life.name] = fault
        else:
            super()._inject(fault, life)

    def _operate(self, name: str) -> None:
        if name not in self.lost:
            super()._operate(name)

    def _should_serve(self, name: str) -> bool:
        last = self.plan.calls[-1]
        directory = RunDirectory(self.directory(name) / str(last.fold))
        if last.label:
            return not stored_sums.read(directory, last.label).is_confirmed
        return bool(directory.summary()["unconfirmed_neighbors"])

    def _after_exit(self, life: Life) -> None:
        name, error = life.name, life.error
        fault = self._pending.pop(name, None)
        if error is None and not life.is_dead:
            self.finished.add(name)
            return
        is_interrupted = life.signal and isinstance(error, Stopped | KeyboardInterrupt)
        if not (life.is_dead or is_interrupted or isinstance(error, ProgramError)):
            self.errors.append(f"{name}: {error}")
            if not any(part in str(error) and self._has(*x) for part, x in _CAUSES.items()):
                raise AssertionError(f"{name} has failed without a cause: {error}") from error
            if self._has(*DEPARTURES):
                self.stopped[name] = str(error)
        if self._has(*DEPARTURES):
            self.lost.add(name)
        self._start_at[name] = self._now() + (fault.seconds if fault else 0.05)

    def _start(self, name: str, is_serving: bool = False) -> None:
        life = self.lives[name] = Life(name, 0, is_serving)

        def run() -> None:
            machine.local.life = life
            try:
                for number, call in enumerate(self.plan.calls):
                    self._calls[name], life.data_version = number, call.fold
                    self.happen(life, "begin")
                    self._make_call(life, number, call)
            except (Exception, Killed, KeyboardInterrupt) as error:
                # A site that serves is only ended with the schedule.
                life.error = None if is_serving and life.is_dead else error

        life.thread = threading.Thread(target=run, daemon=True)
        life.thread.start()

    def _make_call(self, life: Life, number: int, call: Call) -> None:
        plan, name = self.plan, life.name
        place = {"sites": self.folder / "sites.toml", "name": name, "patience": plan.patience}
        place["workdir"] = self.directory(name) / str(call.fold)
        if call.label:
            graph = ccl_jax.graphs.make(plan.topology, len(plan.names))
            result = ccl_jax.sum_over_sites(
                summand(name, call),
                topology=graph,
                label=call.label,
                trust_peers=True,
                **place,
            )
        else:
            try:
                result = self._train(life, call, life.is_serving and call == plan.calls[-1], place)
            except (Diverged, ConnectionError) as error:
                is_expected = any(x in str(error) for x in ("finite", "has left this run"))
                if call.outlier_at and is_expected:
                    return
                raise
        assert not (call.outlier_at and plan.method == "exact")
        self.results[number].append(result)

    def _train(self, life: Life, call: Call, serve: bool, place: dict):
        plan = self.plan

        def on_step(state, _) -> None:
            self.happen(life, f"after step {int(state.step)}")
            if life.name in self._raising:
                self._raising.remove(life.name)
                raise ProgramError

        x, y = regression.data_of(life.name, call.fold)
        return ccl_jax.train_at_site(
            *regression.program(plan.method, plan.topology, len(plan.names), None),
            (x * np.float32(1e30 if life.name == call.outlier_at else 1), y),
            batch_size=regression.BATCH_SIZE,
            steps=call.steps,
            checkpoint_every=3 * plan.checkpoint_every,
            on_step=on_step,
            progress=False,
            devices=1,
            serve=serve,
            min_sites=plan.fewest_sites if plan.method == "continues" else None,
            trust_peers=True,
            **place,
        )
