"""Intervals over test images: values worked out by hand, and coverage in seeded simulations."""

import numpy as np
import pytest
from scipy import stats

from ccl_jax.data import splits
from ccl_jax.runs.reporting.statistics import accuracy_interval, paired_difference

TRIALS = 1000


def outcomes(rng, groups, size, only_first, only_second, tied):
    """Who is right on each image. With probability `tied` an image repeats its group's outcome."""
    shares = [only_first, only_second, 1 - only_first - only_second]
    own, shared = rng.choice(3, (groups, size), p=shares), rng.choice(3, (groups, 1), p=shares)
    kind = np.where(rng.random((groups, size)) < tied, shared, own).reshape(1, -1)
    return kind != 1, kind != 0, np.repeat(np.arange(groups), size)


def test_difference_by_hand():
    """12 images are right only with the method and 4 only with the reference, of 100."""
    first, second = np.ones((2, 1, 100), bool)
    second[0, :12], first[0, 12:16] = False, False
    found = paired_difference(first, second)
    values = np.array([1] * 13 + [-1] * 5 + [0] * 84)  # With the two added images.
    expected = stats.t.interval(0.95, 101, values.mean(), stats.sem(values))
    assert (found.n, found.mean) == (100, pytest.approx(0.08))
    np.testing.assert_allclose((found.low, found.high), expected)


def test_methods_that_always_agree_still_have_an_interval():
    found = paired_difference(np.ones((1, 50), bool), np.ones((1, 50), bool))
    assert found.low < -0.05 and found.high > 0.05


@pytest.mark.parametrize(
    "groups, size, only_first, only_second, tied",
    [
        (30, 1, 0.10, 0.02, 0),
        (240, 1, 0.05, 0.06, 0),
        (240, 1, 0.02, 0.00, 0),
        (1000, 1, 0.20, 0.05, 0),
        (20, 5, 0.05, 0.00, 1),
        (40, 8, 0.15, 0.05, 0.8),
    ],
)
def test_the_interval_covers_the_true_difference(groups, size, only_first, only_second, tied):
    rng, covered = np.random.default_rng(0), 0
    for _ in range(TRIALS):
        found = paired_difference(*outcomes(rng, groups, size, only_first, only_second, tied))
        covered += found.low <= only_first - only_second <= found.high
    # 95%, less three standard errors of the simulation.
    assert covered / TRIALS >= 0.93
    if groups >= 240 and only_second:
        assert covered / TRIALS <= 0.975


def test_ignoring_groups_would_not_cover():
    rng, covered = np.random.default_rng(0), 0
    for _ in range(TRIALS):
        found = paired_difference(*outcomes(rng, 40, 8, 0.15, 0.05, 0.8)[:2])
        covered += found.low <= 0.1 <= found.high
    assert covered / TRIALS < 0.8


def test_coverage_with_models_trained_in_cross_validation():
    """Nearest-mean classifiers on Gaussian classes, whose true accuracy is known in closed form."""
    rng, covered, trials = np.random.default_rng(0), 0, 400
    signs, centre = np.tile([-1, 1], 60), np.full(30, 0.2)
    folds = splits.folds((signs > 0).astype(int), np.arange(120), 5)
    for _ in range(trials):
        # Multiplied by its label, every image is drawn around the same centre.
        own, others = rng.normal(centre, 1, (120, 30)), rng.normal(centre, 1, (360, 30))
        correct, accuracy = np.zeros((2, 1, 120), bool), np.zeros(2)
        for fold in range(5):
            train = own[folds != fold]
            for method, data in enumerate([np.concatenate([train, others]), train]):
                direction = data.mean(axis=0) / np.linalg.norm(data.mean(axis=0))
                correct[method, 0, folds == fold] = own[folds == fold] @ direction > 0
                accuracy[method] += stats.norm.cdf(centre @ direction) / 5
        found = paired_difference(*correct)
        covered += found.low <= accuracy[0] - accuracy[1] <= found.high
    assert covered / trials >= 0.92


def test_seeds_that_disagree_widen_the_interval():
    steady = np.tile(np.arange(400) % 2 == 0, (2, 1))
    erratic = np.stack([np.ones(400, bool), np.zeros(400, bool)])
    reference = np.zeros((2, 400), bool)
    narrow, wide = paired_difference(steady, reference), paired_difference(erratic, reference)
    assert narrow.mean == wide.mean == 0.5 and narrow.low > 0.4 and wide.low < 0


def test_accuracy_interval_is_wilsons_and_counts_identical_images_once():
    correct = np.arange(400) < 360
    wilson = stats.binomtest(360, 400).proportion_ci(method="wilson")
    np.testing.assert_allclose(accuracy_interval(correct), wilson, atol=2e-4)
    few = stats.binomtest(1, 4).proportion_ci(method="wilson")
    np.testing.assert_allclose(accuracy_interval(np.arange(4) < 1), few)
    copies = accuracy_interval(np.repeat(correct, 5), np.repeat(np.arange(400), 5))
    np.testing.assert_allclose(copies, wilson, atol=2e-4)
