"""Seeded schedules of faults over programs with sums and runs.

The seed fixes the program, the faults and the events that trigger them, but not the timing of the
threads. `pytest -m "" tests/sites/schedules` runs 200 seeds, and `--seeds=1000` runs 1,000.
"""

import collections
import dataclasses
import math

import pytest

from tests.sites.schedules import machine, plan, verdict
from tests.sites.schedules.plan import Call, Fault, Plan
from tests.sites.schedules.schedule import Schedule
from tests.support import seeds

_references = {}


def pytest_generate_tests(metafunc):
    seeds.parametrize(metafunc, fast=range(len(plan.METHODS)), slow=range(200))


@pytest.fixture(scope="module", autouse=True)
def faulty_machine():
    with pytest.MonkeyPatch.context() as patch:
        machine.install(patch)
        yield


def carry_out(drawn, folder):
    """Runs a plan without its faults and then with them, and checks the invariants."""
    if drawn.program not in _references:
        faultless = dataclasses.replace(drawn, faults=[], min_sites=None, checkpoint_every=5)
        (folder / "reference").mkdir()
        reference = Schedule(faultless, folder / "reference", collections.Counter())
        reference.run()
        _references[drawn.program] = reference
    reference = _references[drawn.program]
    running = Schedule(drawn, folder, reference.events)
    try:
        running.run()
        verdict.check(running, reference)
    finally:
        print(drawn, f"injected: {running.injected}", *running.errors, sep="\n")
        for log in sorted(folder.glob("run-*/*/site.log")):
            print(f"--- {log.relative_to(folder).parent}\n{log.read_text()}")
    return running


def log_of(folder, name, fold=0):
    return (folder / f"run-{name}" / str(fold) / "site.log").read_text()


def test_every_site_ends_with_the_right_model_and_an_accurate_report(seed, tmp_path):
    carry_out(plan.draw(seed), tmp_path)


def test_a_cut_link_alone_repeats_nothing(tmp_path):
    faults = [Fault("cut", "b", "DATA", 0.5, seconds=0.2, variant=1)]
    running = carry_out(Plan("gossip", "abc", "chain", faults), tmp_path)
    assert running.injected and len(running.steps) == 3 * plan.STEPS


def test_a_site_that_has_missed_a_sum_and_a_run_gets_them_from_the_next_fold(tmp_path):
    calls = (Call(label="mean"), Call(steps=12), Call(1, "mean"), Call(1, steps=12))
    faults = [Fault("lost directory", "c", "DATA", 0.7)]
    carry_out(Plan("gossip", "abc", "chain", faults, calls, patience=math.inf), tmp_path)
    log = log_of(tmp_path, "c")
    assert "Received the sum mean from b" in log and "b has finished the run without" in log


def test_a_private_site_that_failed_in_its_first_step_can_replace_a_lost_site(tmp_path):
    # Site b returns when a is lost, so that only c can give it the state.
    faults = [Fault("kill", "b", "DATA", 0, seconds=1), Fault("permanent loss", "a", "DATA", 0.2)]
    running = carry_out(Plan("private gossip", "abc", "ring", faults, min_sites=2), tmp_path)
    assert running.finished == {"b", "c"}
