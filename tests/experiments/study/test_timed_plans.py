"""Plans with speeds and a budget of modelled seconds, and the records of their runs."""

from pathlib import Path

import pytest

from ccl_jax.runs.inputs import comparison
from experiments.study import catalogue, command, explanation, inputs, outcome, records
from experiments.study._remaining import Remaining
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.reported import made_up

PLAN = """
seeds = [0]
[data.digits.settings]
model = "mlp"
agents = 3
epochs = 4
batch_size = 16
devices = 1
seconds_per_step = 0.1
budget_seconds = 8
[axes.network]
"equal" = { latency_ms = 150 }
"unequal" = { seconds_per_step = [0.1, 0.1, 1] }
[methods]
"gossip" = { algorithm = "dsgd" }
"async" = { algorithm = "ad-psgd" }
"""
TUNE = """
[tune]
lr = [0.1]
validation = 0.2
seeds = [100]
epochs = 2
"""
OPTIONS = """
[tune.options.gossip]
"small" = {}
"large" = { batch_size = 64, seconds_per_step = 0.35 }
"""
METRICS = """metrics = [
    "local_accuracy_mean", "modelled_seconds", "samples_seen_per_agent_min",
    "local_accuracy_slow_classes",
]"""
LINKS = "a,b,latency_ms\n0,1,10\n1,2,20\n0,2,{}\n"


@pytest.mark.parametrize("spelling", ["[0.1, 0.1, 1.0]", '"0.1,0.1,1"', '"0.10, 0.1, 1e0"'])
def test_all_spellings_of_a_list_are_the_same_run(write, spelling):
    identities = [job.identity for job in catalogue.load(write(PLAN)).jobs()]
    study = catalogue.load(write(PLAN.replace("[0.1, 0.1, 1]", spelling)))
    assert [job.identity for job in study.jobs()] == identities
    speeds = study.config("gossip", ("unequal",)).speeds()
    assert speeds.for_agents(3).seconds_per_step.tolist() == [0.1, 0.1, 1]


def test_an_override_can_have_a_list(write):
    study = catalogue.load(
        write(PLAN + "[overrides.async]\nequal = { bandwidth_mbps = [8, 8, 16] }")
    )
    rates = study.config("async", ("equal",)).speeds().for_agents(3)
    assert rates.bytes_per_second.tolist() == [1e6, 1e6, 2e6]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (PLAN.replace("0.1, 0.1, 1", "0.1, 1"), "unequal, seed 0: seconds_per_step has 2 values"),
        (PLAN.replace("150", '"none.csv"'), "neither a number nor a readable file"),
        (METRICS + PLAN.replace("0.1, 1]", "0.1, 0.1]"), "all agents are equally fast"),
        ('metrics = ["modelled_seconds"]' + PLAN + TUNE, "must measure the models"),
        (
            'metrics = ["modelled_seconds"]\nseeds = [0]\nmain = "digits"\nmethods.a = {}',
            "no run has",
        ),
    ],
)
def test_mistakes_are_found_before_the_first_run(write, text, message):
    with pytest.raises(ValueError, match=message):
        catalogue.check(catalogue.load(write(text)))


def test_a_table_of_links_is_found_next_to_the_plan_and_is_an_input(tmp_path):
    def job_in(folder: Path, latency_ms: int):
        folder.mkdir()
        (folder / "links.csv").write_text(LINKS.format(latency_ms))
        (folder / "plan.toml").write_text(PLAN.replace("150", '"links.csv"'))
        study = catalogue.load(str(folder / "plan.toml"))
        catalogue.check(study)
        return study.jobs()[0]

    first, moved, edited = (
        job_in(tmp_path / x, ms) for x, ms in zip("abc", (5, 5, 6), strict=True)
    )
    assert first.identity == moved.identity == edited.identity
    assert inputs.of(first.config) == inputs.of(moved.config)
    changes = list(map(str, comparison.changes(inputs.of(first.config), inputs.of(edited.config))))
    assert changes == ["links of table links.csv (agents=3)"]


def test_fewer_epochs_of_tuning_shorten_the_budget_of_all_methods_equally(write):
    text = PLAN.replace('"ad-psgd"', '"ad-psgd", epochs = 8') + TUNE
    study = catalogue.load(write(text))
    for part in (study, study.part(["async"])):
        lengths = {x.method: (x.config.budget_seconds, x.config.epochs) for x in part.tuning_jobs()}
        assert lengths == {"gossip": (4, 2), "async": (4, 4)}
    assert {job.config.budget_seconds for job in study.jobs()} == {8}


def test_an_option_that_replaces_the_speeds_of_a_grid_point_gets_a_note(write):
    (note,) = explanation.notes(catalogue.load(write(PLAN + TUNE + OPTIONS)))
    assert "tune.options.gossip.large replaces seconds_per_step=0.1,0.1,1 from axes" in note


def test_the_timed_metrics_have_names_units_and_directions(write):
    study = catalogue.load(write(METRICS + PLAN))
    _, seconds, samples, slow = map(study.quantity, study.metrics)
    assert (seconds.heading, seconds.direction) == ("modelled time (s)", "Lower is better.")
    assert (seconds.show(1234.56), seconds.show(0.012346)) == ("1235", "0.01235")
    assert (samples.direction, samples.show(1234567)) == ("Higher is better.", "1234567")
    assert slow.heading == "mean local accuracy on the slow agents' classes (%)"


def test_a_diverged_run_has_chance_on_slow_classes_only_if_its_agents_differ(write):
    study = catalogue.load(write(METRICS + PLAN))
    found = outcome.Outcome(study, [(x, made_up(x) | {"status": "diverged"}) for x in study.jobs()])
    values = [found.values(cell, "gossip", "local_accuracy_slow_classes") for cell in study.cells]
    assert values == [{}, {0: 0.1}]
    # A mean over both grid points would have no difference in that metric.
    assert [row[0] for row in found.table_of_other_metrics()[1]] == ["equal", "unequal"]


def test_the_remaining_time_follows_the_length_of_similar_runs(write):
    jobs = catalogue.load(write(PLAN), seeds=[0, 1]).part(["gossip"]).jobs()
    remaining = Remaining(jobs)
    for job, seconds in zip(jobs, (100, 10, 100), strict=False):
        remaining.finish(job, {"status": "done", "summary": {"seconds_training": seconds}})
    assert remaining.seconds(elapsed_seconds=105) == 5  # Two workers have halved the time.


@pytest.mark.slow
def test_a_tuned_study_records_its_time_and_its_samples(write, tmp_path):
    skips = '[overrides]\ngossip.unequal = "skip"\nasync.equal = "skip"\n'
    study = catalogue.load(write(f'{METRICS}{PLAN}{skips}{TUNE}methods = ["gossip"]{OPTIONS}'))
    command.run(study, tmp_path)
    tuned = [x for x in records.known(tmp_path).values() if x["seed"] == 100]
    # A step takes 0.1 or 0.35 s and one latency, so 16 steps of 16 samples or 8 of 64 fit into 4 s.
    curves = {x["settings"]["batch_size"]: x["rows"] for x in tuned}
    assert curves[16]["modelled_seconds"] == curves[64]["modelled_seconds"] == [2, 4]
    assert curves[16]["samples_seen_per_agent"] == [128, 256]

    found = outcome.Outcome(study, command.collect(study, tmp_path))
    equal, unequal = (found.runs(cell, method)[0] for method, cell in study.planned_pairs())
    assert equal["summary"]["modelled_seconds"] == 8
    assert "local_accuracy_slow_classes" not in equal["summary"] and "is_asynchronous" not in equal
    assert 0 <= unequal["summary"]["local_accuracy_slow_classes"] <= 1
    assert unequal["is_asynchronous"]
    # The slow agent completes a gradient on about 16 samples every second.
    assert unequal["summary"]["samples_seen_per_agent_min"] == pytest.approx(8 * 16, abs=16)
