"""With site_batch_size="auto", the slow agents of a simulated run do less work."""

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax import tasks
from ccl_jax.runs.fitting import Fitter
from tests.combinations import draws
from tests.tasks import conftest as regression

# The last agent needs 0.1 s for its optimizer, and 0.025 s for each of 16 examples.
SPEEDS = {"seconds_per_step": "0.2,0.2,0.2,0.5", "optimizer_share": 0.2, "site_batch_size": "auto"}
RUN = {"algorithm": "tree-all-reduce", "agents": 4, "batch_size": 16, "epochs": 2, "devices": 1}
IMAGES = {"model": "small", "partition": "iid", "train_samples": 128, "test_samples": 20}
NO_FOLLOWERS = {"compression": "int8"}
SOAP = {"hparam": ["optimizer=soap"], "optimizer_share": None, "batch_size": 32}


@pytest.fixture(autouse=True)
def small_model(registries):
    ccl_jax.models.register("small")(draws.Classifier)


def config_of(**settings):
    return ccl_jax.Config(**(RUN | SPEEDS | settings), quiet=True, figures=False)


def register(loss_fn):
    x = np.random.default_rng(0).normal(size=(128, 3))
    data = tasks.TaskData((x, x.sum(axis=1)), (-x, -x.sum(axis=1)))
    tasks.register("sums", model=regression.Net(), loss_fn=loss_fn)(lambda _: data)
    return {"task": "sums", "partition": "iid"}


@pytest.mark.parametrize("is_task", [False, True])
def test_the_clock_and_the_samples_follow_the_smaller_batch(is_task, tmp_path):
    data = register(regression.squared_error) if is_task else IMAGES
    summary = ccl_jax.train(config_of(**data, **NO_FOLLOWERS, workdir=tmp_path / "run"))
    assert summary["steps"] == 4
    assert summary["modelled_seconds"] == pytest.approx(4 * 0.2)
    assert summary["samples_seen_per_agent_min"] == 4 * 4
    assert summary["samples_seen_per_agent"] == 4 * (3 * 16 + 4) / 4
    assert is_task or "local_accuracy_slow_classes" in summary


def test_every_agent_keeps_its_weight_and_a_restart_gets_the_same_batches():
    config = config_of(**IMAGES, **NO_FOLLOWERS)
    first, second = (Fitter(ccl_jax.prepare(config)).feed for _ in "ab")
    _, batch = first.epoch(2)
    np.testing.assert_array_equal(batch.mask, [[1] * 16] * 3 + [[4] * 4 + [0] * 12])
    jax.tree.map(np.testing.assert_array_equal, next(second.epoch(2, start=1)), batch)


def test_the_optimizer_takes_its_whole_time():
    run = ccl_jax.prepare(config_of(**IMAGES, **SOAP, **NO_FOLLOWERS))
    # SOAP takes 58% of 0.5 s, and the gradient half as long for 23 of 32 examples.
    assert run.data.agent_batch_sizes == (32, 32, 32, 23)
    assert run.network.rates.seconds_per_step[3] == pytest.approx(0.29 + 0.21 * 23 / 32)


@pytest.mark.parametrize("is_task", [False, True])
def test_a_neighbor_computes_the_update_of_a_slow_agent(is_task, tmp_path):
    data = register(regression.squared_error) if is_task else IMAGES
    whole = ccl_jax.train(
        config_of(**data, site_batch_size=None, optimizer_share=None, workdir=tmp_path / "a")
    )
    summary = ccl_jax.train(config_of(**data, workdir=tmp_path / "b"))
    # The neighbour's update takes 0.04 s, which leaves time for 6 examples instead of 4.
    assert summary["samples_seen_per_agent_min"] == 4 * 6
    assert summary["modelled_seconds"] == pytest.approx(4 * 0.2)
    assert summary["communication_rounds"] == whole["communication_rounds"] + 4
    more_bytes = summary["bytes_sent_per_agent"] - whole["bytes_sent_per_agent"]
    # In each of 4 steps, one of 4 agents sends twice the model's float32 parameters.
    assert more_bytes == 2 * 4 * summary["parameters"]


def test_a_budget_counts_the_balanced_steps(tmp_path):
    summary = ccl_jax.train(config_of(**IMAGES, budget_seconds=2.1, workdir=tmp_path / "run"))
    assert summary["steps"] == 10 and summary["modelled_seconds"] == pytest.approx(2)
    # The sum takes four rounds on this ring, and the updated model one.
    assert summary["communication_rounds"] == 10 * 5


def test_an_agent_follows_only_if_its_link_is_fast_enough():
    near, far = (ccl_jax.prepare(config_of(**IMAGES, **SOAP, latency_ms=x)) for x in (100, 200))
    # SOAP takes 0.29 s at the slow agent, and 0.116 s at the others.
    assert near.network.forwarding.messages.sum() == 1 and far.network.forwarding is None
    size = near.data.agent_batch_sizes[3]
    assert near.network.rates.seconds_per_step[3] == pytest.approx(0.216 + 0.21 * size / 32)


def test_batches_stay_whole_if_smaller_ones_would_change_the_privacy_or_the_objective():
    def pairwise(outputs, targets):
        errors = outputs[1] - targets
        return ((errors[:, None] - errors[None]) ** 2).mean(axis=1)

    for settings, reason in (
        (IMAGES | {"dp_epsilon": 3, "dp_secret": False}, "privacy"),
        (IMAGES | {"algorithm": "adam"}, "objective"),
        (register(pairwise) | NO_FOLLOWERS, "objective"),
    ):
        run = ccl_jax.prepare(config_of(**settings))
        assert run.data.agent_batch_sizes == () and reason in run.data.notes[-1]
        assert run.network.rates.seconds_per_step.tolist() == [0.2, 0.2, 0.2, 0.5]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"seconds_per_step": None}, "requires.*seconds_per_step"),
        ({"site_batch_size": None}, "requires.*site_batch_size"),
        ({"site_batch_size": "8"}, "must be auto"),
        ({"optimizer_share": 1.5}, "from 0 to 1"),
    ],
)
def test_wrong_settings_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.prepare(config_of(**IMAGES, **settings))
