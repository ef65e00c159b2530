"""Statistics over seeds, by hand."""

import math

import numpy as np
import pytest
from scipy import stats

from ccl_jax.runs.reporting import statistics
from experiments.study import _quantities


def test_mean_and_spread():
    # Squared deviations 2.25 + 0.25 + 0.25 + 2.25 = 5, over 3.
    assert statistics.spread([1, 2, 3, 4]) == (4, 2.5, pytest.approx(math.sqrt(5 / 3)))
    assert statistics.spread([1.0, math.nan])[:2] == (1, 1.0)
    assert math.isnan(statistics.spread([1.0]).std) and math.isnan(statistics.spread([]).mean)


def test_paired_difference_by_hand():
    # Differences 2, 3, 1: mean 2, std 1; t(0.975, 2) = 4.302653 / sqrt(3) = 2.484138.
    found = statistics.paired({0: 3, 1: 5, 2: 4, 7: 1}, {0: 1, 1: 2, 2: 3, 8: 9})
    assert found.n == 3
    np.testing.assert_allclose(found[1:4], [2, 2 - 2.484138, 2 + 2.484138], rtol=1e-6)
    assert found.verdict == "no difference seen"
    # Differences 2, 2.2, 1.8: std 0.2, half width 0.4968.
    up = statistics.paired({0: 3, 1: 4.2, 2: 4.8}, {0: 1, 1: 2, 2: 3})
    np.testing.assert_allclose(up[1:4], [2, 1.503172, 2.496828], rtol=1e-6)
    assert up.verdict == "higher"
    assert statistics.paired({0: 1, 1: 2, 2: 3}, {0: 3, 1: 4.2, 2: 4.8}).verdict == "lower"
    assert statistics.paired({0: 1}, {0: 2}).verdict == "cannot tell"
    assert statistics.paired({0: 1}, {1: 2}).n == 0
    # Equal runs: an interval of width 0 around 0.
    equal = {0: 1, 1: 2, 2: 3}
    assert statistics.paired(equal, equal).verdict == "no difference seen"


def test_two_seeds_or_a_wide_interval_cannot_tell():
    accuracy, distance = map(_quantities.of, ("consensus_accuracy", "consensus_distance"))
    # Differences 0.2 and 0: mean 0.1, t(0.975, 1) = 12.7062, half width 1.27: 254 points in all.
    two = statistics.paired({0: 0.9, 1: 0.7}, {0: 0.7, 1: 0.7})
    assert two.verdict == accuracy.verdict(two) == "cannot tell"
    # Both seeds by the same 4.4 points: an interval without width, which means nothing.
    assert statistics.paired({0: 0.54, 1: 0.64}, {0: 0.5, 1: 0.6}).verdict == "cannot tell"
    wide, narrow = (statistics.Difference(3, 0.01, -0.05, high) for high in (0.06, 0.04))
    assert accuracy.verdict(wide) == "cannot tell"
    assert accuracy.verdict(narrow) == "no difference seen"
    assert distance.verdict(wide) == "no difference seen"
    assert accuracy.verdict(statistics.Difference(3, 0.2, 0.1, 0.3)) == "higher"


@pytest.mark.parametrize(("effect", "seeds"), [(0.2, 199), (0.5, 34), (1.0, 10)])
def test_the_seeds_to_detect_an_effect_give_a_simulated_power_of_80_percent(effect, seeds):
    assert statistics.seeds_to_detect(effect, std=1.0) == seeds
    differences = np.random.default_rng(0).normal(effect, 1.0, (10_000, seeds))
    power = np.mean(stats.ttest_1samp(differences, 0, axis=1).pvalue < 0.05)
    # The standard error is 0.004, and rounding the seeds up adds less than 0.01 here.
    assert power == pytest.approx(0.8, abs=0.02)


def test_only_inconclusive_differences_need_seeds():
    def needed(*values):
        return statistics.paired(dict(enumerate(values)), {0: 0, 1: 0, 2: 0}).seeds_needed_text()

    assert needed(-0.02, 0.0, 0.02) == "about 34"
    assert needed(0.10, 0.11, 0.12) == ""
    assert needed(0.1) == "unknown"


def test_tied_seeds_keep_the_sampling_error_of_the_test_set():
    tied = dict.fromkeys(range(3), 0.9)
    found = statistics.paired_on_test_set(tied, tied, examples=40)
    # Both proportions are 37 / 42, and 1.96 * sqrt(2 * 37 * 5 / 42**3) = 0.13851.
    np.testing.assert_allclose([found.low, found.high], [-0.13851, 0.13851], atol=1e-5)
    assert found.verdict_on_accuracy == "cannot tell" and found.seeds_needed is None
    loss = statistics.paired_on_test_set(tied, dict.fromkeys(range(3), 0.8), examples=None)
    assert (loss.text(scale=1), loss.verdict) == ("+0.10", "cannot tell")


def test_intervals_cover_the_true_difference_on_new_test_sets():
    rng = np.random.default_rng(0)
    covered = 0
    for _ in range(400):
        values, reference = (
            dict(enumerate(rng.binomial(100, accuracy) / 100 + rng.normal(0, 0.005, 3)))
            for accuracy in (0.85, 0.8)
        )
        found = statistics.paired_on_test_set(values, reference, examples=100)
        covered += found.low <= 0.05 <= found.high
    assert covered >= 0.93 * 400


def test_the_size_of_a_test_set_follows_from_its_accuracies():
    assert statistics.infer_test_size([0.975, 0.977778, None, 0.980556]) == 360
    assert statistics.infer_test_size([]) is None
