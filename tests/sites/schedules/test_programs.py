"""Seeded schedules of faults over programs with several sums and runs.

The seed fixes the program, the faults and their events, but not the timing of the threads.
`pytest -m "" tests/sites/schedules/test_programs.py` runs 60 seeds, and `--seeds=N` runs N.
"""

import pytest

from tests.sites.schedules import machine, program_plan
from tests.sites.schedules.program_schedule import ProgramSchedule
from tests.support import seeds

IN_CI = (0,)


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
