"""The study at equal time charges each method the time that was measured for it."""

import numpy as np
import pytest

from experiments._tables import sources
from experiments.benchmark import equal_time
from experiments.study import catalogue, reuse

PRESET = "recommended preset"
# These reuse earlier runs, and the plan states how their times differ.
REUSED = ("diloco (Muon)", "QG-DSGDm-N", "CCL", "AD-PSGD", "gossip learning")
MEASURED = sources.read("equal_time/step_times.json")


def measured_seconds(config):
    return MEASURED[equal_time.name_of(equal_time.own_step(config))]["seconds_per_step"]


def charged_seconds(config):
    """Returns the time per step of the fastest agent."""
    return min(map(float, str(config.seconds_per_step).split(",")))


@pytest.mark.parametrize("network", equal_time.NETWORKS)
def test_the_plan_has_the_measured_times(network):
    for job in catalogue.load("equal_time_rivals", network).tuning_jobs():
        ratio = charged_seconds(job.config) / measured_seconds(job.config)
        if job.method in REUSED:
            assert 0.74 < ratio < 1.01
        elif job.method != PRESET:
            assert ratio == pytest.approx(1)


@pytest.mark.parametrize("network", equal_time.NETWORKS)
def test_the_preset_is_also_charged_for_its_first_steps(network):
    study = catalogue.load("equal_time_rivals", network)
    records = reuse.check(study, sources.RESULTS).known
    jobs = [job for job in study.tuning_jobs() if job.method == PRESET]
    assert jobs
    for job in jobs:
        steps = records[job.identity]["summary"]["steps"]
        excess = steps * (charged_seconds(job.config) - measured_seconds(job.config))
        assert excess == pytest.approx(MEASURED[equal_time.FIRST_STEPS]["seconds"], rel=0.05)


def test_a_smaller_batch_shortens_only_the_measured_time_of_the_gradient():
    study = catalogue.load("slow_agents", "cifar10")
    records = reuse.check(study, sources.RESULTS).known
    for job in study.tuning_jobs():
        config = job.config
        whole, small = measured_seconds(config), measured_seconds(config.replace(batch_size=8))
        gradient = (whole - small) * config.batch_size / (config.batch_size - 8)
        fixed = whole - gradient
        if job.method == PRESET:
            steps = records[job.identity]["summary"]["steps"]
            fixed += MEASURED[equal_time.FIRST_STEPS]["seconds"] / steps
        shares = np.array([1 - config.optimizer_share, config.optimizer_share])
        assert shares * charged_seconds(config) == pytest.approx([gradient, fixed], rel=0.01)
