"""A run that is marked as private meets the numbers that it states."""

import dataclasses
import json
import math
from collections.abc import Callable

import numpy as np
import pytest
from flax import linen as nn
from scipy import optimize, stats

import ccl_jax
from ccl_jax import privacy, tasks
from ccl_jax.privacy import _accounting
from ccl_jax.runs import api
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.arrays import _disclosure
from ccl_jax.sites.arrays._data import SiteData
from ccl_jax.sites.driver import stored_sums
from ccl_jax.training.library import step_parts
from experiments.study import run_identity

pytest.importorskip("dp_accounting")

X = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int32)
ALL = np.arange(40)
REPEATED = np.concatenate([ALL, [7, 7]])


def gaussian_epsilon(mechanism: privacy.Mechanism, influence: float) -> float:
    """The exact epsilon of full batches (Balle & Wang, arXiv:1805.06530, Theorem 8)."""
    mu = influence * math.sqrt(mechanism.steps) / mechanism.noise_multiplier

    def excess(epsilon: float) -> float:
        tail = math.exp(epsilon) * stats.norm.cdf(-mu / 2 - epsilon / mu)
        return stats.norm.cdf(mu / 2 - epsilon / mu) - tail - mechanism.delta

    return optimize.brentq(excess, 0, 100)


@pytest.fixture
def task(registries, tmp_path) -> Callable[..., ccl_jax.Config]:
    def register(rows=ALL, groups=None, model=None, sums=False) -> ccl_jax.Config:
        name = f"records-{len(tasks.REGISTRY)}"

        @tasks.register(name, model=model or nn.Dense(2))
        def read(data_dir, sum_over_sites):
            x = X - sum_over_sites(X.sum(axis=0)) / 40 if sums else X
            clients = np.arange(len(rows)) % 2
            return tasks.TaskData((x[rows], Y[rows]), (-x, 1 - Y), clients, train_groups=groups)

        settings = {"agents": 2, "epochs": 3, "devices": 1, "quiet": True, "figures": False}
        workdir = str(tmp_path / name)
        return ccl_jax.Config(
            task=name, dp_epsilon=1, dp_sample_rate=1, workdir=workdir, **settings
        )

    return register


def test_the_defaults_are_secret_noise_and_the_patient(task):
    run = ccl_jax.prepare(task(groups=ALL % 10))
    assert (run.privacy.secret, run.privacy.dataset_size, run.privacy.group_size) == (True, 5, 8)
    assert run.data.guarantee[:4] == (True, 1, 1e-5, "group of training examples")


def test_agents_with_examples_of_one_patient_share_the_budget(task):
    run = ccl_jax.prepare(task(groups=ALL // 2))  # Each agent has one example of every patient.
    assert run.data.guarantee.epsilon == 1
    assert gaussian_epsilon(run.privacy, math.sqrt(2)) == pytest.approx(1, abs=0.01)


def test_repeated_rows_raise_the_stated_epsilon_unless_they_are_declared(task):
    run = ccl_jax.prepare(task(REPEATED))
    assert run.data.guarantee.epsilon == pytest.approx(gaussian_epsilon(run.privacy, 3), abs=0.01)
    assert "occurs 3 times" in run.data.guarantee.statement
    distinct = ccl_jax.prepare(task(REPEATED, groups=np.arange(42)))
    assert distinct.data.guarantee.epsilon == 1 and distinct.privacy.group_size is None


def test_repeated_images_raise_the_stated_epsilon():
    config = ccl_jax.Config(agents=2, epochs=3, partition="iid", dp_epsilon=1, dp_sample_rate=1)
    digits = api.read(config).select(REPEATED)
    data = ccl_jax.prepare(config.replace(devices=1), digits).data
    assert data.guarantee.epsilon == pytest.approx(gaussian_epsilon(data.privacy, 3), abs=0.01)


def test_the_bound_for_copies_in_sampled_batches_is_safe():
    # At this rate, nearly every batch is full.
    mechanism = privacy.Mechanism(noise_multiplier=8, steps=4, dataset_size=50, sampling_rate=0.999)
    parts = (_accounting.Part(8, mechanism.sampling, 4, copies=2),)
    exact = gaussian_epsilon(mechanism, 2)
    assert exact < _accounting.composed_epsilon(parts, 1e-5) < 1.1 * exact
    stated = privacy.guarantee(
        mechanism, 1, privacy.Terms.of_task(protects_groups=False, copies=500)
    )
    assert not stated.private and "occurs 500 times" in stated.statement


@pytest.mark.parametrize(("size", "delta"), [(99_999, 1e-5), (100_000, 1e-6), (1_200_000, 1e-7)])
def test_the_default_delta_is_below_one_over_the_number_of_examples(size, delta):
    assert privacy.calibrate(1.0, steps=1, dataset_size=size).delta == delta
    config = ccl_jax.Config(dp_epsilon=1, dp_sample_rate=1)
    assert privacy.for_run(config, np.array([size - 60_000, 60_000])).delta == delta


def test_a_model_that_is_initialized_from_an_example_is_refused(task):
    class Centred(nn.Module):
        @nn.compact
        def __call__(self, x):
            return nn.Dense(2)(x - self.param("centre", lambda key: x[:1]))

    with pytest.raises(ValueError, match="initializes its model from the values"):
        ccl_jax.prepare(task(model=Centred()))


def test_exact_sums_make_a_run_not_private(task):
    stated = ccl_jax.prepare(task(sums=True)).data.guarantee
    assert not stated.private and "not private, because its preprocessing" in stated.statement


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, (True, 3, 3e-5)),
        ({"private": False}, (False, 1, 1e-5)),
        ({"unit": "group of training examples"}, (False, 1, 1e-5)),
        ({"statement": "This excludes the earlier run from whose model"}, (False, 1, 1e-5)),
    ],
)
def test_the_guarantee_includes_that_of_the_initial_model(task, tmp_path, changes, expected):
    earlier = {"private": True, "epsilon": 2, "delta": 2e-5, "unit": "example", "statement": ""}
    (tmp_path / "model.npz.json").write_text(json.dumps({"privacy": earlier | changes}))
    run = ccl_jax.prepare(task().replace(init_from=str(tmp_path / "model.npz")))
    assert run.data.guarantee[:3] == pytest.approx(expected)


def test_a_stored_run_resumes_with_the_earlier_defaults(task):
    config = task(groups=ALL % 10)
    old = ccl_jax.prepare(config.replace(dp_secret=False, dp_unit="image", dp_delta=1e-5))
    old.directory.create(dataclasses.asdict(old.config) | {"made_with": {"format": 8}})
    resumed = ccl_jax.prepare(config.replace(resume=True))
    assert resumed.privacy == old.privacy
    assert (resumed.privacy.secret, resumed.privacy.group_size) == (False, None)


def test_study_records_keep_their_identity():
    plain = ccl_jax.Config(model="lenet5", eval_every=1)
    assert run_identity.settings_of(plain) == {}
    seeded = plain.replace(dp_epsilon=3, dp_secret=False, dp_unit="image", dp_delta=1e-5)
    assert run_identity.settings_of(seeded) == {"dp_epsilon": 3}
    assert run_identity.settings_of(plain.replace(dp_epsilon=3))["dp_secret"] is True


def test_a_site_states_its_repeated_rows_and_its_exact_sums(tmp_path):
    mechanism, directory = privacy.calibrate(1.0, steps=3, dataset_size=50), RunDirectory(tmp_path)
    data = SiteData((X[REPEATED], Y[REPEATED]), None, None, 50, 0, mechanism)
    ring = ccl_jax.graphs.make("ring", 3)
    _, step = ccl_jax.make_train_step(lambda w, x: x @ w, ring, learning_rate=1, privacy=mechanism)
    arguments = (step_parts.of(step), [], 3, data, None, directory)
    sent, stated = _disclosure.of_run(*arguments)
    assert stated.private and sent.spending.copies == 3 and not sent.exact
    assert stated.epsilon == pytest.approx(gaussian_epsilon(mechanism, 3), abs=0.01)
    exact_sum = stored_sums.StoredSum({"entries": []}, "", True, is_exact=True)
    stored_sums.write(directory, "scale", exact_sum)
    sent, stated = _disclosure.of_run(*arguments)
    assert not stated.private and sent.exact
