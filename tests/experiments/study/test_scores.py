"""The rule for diverged runs in studies."""

import dataclasses

import pytest

from experiments.study import beside_published, figures, grid, scores
from experiments.study.outcome import Outcome
from tests.support.reported import made_up

METRIC = "consensus_accuracy"
OWN_DATA = {"settings": {"dataset": "folder"}}


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"classes": 5}, 0.2),
        ({}, 0.1),
        ({"settings": {"dataset": "cifar100"}}, 0.01),
        (OWN_DATA | {"samples_by_agent_and_class": [[1, 0, 2, 0]]}, 0.25),
        (OWN_DATA, 0.0),
    ],
)
def test_the_chance_level_of_old_records(stored, expected):
    record = {"status": "diverged", "settings": {}, "summary": {METRIC: 0.9}} | stored
    assert scores.values({0: record}, METRIC) == {0: expected}


def test_an_old_record_takes_its_classes_from_a_run_on_the_same_data():
    record = {"status": "diverged", "summary": {}} | OWN_DATA
    others = [record | {"settings": {}, "classes": 10}, record | {"classes": 4}]
    assert scores.values({0: scores.with_classes(record, others)}, METRIC) == {0: 0.25}


def test_only_measured_accuracies_have_a_chance_level(found):
    pair = ("alpha 1",), "far"
    assert found.values(*pair, METRIC) == pytest.approx({0: 0.8, 1: 0.1, 2: 0.822})
    assert found.values(*pair, "alpha") == {0: 1, 1: 1, 2: 1}
    assert found.values(*pair, "local_accuracy_after_gossip") == {}
    assert found.values(*pair, "seconds_training") == {0: 60, 2: 60}
    assert grid.of(found, "seconds_training").caption.endswith("Diverged runs are omitted.")


def test_a_run_that_diverged_before_any_evaluation_is_in_the_curves(study):
    job = study.jobs()[0]
    record = made_up(job) | {"status": "diverged", "step": 5, "rows": {}}
    _, (row,) = figures.table_of_curves(Outcome(study, [(job, record)]))
    assert row[2:] == ["5", "10", "10", "10", "1"]


def test_a_budget_uses_neither_later_evaluations_nor_a_later_divergence(study):
    study = dataclasses.replace(study, budgets=(0.2, 0.8, 1.0))
    runs = [(job, made_up(job)) for job in study.part(["alpha 1", "far"]).jobs()]
    for _, record in runs:
        record["rows"]["local_accuracy_mean"] = record["rows"][METRIC]
    # The evaluations are at 1 and 2.5 MB. The final accuracies are 80, 10 and 82.2.
    _, (_, far) = beside_published.at_equal_megabytes(Outcome(study, runs))
    assert far[3:] == [
        "not evaluated",
        "50.00 ± 0.00 (at 1 MB, 1 diverged later)",
        "57.40 ± 41.06 (1 diverged)",
    ]
