"""Tables print counts exactly, and show costs and the sampling error of the test set."""

import dataclasses

import pytest

from ccl_jax import algorithms
from experiments.study import _quantities, catalogue, latex
from experiments.study.outcome import Outcome
from tests.support.reported import made_up


@pytest.mark.parametrize(
    "key, value, text",
    [
        ("communication_rounds", 1005, "1,005"),
        ("communication_rounds", 252, "252"),
        ("steps", 7, "7"),
        ("bytes_sent_per_agent", 80_400_123, "80,400,123"),
    ],
)
def test_a_count_is_a_whole_number(key, value, text):
    assert _quantities.of(key).show(value) == text


def test_the_latex_ranking_has_rounds_and_traffic():
    study = dataclasses.replace(catalogue.load("first_three"), ranking=True)
    ranking = latex.tables(Outcome(study, [(x, made_up(x)) for x in study.jobs()])).split("\n\n")[0]
    assert "Rounds & MB sent" in ranking and r"& 24 & 2.5 \\" in ranking


def test_tied_seeds_on_a_small_test_set_cannot_tell():
    study = catalogue.load("first_three")
    tied = {"independent_test_examples": 40, "summary": dict.fromkeys(study.metrics, 0.9)}
    outcome = Outcome(study, [(job, made_up(job) | tied) for job in study.jobs()])
    header, (row, *_) = outcome.table_of(outcome.comparisons())
    first = header.index("difference [95% interval]")
    # 1.96 * sqrt(2 * 37 * 5 / 42**3) = 0.1385.
    assert row[first : first + 3] == ["+0.00 [−13.85, +13.85] bound", "±0.00", "cannot tell"]


def test_adam_accepts_the_weight_decay_0_of_a_plan(tmp_path):
    (tmp_path / "mine.toml").write_text(
        "seeds = [0]\n[data.digits.settings]\nweight_decay = 0\n[methods]\n"
        'alone = { algorithm = "isolated", hparam = { optimizer = "adam" } }\n'
    )
    catalogue.check(catalogue.load(str(tmp_path / "mine.toml")))
    with pytest.raises(ValueError, match="weight_decay"):
        algorithms.create("isolated", optimizer="adam", weight_decay=0.1)
