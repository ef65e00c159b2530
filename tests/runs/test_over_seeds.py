"""The rules by which runs count in a table of results."""

import math

import pytest

from ccl_jax.runs.reporting import over_seeds
from ccl_jax.training.metrics import ACCURACY, LOSS

DIVERGED = {"diverged": "too large", "error": 9.0}


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([{"error": 1.0}, DIVERGED], {0: 1.0, 1: 9.0}),
        ([{"error": 0.0}, {"error": None}, {"error": math.nan}, {}], {0: 0.0}),
        ([DIVERGED], {0: 9.0}),
        ([{"error": math.nan}, DIVERGED], {}),
        ([{"error": 1.0}, {"diverged": "too large"}], {0: 1.0}),
    ],
    ids=["diverged", "undefined", "all diverged", "only failures have a value", "no level"],
)
def test_the_values_that_count(runs, expected):
    assert over_seeds.values(dict(enumerate(runs)), "error") == expected


def test_a_diverged_run_does_not_vary_over_the_test_set():
    finished = {"error": 2.0, "on_test_parts": {"error": [1.0, 3.0]}}
    runs = {0: finished, 1: DIVERGED, 2: {"error": 2.0}, 3: finished | {"error": None}}
    parts = over_seeds.parts(runs, "error")
    assert list(parts) == [0, 1] and parts[0] == [1.0, 3.0] and len(set(parts[1])) == 1


def test_a_diverged_run_is_never_ahead_of_a_finished_one():
    levels = {"error": 2.0, "auc": 0.5, "accuracy": 0.1}
    finished = [
        {"error": math.nan, "auc": 0.7, "accuracy": 0.05, "r": 0.3},
        {"error": 5.0, "auc": None, "r": -0.2},
    ]
    signs = {"error": -1, "auc": 1, "r": 1, "unmeasured": 1}
    bounded = over_seeds.at_most_worst(levels, finished, signs)
    assert bounded == {"error": 5.0, "auc": 0.5, "accuracy": 0.1, "r": -0.2}


def test_each_diverged_seed_continues_at_its_own_level():
    key, last = "local_loss_mean", {"epoch": 1, "diverged": "too large"}
    rows = [[{"epoch": 1, key: 1.0}, {"epoch": 2, key: 0.5}], [last], [last]]
    continued = over_seeds.continued(rows, [{key: 0.5}, {key: 2.0}, {key: 3.0}], LOSS)
    assert [[row[key] for row in seed] for seed in continued] == [[1, 0.5], [2, 2], [3, 3]]


def test_the_chance_level_does_not_enlarge_an_inferred_test_set():
    def runs(*accuracies):
        keys = ("local_accuracy_mean", "consensus_accuracy")
        return {seed: dict.fromkeys(keys, value) for seed, value in enumerate(accuracies)}

    method, reference = runs(5 / 7, 6 / 7, 0.1), runs(4 / 7, 4 / 7, 5 / 7)
    method[2]["diverged"] = "too large"
    found = over_seeds.difference(method, reference, ACCURACY)
    method[0]["independent_test_examples"] = 7
    assert found.basis == "bound" and found == over_seeds.difference(method, reference, ACCURACY)
