"""The study at equal time charges each method the time that was measured for it."""

import pytest

from experiments._tables import sources
from experiments.benchmark import equal_time
from experiments.study import catalogue

# These reuse earlier runs, and the plan states how their times differ.
REUSED = ("diloco (Muon)", "QG-DSGDm-N", "CCL", "AD-PSGD", "gossip learning")


@pytest.mark.parametrize("network", equal_time.NETWORKS)
def test_the_plan_has_the_measured_times(network):
    measured = sources.read("equal_time/step_times.json")
    for job in catalogue.load("equal_time_rivals", network).tuning_jobs():
        seconds = measured[equal_time.name_of(equal_time.own_step(job.config))]["seconds_per_step"]
        ratio = min(map(float, str(job.config.seconds_per_step).split(","))) / seconds
        assert 0.74 < ratio < 1.01 if job.method in REUSED else ratio == pytest.approx(1)
