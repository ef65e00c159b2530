"""Seeded schedules of faults over the whole life of a run.

The seed fixes the faults and the events that trigger them, but not the timing of the threads.
`pytest -m "" tests/sites/schedules` runs about 120 seeds, and `--seeds=1100` runs 1,100.
"""

import dataclasses

import pytest

from tests.sites.schedules import machine, plan, schedule, uneven_return, verdict
from tests.support import seeds

# These have every kind of fault, and most of them share their compiled steps.
IN_CI = (49, 102, 166, 185, 200, 313, 334, 336, 358, 379, 385)
IN_CI += (505, 519, 526, 535, 547, 555, 563, 572, 583, 591, 608)
IN_CI += (850, 851, 1003, 1010)
IN_CI += (1100, 1103, 1106, 1107, 1109, 1113, 1119, 1128, 1129)


def pytest_generate_tests(metafunc):
    # The kind of schedule depends on the range of its seed, so the slow seeds cover all ranges.
    seeds.parametrize(
        metafunc, fast=IN_CI, slow=[*range(0, 1000, 13), *range(1000, 1020), *range(1100, 1160)]
    )


@pytest.fixture(scope="module", autouse=True)
def faulty_machine():
    with pytest.MonkeyPatch.context() as patch:
        machine.install(patch)
        yield


def test_every_site_ends_with_the_right_model_and_an_accurate_report(seed, tmp_path):
    drawn = plan.draw(seed)
    other_run = schedule.other_run(drawn, tmp_path / "other")
    running = schedule.Schedule(drawn, tmp_path, other_run)
    try:
        running.run()
        verdict.check(running)
    finally:
        print(drawn, f"injected: {running.injected}", *running.errors, sep="\n")
        for log in sorted(tmp_path.glob("run-*/site.log")):
            print(f"--- {log.parent.name}\n{log.read_text()}")


def test_a_site_may_return_with_other_images_after_the_others_have_compiled(tmp_path):
    fault = plan.Fault("changed data", "a", "another site is ready", 1, seconds=0, variant=1)
    drawn = plan.Plan("ab", "chain", "waits", False, plan.PATIENCE_SECONDS, 0, [0, 0], [fault])
    running = schedule.Schedule(drawn, tmp_path)
    running.run()
    verdict.check(running)
    assert running.versions["a"] == 2 and not running.errors
    assert "Preparing the run again" in (tmp_path / "run-b/site.log").read_text()


def test_a_private_site_that_failed_in_its_first_step_can_replace_a_lost_site(tmp_path):
    # Site b returns when a is lost, so that only c can give it the state.
    faults = [
        plan.Fault("kill", "b", "step 0", 1, seconds=2, variant=0),
        plan.Fault("permanent loss", "a", "step 2", 1, seconds=0, variant=0),
    ]
    drawn = dataclasses.replace(plan.draw(505), faults=faults)
    assert (drawn.method, drawn.names, drawn.min_sites) == ("private", "abc", 2)
    running = schedule.Schedule(drawn, tmp_path)
    running.run()
    verdict.check(running)
    assert running.finished == {"b", "c"}


@pytest.mark.parametrize("method", ["exact", "private"])
def test_a_returning_site_gets_the_state_if_only_one_end_uses_its_link_to_the_leader(
    method, tmp_path, monkeypatch
):
    running = uneven_return.UnevenReturn(method, tmp_path, monkeypatch)
    running.run()
    assert running.neighbors_in_offers == [[1, 2], [0, 2], [1]]
    verdict.check(running)
    assert not running.errors


@pytest.mark.parametrize(
    "rejoined_at, next_message, is_lost",
    [({6}, 6, False), ({8}, 8, False), ({8}, 6, True), ({5}, 8, True), (set(), 8, True)],
)
def test_a_missed_message_counts_unless_its_receiver_rejoins_before_it_sends_again(
    rejoined_at, next_message, is_lost
):
    # In step 5, site 0 hears from site 1, but site 1 does not hear from site 0.
    heard = {(0, 1, 5), (0, 1, next_message)}
    truth = schedule.Truth(heard=heard, rejoined_at={1: rejoined_at})
    assert verdict.has_lost_a_message(truth, 0, 1, 5) == is_lost
