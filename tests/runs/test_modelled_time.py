"""The modelled time and the asynchronous methods in the trainer."""

import signal
from fractions import Fraction

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax import Config, tasks
from ccl_jax.runs import _budget
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.preparation import _procedure, feeding, python_objects
from ccl_jax.runs.reporting.console import Reporter

CONFIG = Config(
    agents=4, partition="iid", train_samples=256, test_samples=100, batch_size=16, epochs=2
).replace(algorithm="dsgd", devices=1, quiet=True, figures=False)


@pytest.fixture(autouse=True)
def line():
    """Registers a task that compiles quickly."""
    x = np.linspace(-1, 1, 256, dtype=np.float32)[:, None]

    @tasks.register(
        "line", model=lambda w, x: x @ w, params=x[0], loss_fn=lambda z, y: (z - y) ** 2
    )
    def read(data_dir):
        return tasks.TaskData((x, x[:, 0]), (x / 2, x[:, 0] / 2))

    yield
    del tasks.REGISTRY["line"]


def test_a_budget_sets_the_steps_and_the_schedule():
    # A step sends 41,000 bytes to each of two neighbours, which takes 0.1 s.
    speeds = {"seconds_per_step": [0.05, 0.05, 0.05, 0.13], "bandwidth_mbps": 6.56}
    config = CONFIG.replace(**speeds, budget_seconds=4, schedule="late-decay", eval_every=1)
    result = ccl_jax.train(config, save=False)
    assert result["parameters"] * 4 == 41_000
    # The slow agent and its neighbours wait for each other in turn, so two steps take 0.13 + 0.1 +
    # 0.05 + 0.1 s. So 20 steps fit, although a pass over the data has only 4.
    assert [row["step"] for row in result.history] == [10, 20]
    assert [row["modelled_seconds"] for row in result.history] == [1.9, 3.8]
    assert result["samples_seen_per_agent"] == 20 * 16
    assert result["lr"] == pytest.approx(0.1 / 10)
    assert 0 < result["local_accuracy_slow_classes"] < 1


def test_no_step_of_the_budget_is_lost_to_the_epochs():
    config = CONFIG.replace(seconds_per_step=0.5, budget_seconds=9.9, epochs=10, eval_every=10)
    result = ccl_jax.train(config, save=False)
    assert [row["step"] for row in result.history] == list(range(1, 20, 2))
    assert result["modelled_seconds"] == 9.5


@pytest.mark.parametrize(
    "changes, steps, seconds",
    [
        # A gossip step takes 0.1 + 0.1 s, and a step with an all-reduce 0.1 + 6 * 0.1 s.
        ({"merge_at": 2}, 22, 11 * 0.2 + 11 * 0.7),
        ({"merge_at": 2, "final_merge": True}, 20, 10 * 0.2 + 10 * 0.7 + 0.6),
        ({"final_merge": True, "local_steps": 2}, 62, 62 * 0.1 + 31 * 0.1 + 0.6),
    ],
)
def test_merging_is_part_of_the_budget(changes, steps, seconds):
    config = CONFIG.replace(seconds_per_step=0.1, latency_ms=100, budget_seconds=10, **changes)
    result = ccl_jax.train(config.replace(task="line", eval_every=2), save=False)
    assert result["steps"] == steps
    assert result["modelled_seconds"] == pytest.approx(seconds)


def test_a_resumed_run_keeps_its_epochs_if_its_time_is_now_modelled_otherwise(
    tmp_path, monkeypatch
):
    config = CONFIG.replace(task="line", seconds_per_step=1, budget_seconds=40, epochs=4)
    config = config.replace(workdir=str(tmp_path), chunk_steps=1)

    def interrupt(self, step):
        if step == 26:
            signal.raise_signal(signal.SIGTERM)

    with monkeypatch.context() as patch, pytest.raises(Stopped):
        patch.setattr(Reporter, "step", interrupt)
        ccl_jax.train(config)
    monkeypatch.setattr(_budget, "_steps_within", lambda *_: 12)
    resumed = ccl_jax.train(config.replace(resume=True))
    assert [row["step"] for row in resumed.history] == [10, 20, 30, 40]


def test_periods_continue_through_the_epochs_of_the_data():
    class Feed:
        steps = 3

        def epoch(self, epoch, start=0):
            return iter(range(10 * epoch + start, 10 * epoch + 3))

    periods = feeding._Periods(Feed(), Fraction(9, 2))
    assert [list(periods.epoch(k)) for k in (1, 2)] == [[10, 11, 12, 20], [21, 22, 30, 31, 32]]
    assert list(periods.epoch(2, start=3)) == [31, 32]


@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": "ad-psgd", "budget_seconds": 2},
        pytest.param({"algorithm": "gossip-learning", "devices": 2}, marks=pytest.mark.slow),
        pytest.param({"straggle": "0.5:2"}, marks=pytest.mark.slow),
    ],
)
def test_an_interrupted_run_resumes_exactly(changes, tmp_path, monkeypatch):
    speeds = {"seconds_per_step": "0.1,0.1,0.7,0.15", "bandwidth_mbps": 9, "latency_ms": 7}
    config = CONFIG.replace(**speeds, **changes, chunk_steps=1)
    whole = ccl_jax.train(config, save=False)

    def interrupt(self, step):
        if step == 1:
            signal.raise_signal(signal.SIGTERM)

    with monkeypatch.context() as patch, pytest.raises(Stopped):
        patch.setattr(Reporter, "step", interrupt)
        ccl_jax.train(config.replace(workdir=str(tmp_path)))
    resumed = ccl_jax.train(config.replace(workdir=str(tmp_path), resume=True))
    for name in ("modelled_seconds", "bytes_sent_per_agent", "samples_seen_per_agent_min", "steps"):
        assert resumed[name] == whole[name]
    jax.tree.map(np.testing.assert_array_equal, resumed.params, whole.params)


def test_the_final_merge_is_timed_and_needs_its_links(tmp_path):
    (links := tmp_path / "links.csv").write_text("a,b,latency_ms\n0,1,10\n1,2,10\n2,3,10\n")
    config = CONFIG.replace(topology="chain", latency_ms=links, final_merge=True)
    with pytest.raises(ValueError, match="no link from agent 3 to agent 0"):
        ccl_jax.prepare(config)
    links.write_text(links.read_text() + "0,3,10\n")
    assert ccl_jax.train(config, save=False)["modelled_seconds"] == (8 + 6) / 100


@pytest.mark.parametrize(
    "changes, message",
    [
        ({"budget_seconds": 5}, "requires .?.?seconds_per_step"),
        ({"bandwidth_mbps": "10,20"}, "bandwidth_mbps has 2 values, but there are 4 agents"),
        ({"budget_seconds": 1.5, "seconds_per_step": 1}, "allows 1 steps of dsgd, but a run needs"),
        ({"budget_seconds": 1e9, "seconds_per_step": 1}, "more than 10,000,000 steps"),
    ],
)
def test_unusable_speeds_and_budgets_are_explained(changes, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.train(CONFIG.replace(**changes), save=False)


def test_sites_refuse_asynchronous_methods():
    config, at_sites = CONFIG.replace(algorithm="ad-psgd"), _procedure.Facts(sites=True)
    with pytest.raises(ValueError, match="Asynchronous algorithms run only in simulation"):
        _procedure.make_procedure(config, python_objects.Objects(), at_sites)
