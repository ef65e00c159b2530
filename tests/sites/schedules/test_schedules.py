"""Seeded schedules of faults over the whole life of a run.

The seed fixes the faults and the events that trigger them, but not the timing of the threads.
`pytest -m "" tests/sites/schedules` runs all 500.
"""

import pytest

from tests.sites.schedules import machine, plan, schedule, verdict

BY_DEFAULT, TOTAL = 10, 500

SEEDS = [
    seed if seed < BY_DEFAULT else pytest.param(seed, marks=pytest.mark.slow)
    for seed in range(TOTAL)
]


@pytest.fixture(scope="module", autouse=True)
def faulty_machine():
    with pytest.MonkeyPatch.context() as patch:
        machine.install(patch)
        yield


@pytest.mark.parametrize("seed", SEEDS)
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
