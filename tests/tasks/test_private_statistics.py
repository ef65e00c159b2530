"""Means and class sizes in a private run, which spend its budget and are released once."""

import dataclasses
import json

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax import tasks
from ccl_jax.privacy import statistics
from experiments import export
from tests.sites.test_heart_example import write_hospitals

library = pytest.importorskip("dp_accounting")

X = np.random.default_rng(0).normal([5400, 13], [900, 2], size=(3000, 2))
Y = (X[:, 0] > 6100).astype(int)
TEST = (X + 0.5, Y)
# The noise of one statistic at epsilon 3.
NOISE = library.get_sigma_gaussian(3, 1e-5) / 0.05**0.5


def centred(x, mean):
    return (x - mean) / np.array([900.0, 2.0])


def register(groups=None):
    @tasks.register("clinic", model=nn.Dense(2), preprocess=centred)
    def read(data_dir, mean_over_sites):
        mean = mean_over_sites(X, 0, [9000, 30])
        return tasks.TaskData((X, Y), TEST, train_groups=groups, preprocessing={"mean": mean})

    quietly = {"devices": 1, "quiet": True, "figures": False}
    return ccl_jax.Config(
        task="clinic", agents=2, epochs=1, dp_epsilon=3, dp_sample_rate=1, **quietly
    )


def mean_of(*arguments, releases=None):
    @tasks.register("mean", model=nn.Dense(2), preprocess=centred)
    def read(data_dir, mean_over_sites):
        return tasks.TaskData((X[:2], Y[:2]), preprocessing={"mean": mean_over_sites(*arguments)})

    dataset = tasks.load(tasks.get("mean"), None, site=tasks.Site(releases=releases))
    return np.array(dataset.preprocessing["mean"]), dataset.notes


def test_a_mean_clips_skips_gaps_and_counts_a_group_once(registries):
    values = [[1, 8], [3, np.nan], [50, 2]]
    mean, notes = mean_of(values, 0, 10)
    np.testing.assert_allclose(mean, [14 / 3, 5])
    assert "clips 1 of 6 values" in notes[0]
    np.testing.assert_allclose(mean_of(values, 0, 10, ["a", "a", "b"])[0], [6, 5])
    for arguments in [
        (values, 0, np.inf),
        (values, 1, 1),
        (values, [0] * 3, 1),
        (values, 0, 1, [0]),
    ]:
        with pytest.raises(ValueError, match="finite bounds"):
            mean_of(*arguments)


def test_a_mean_has_the_noise_that_its_sensitivity_requires(registries):
    # One example changes 400 counts and 400 sums by 1 each, and four sites add noise.
    releases = statistics.Releases(3, None, seed=0, sites=4, stored={})
    mean, _ = mean_of(np.zeros((1, 400)), -1, 1, releases=releases)
    assert np.std(releases.stored["mean 1"][1]) == pytest.approx(NOISE * 800**0.5 * 2, rel=0.08)
    assert abs(mean).max() <= 1


def test_a_patient_counts_once_in_the_sizes_of_the_classes():
    labels, groups = np.array([0, 0, 0, 1, 1, -1]), np.array([7, 7, 7, 7, 8, 8])

    def noisy(labels, groups):
        return statistics.Releases(3, None, 0, 1, {}).class_counts(labels, groups, 2000)

    noise = noisy(labels[-1:], None)
    assert noise.std() == pytest.approx(NOISE, rel=0.05)
    np.testing.assert_allclose((noisy(labels, None) - noise)[:3], [3, 2, 0], atol=1e-9)
    np.testing.assert_allclose((noisy(labels, groups) - noise)[:3], [0.75, 1.25, 0], atol=1e-9)


def test_a_statistic_is_not_released_again_and_their_number_is_limited():
    releases = statistics.Releases(3, None, None, 1, {})
    first = [releases.noisy(f"mean {k}", np.ones(2), 1) for k in range(10)]
    np.testing.assert_array_equal(releases.noisy("mean 0", np.ones(2), 1), first[0])
    with pytest.raises(ValueError, match="have changed since"):
        releases.noisy("mean 0", np.zeros(2), 1)
    with pytest.raises(ValueError, match="at most 10"):
        releases.noisy("mean 10", np.ones(2), 1)


def test_one_budget_covers_the_statistics_also_after_a_restart(registries, tmp_path):
    config = register().replace(class_weights="balanced", workdir=str(tmp_path))
    result = ccl_jax.train(config)
    stated = result["privacy"]
    whole = (stated["noise_multiplier"] ** -2 + 2 * NOISE**-2) ** -0.5
    assert stated["private"] and 2.98 < library.get_epsilon_gaussian(whole, 1e-5) <= 3.001

    first, again = result.run, ccl_jax.prepare(config.replace(resume=True))
    run = ccl_jax.prepare(config.replace(workdir=str(tmp_path / "other")))
    weights = json.loads((tmp_path / "summary.json").read_text())["class_weights"]
    assert list(again.objective.class_weights) == weights != list(run.objective.class_weights)
    np.testing.assert_allclose(weights, 1500 / np.bincount(Y), rtol=0.1)
    mean = again.dataset.preprocessing["mean"]
    assert mean != run.dataset.preprocessing["mean"] and first.privacy.private
    np.testing.assert_allclose(mean, X.mean(axis=0), rtol=0.05)

    assert export.main(["export", f"--run={tmp_path}", "--format=npz"]) == 0
    about = json.loads((tmp_path / "export/consensus.npz.json").read_text())
    assert about["preprocessing"] == {"mean": mean}
    assert about["sums"][0][0] == pytest.approx([3000, 3000], abs=150)


def test_a_mean_must_protect_the_groups_of_its_task(registries):
    with pytest.raises(ValueError, match="its means must also protect"):
        ccl_jax.prepare(register(groups=np.arange(3000) // 2))


def test_a_mean_must_not_have_more_units_than_its_task(registries):
    releases = statistics.Releases(3, None, 0, 1, {})
    with pytest.raises(ValueError, match=r"got 4 rows, but .* only 2"):
        mean_of(np.zeros(4), 0, 1, releases=releases)
    with pytest.raises(ValueError, match=r"got 3 groups, but .* only 2"):
        mean_of(np.zeros(4), 0, 1, [0, 1, 2, 2], releases=dataclasses.replace(releases, stored={}))


def test_a_value_that_is_derived_from_a_noisy_mean_is_not_private(registries):
    config = register()

    @tasks.register("scaled", model=nn.Dense(2), preprocess=lambda x, mean, std: (x - mean) / std)
    def read(data_dir, mean_over_sites):
        mean = mean_over_sites(X, 0, [9000, 30])
        std = np.sqrt(np.mean((X - mean) ** 2, axis=0))
        return tasks.TaskData((X, Y), TEST, preprocessing={"mean": mean, "std": std})

    stated = ccl_jax.prepare(config.replace(task="scaled")).data.guarantee
    assert not stated.private and "preprocessing['std'] is not an unchanged" in stated.statement
    assert "['mean']" not in stated.statement


def test_a_site_sends_no_mean_that_fails_to_protect_its_groups(registries):
    register(groups=np.arange(3000) // 2)
    releases, sent = statistics.Releases(3, None, None, 1, {}), []
    site = tasks.Site("a", releases=releases, noisy_total=lambda x, call: sent.append(x) or x)
    with pytest.raises(ValueError, match="its means must also protect"):
        tasks.load(tasks.get("clinic"), None, site=site)
    assert not sent and not releases.stored


def test_seeded_statistics_stay_not_private_if_the_steps_become_secret(registries):
    run = ccl_jax.privacy.with_secret(ccl_jax.prepare(register().replace(dp_secret=False)))
    assert not run.data.guarantee.private and "its statistics" in run.data.guarantee.statement


def test_balanced_weights_of_images_come_from_noisy_counts():
    config = ccl_jax.Config(dataset="digits", agents=4, dp_epsilon=3, dp_sample_rate=1, devices=1)
    run = ccl_jax.prepare(config.replace(class_weights="balanced"))
    errors = run.data.class_totals - np.bincount(run.dataset.train_labels)
    assert errors.all() and abs(errors).max() < 7 * 2 * NOISE
    assert run.privacy.statistics_noise == pytest.approx(NOISE, rel=2e-3)
    totals = run.data.class_totals
    np.testing.assert_allclose(run.objective.class_weights, totals.mean() / totals)


def test_only_the_heart_task_with_public_constants_is_private(tmp_path):
    write_hospitals(tmp_path)
    for task in ("heart", "heart-flamby"):
        config = ccl_jax.Config(
            task=task, data_dir=str(tmp_path), agents=4, dp_epsilon=3, devices=1
        )
        stated = ccl_jax.prepare(config.replace(dp_sample_rate=1)).data.guarantee
        assert stated.private == (task == "heart")
    assert "exact statistics" in stated.statement
