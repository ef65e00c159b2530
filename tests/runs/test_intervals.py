"""Intervals over test images: values worked out by hand, and coverage in seeded simulations."""

import numpy as np
import pytest
from scipy import stats

from ccl_jax.data import splits
from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.statistics import accuracy_interval, paired_difference
from ccl_jax.training import jackknife

TRIALS = 1000


def outcomes(rng, groups, size, only_first, only_second, tied):
    """Who is right on each image. With probability `tied` an image repeats its group's outcome."""
    shares = [only_first, only_second, 1 - only_first - only_second]
    own, shared = rng.choice(3, (groups, size), p=shares), rng.choice(3, (groups, 1), p=shares)
    kind = np.where(rng.random((groups, size)) < tied, shared, own).reshape(1, -1)
    return kind != 1, kind != 0, np.repeat(np.arange(groups), size)


def test_difference_by_hand():
    """4 examples are right only with the method and 2 only with the reference, of 10."""
    first, second = np.ones((2, 1, 10), bool)
    second[0, :4], first[0, 4:6] = False, False
    found = paired_difference(first, second)
    error = stats.sem([1, 1, 1, 1, -1, -1, 0, 0, 0, 0])
    np.testing.assert_allclose(found[1:4], (0.2, *stats.t.interval(0.95, 9, 0.2, error)))
    assert found.text().endswith("two models only") and found.verdict == "cannot tell"


def test_the_test_set_adds_the_variance_component_of_an_analysis_of_variance():
    rng = np.random.default_rng(0)
    by_part = rng.normal(size=(3, 10)) + rng.normal(size=10) + rng.normal(size=(3, 1))
    of_seeds, of_parts = by_part.mean(axis=1), by_part.mean(axis=0)
    residuals = by_part - of_seeds[:, None] - of_parts + by_part.mean()
    component = of_parts.var(ddof=1) - (residuals**2).sum() / 18 / 3
    margins = 4.302653 * stats.sem(of_seeds), 2.262157 * np.sqrt(component / 10)
    found = compared(of_seeds, by_part, None)
    assert found.high - found.mean == pytest.approx(np.hypot(*margins))


def compared(differences, by_part, examples):
    values, parts = dict(enumerate(differences)), dict(enumerate(by_part))
    zeros = dict.fromkeys(values, 0.0), dict(enumerate(0 * by_part))
    return statistics.paired_on_test_set(values, zeros[0], examples, (parts, zeros[1]))


def simulated_runs(rng, seeds, examples, group_size, of_examples, of_seeds):
    """Returns who is right, `[2, seeds, examples]`, and the groups. The accuracies are 62% and 60%.

    The advantage of the method varies between groups by `of_examples`, and between seeds by `of_seeds`.
    """
    groups = np.arange(examples) // group_size
    easy = rng.choice([0.35, 0.85], groups[-1] + 1)[groups]
    advantage = of_examples * rng.choice([-1, 1], groups[-1] + 1)[groups]
    advantage = advantage + rng.normal(0.02, of_seeds, (seeds, 1))
    shares = np.stack([easy + advantage / 2 + 0.01, easy - advantage / 2 + 0.01])
    return rng.random(shares.shape, np.float32) < shares, groups


@pytest.mark.slow_except("0-0-300-1-3", "0.2-0-300-5-3", "0.1-0.02-300-1-10", "0.1-0.02-10000-20-3")
@pytest.mark.parametrize("seeds", [3, 10])
@pytest.mark.parametrize(
    ("examples", "group_size"), [(300, 1), (10_000, 1), (300, 5), (10_000, 20)]
)
@pytest.mark.parametrize(("of_examples", "of_seeds"), [(0, 0), (0.2, 0), (0.1, 0.02)])
def test_coverage_with_seeds_and_examples(seeds, examples, group_size, of_examples, of_seeds):
    rng, covered, trials = np.random.default_rng(0), 0, 2000 if examples == 300 else 500
    for _ in range(trials):
        correct, groups = simulated_runs(rng, seeds, examples, group_size, of_examples, of_seeds)
        found = paired_difference(*correct, groups)
        covered += found.low <= 0.02 <= found.high
    assert 0.93 <= covered / trials <= 0.98


@pytest.mark.parametrize("seeds", [1, 3, 10])
def test_coverage_of_the_auc(seeds):
    rng, covered, trials = np.random.default_rng(0), 0, 500
    is_kept = jackknife.ranks(300, None) % 10 != np.arange(10)[:, None]
    shifts = np.array([1.2, 1.0])
    truth = -np.diff(stats.norm.cdf(shifts / np.sqrt(2)))[0]
    for _ in range(trials):
        is_ill = rng.random(300) < 0.3
        # The noise of a score comes from the example, from the method on it, and from the seed.
        noise = 0.8 * rng.normal(size=300) + 0.36 * rng.normal(size=(2, 1, 300))
        scores = shifts[:, None, None] * is_ill + noise + 0.48 * rng.normal(size=(2, seeds, 300))
        is_ordered = scores[..., is_ill, None] > scores[..., None, ~is_ill]
        by_pair = np.subtract(*is_ordered.astype(np.float32))
        ill, healthy = (
            is_kept[:, x] / is_kept[:, x].sum(1, keepdims=True) for x in (is_ill, ~is_ill)
        )
        without_part = ((ill @ by_pair) * healthy).sum(axis=-1)
        found = compared(by_pair.mean(axis=(1, 2)), jackknife.of(without_part), None)
        covered += found.low <= truth <= found.high
    assert 0.93 <= covered / trials <= 0.98


def test_the_noise_of_single_runs_is_not_counted_twice():
    correct, _ = simulated_runs(np.random.default_rng(0), 48, 10_000, 1, 0, 0)
    found = paired_difference(*correct)
    bound = statistics.paired_on_test_set(*(dict(enumerate(x.mean(1))) for x in correct), 10_000)
    assert found.high - found.mean < 1.3 * found.seed_margin < (bound.high - bound.mean) / 5


def test_a_bound_that_hides_a_difference_is_named_and_tells_nothing():
    reference = {0: 0.500, 1: 0.510, 2: 0.490}
    hidden, absent = (
        statistics.paired_on_test_set(values, reference, 10_000)
        for values in ({0: 0.507, 1: 0.518, 2: 0.497}, {0: 0.507, 1: 0.505, 2: 0.491})
    )
    assert (hidden.verdict, absent.verdict) == ("cannot tell", "no difference seen")
    assert hidden.text().endswith("] bound") and "upper bound" in statistics.explain([hidden])


def test_few_parts_are_unions_of_many():
    values = np.random.default_rng(0).normal(size=500)
    ranks = jackknife.ranks(500, None)
    many, few = (np.bincount(ranks % parts, values) * parts / 500 for parts in (50, 10))
    np.testing.assert_allclose(jackknife.aligned([many, few]), [few, few])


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
