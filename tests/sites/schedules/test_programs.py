"""Seeded schedules of faults over programs with several sums and runs.

The seed fixes the program, the faults and their events, but not the timing of the threads.
`pytest -m "" tests/sites/schedules/test_programs.py` runs 60 seeds, and `--seeds=N` runs N.
"""

import math

import pytest

from tests.sites.schedules import machine, program_plan
from tests.sites.schedules.plan import PATIENCE_SECONDS, Fault
from tests.sites.schedules.program_plan import Call, ProgramPlan
from tests.sites.schedules.program_schedule import ProgramSchedule
from tests.support import seeds

IN_CI = (0, 1, 2, 3, 21)


def pytest_generate_tests(metafunc):
    seeds.parametrize(metafunc, fast=IN_CI, slow=range(60))


@pytest.fixture(scope="module", autouse=True)
def faulty_machine():
    with pytest.MonkeyPatch.context() as patch:
        machine.install(patch)
        yield


def carry_out(plan, folder):
    running = ProgramSchedule(plan, folder)
    try:
        running.run()
        running.check()
    finally:
        print(plan, f"injected: {running.injected}", *running.errors, sep="\n")
        for log in sorted(folder.glob("run-*/*/site.log")):
            print(f"--- {log.relative_to(folder).parent}\n{log.read_text()}")
    return running


def test_every_call_returns_its_own_result_or_names_the_site_that_has_left(seed, tmp_path):
    carry_out(program_plan.draw(seed), tmp_path)


def fixed(method, calls, *faults, patience=PATIENCE_SECONDS, topology="chain"):
    """The first three fields of a fault are followed by the seconds for which it lasts."""
    faults = [Fault(kind, site, event, 1, seconds, 0) for kind, site, event, seconds in faults]
    return ProgramPlan(
        "abc", topology, method, False, patience, 1, [0] * 3, faults, True, calls=tuple(calls)
    )


def log_of(folder, name, fold):
    return (folder / f"run-{name}" / str(fold) / "site.log").read_text()


def test_a_site_in_the_next_fold_waits_for_a_neighbour_that_is_still_in_the_last(tmp_path):
    calls = [call for fold in (0, 1) for call in (Call(fold, "mean"), Call(fold, steps=6))]
    plan = fixed("exact", calls, ("slow", "c", "1: write summary.json", 1.5), patience=math.inf)
    assert not carry_out(plan, tmp_path).errors


def test_a_site_that_has_missed_a_sum_gets_it_from_the_next_fold(tmp_path):
    calls = [Call(0, "mean"), Call(1, "mean")]
    running = carry_out(fixed("exact", calls, ("kill", "c", "0: write sum-mean.json", 1)), tmp_path)
    assert set(running.results[0]) == {306} and set(running.results[1]) == {1306}
    assert "Received the sum" in log_of(tmp_path, "c", 0)


def test_a_site_that_has_missed_the_end_gets_the_result_during_the_next_sum(tmp_path):
    calls = [Call(0, steps=6), Call(1, "mean")]
    plan = fixed("continues", calls, ("kill", "c", "0: step 2", 1.2), topology="ring")
    carry_out(plan, tmp_path)
    assert "Fetching the result" in log_of(tmp_path, "c", 0)


def test_a_program_that_extends_its_run_can_be_restarted(tmp_path):
    calls = [Call(0, steps=6), Call(0, steps=24)]
    plan = fixed("exact", calls, ("kill", "b", "1: step 20", 0), patience=math.inf)
    assert len(carry_out(plan, tmp_path).results[0]) == 4


def test_every_site_learns_of_a_divergence_and_continues_with_the_next_run(tmp_path):
    calls = [Call(0, steps=6, outlier_at="c"), Call(1, steps=6)]
    carry_out(fixed("exact", calls, patience=math.inf), tmp_path)
    for name in "abc":
        assert "a non-finite value" in log_of(tmp_path, name, 0).partition("Stopped:")[2]


def test_a_sum_names_the_site_that_has_left_the_run_before_it(tmp_path):
    calls = [Call(0, steps=6), Call(0, "scores")]
    plan = fixed("continues", calls, ("permanent loss", "c", "0: after step 2", 0))
    stopped = carry_out(plan, tmp_path).stopped
    assert all("c left the previous run and has not returned" in stopped[name] for name in "ab")


def test_a_restarted_site_does_not_wait_in_a_diverged_run_for_sites_that_have_exited(tmp_path):
    calls = [Call(0, steps=6, outlier_at="b"), Call(1, "mean")]
    plan = fixed("exact", calls, patience=math.inf)
    plan.faults.append(Fault("kill", "c", "1: write sum-mean.json", 2, 0.5, 0))
    carry_out(plan, tmp_path)
    assert "a non-finite value" in log_of(tmp_path, "c", 0).partition("Resuming the run")[2]
