"""Random combinations of settings are refused clearly, or keep the invariants of every run.

`pytest -m "" --seeds=N` tests N combinations. A failure prints its settings.
"""

import signal
import traceback
from pathlib import Path

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.checkpoints import Checkpoints, Stopped
from ccl_jax.runs.reporting.console import Reporter
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training.divergence import Diverged
from tests.combinations import draws
from tests.support import seeds
from tests.support.methods import ASYNCHRONOUS

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

FURTHER_SETTINGS = 7
# Most messages contain one of these words, so they do not count as the cause of a refusal.
SUBJECT = ("task", "dataset", "model", "agents", "epochs", "seed", "lr")
COUNTERS = (
    *("step", "bytes_sent_per_agent", "bytes_sent_per_agent_max", "communication_rounds"),
    *("modelled_seconds", "samples_seen_per_agent", "samples_seen_per_agent_min"),
)
MEASURED_TIMES = (
    *("seconds_training", "seconds_per_step", "images_per_second", "examples_per_second"),
)
# The clock adds up float32 durations.
ROUNDING = 1 + 1e-4


def pytest_generate_tests(metafunc):
    seeds.parametrize(metafunc, fast=range(4), slow=range(8))


def test_every_setting_is_drawn_or_listed_as_an_exception():
    undrawn = {name for name in draws.FIELDS if not draws.values_of(name)}
    assert undrawn - draws.NOT_DRAWN == set()
    assert {*draws.TEXTS, *draws.NOT_DRAWN} <= draws.FIELDS.keys()


def test_a_combination_is_refused_clearly_or_keeps_the_invariants(
    seed, registries, tmp_path, monkeypatch
):
    draws.register()
    rng = np.random.default_rng(seed)
    settings = accepted_settings(rng)
    print(settings)
    config = make_config(settings, tmp_path / "whole")
    run = ccl_jax.prepare(config)
    try:
        summary = ccl_jax.execute(run)
    except ValueError as error:  # Only the clock can find that a budget is too small.
        assert config.budget_seconds is not None, error
        check_refusal(error, {"budget_seconds": config.budget_seconds})
        return
    except Diverged:
        pytest.skip("The run has diverged.")
    rows = run.directory.read_metrics()
    check_counters(run, summary, rows)
    if config.speeds() is not None:
        check_clock(run, summary)
    check_resuming(config, int(rng.integers(summary["steps"])) + 1, tmp_path, monkeypatch)


def make_config(settings, workdir=None):
    return ccl_jax.Config(**settings, workdir=workdir and str(workdir), quiet=True, figures=False)


def accepted_settings(rng):
    """Adds one setting after another, and omits those that are refused."""
    settings, algorithm = draws.subject(rng), draws.method(rng)
    print(settings)
    for topology in ("ring", "star", "full"):
        if is_accepted(settings, {"algorithm": algorithm, "topology": topology}):
            settings |= {"algorithm": algorithm, "topology": topology}
            break
    else:
        pytest.fail(f"{algorithm} accepts none of the graphs.")
    for change in draws.further_settings(rng, algorithm, FURTHER_SETTINGS):
        if is_accepted(settings, change):
            settings |= change
    return settings


def is_accepted(settings, change):
    print(f"Trying {change}")
    try:
        ccl_jax.prepare(make_config(settings | change))
    except ValueError as error:
        print(f"Refused: {error}")
        check_refusal(error, {k: x for k, x in settings.items() if k not in SUBJECT} | change)
        return False
    return True


def check_refusal(error, change):
    """A clear refusal is one line of our own, which names one of the drawn settings or its value."""
    message = str(error)
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    assert Path(ccl_jax.__file__).parent in Path(frame.f_code.co_filename).parents, message
    assert "\n" not in message and len(message) < 500, message
    values = [x for value in change.values() for x in np.atleast_1d(value) if isinstance(x, str)]
    words = [*change, *(value.split(":")[0].split("=")[0] for value in values)]
    spoken = message.lower().replace("-", " ").replace("_", " ")
    assert any(word.replace("-", " ").replace("_", " ") in spoken for word in words), message


def everyone_trains(config):
    """Whether every agent computes a gradient in every step."""
    samples_clients = any("client" in text for text in config.hparam)
    return not (config.offline or samples_clients or config.algorithm in ASYNCHRONOUS)


def check_counters(run, summary, rows):
    config = run.config
    assert [row["epoch"] for row in rows] == list(range(1, config.epochs + 1))
    for name in COUNTERS:
        values = [0, *(row[name] for row in rows if name in rows[-1])]
        assert values == sorted(values), name
    sent, rounds = summary["bytes_sent_per_agent"], summary["communication_rounds"]
    assert sent <= summary["bytes_sent_per_agent_max"] <= sent * config.agents
    assert sent == 0 or rounds > 0
    if config.algorithm == "isolated" and not (config.final_merge or config.merge_at):
        assert run.objective.weights or sent == rounds == 0

    sizes = run.partition.sizes
    is_weighted = any(text.startswith("weighting") for text in config.hparam)
    has_usual_epochs = not (config.budget_seconds or config.steps_per_epoch or config.dp_epsilon)
    if has_usual_epochs:
        assert summary["steps"] == config.epochs * np.ceil(sizes.max() / config.batch_size)
    if "samples_seen_per_agent" in summary and config.dp_epsilon is None:
        seen = summary["samples_seen_per_agent"]
        assert seen <= summary["steps"] * np.minimum(sizes, config.batch_size).mean()
        if has_usual_epochs and everyone_trains(config) and not run.data.agent_batch_sizes:
            expected = config.epochs * sizes
            if config.algorithm == "diloco" or (config.algorithm == "fedavg" and is_weighted):
                expected = np.maximum(expected, summary["steps"])  # No batch stays empty.
            assert seen == pytest.approx(expected.mean())


def check_clock(run, summary):
    """The time is at least that of the busiest resource, and at most that of all of them in turn."""
    config, seconds = run.config, summary["modelled_seconds"]
    per_agent = lambda value: np.array(str(value).split(","), float)
    step_seconds = per_agent(config.seconds_per_step or 0)
    if config.site_batch_size:
        step_seconds = run.network.rates.seconds_per_step
    bytes_per_second = per_agent(config.bandwidth_mbps or np.inf) * 1e6 / 8
    computing = summary["steps"] * step_seconds.max()
    all_bytes = summary["bytes_sent_per_agent"] * config.agents
    waiting = summary["communication_rounds"] * (config.latency_ms or 0) / 1000

    if config.algorithm not in ASYNCHRONOUS:
        assert seconds <= (computing + 2 * all_bytes / bytes_per_second.min() + waiting) * ROUNDING
    if everyone_trains(config):
        assert seconds * ROUNDING >= computing
    if everyone_trains(config) and not config.straggle:
        assert seconds * ROUNDING >= summary["bytes_sent_per_agent_max"] / bytes_per_second.max()
    if config.seconds_per_step and config.dp_epsilon is None:
        most_gradients = seconds / step_seconds * ROUNDING
        assert summary["samples_seen_per_agent"] <= most_gradients.mean() * config.batch_size

    if config.budget_seconds is not None:
        assert seconds <= config.budget_seconds * ROUNDING
        # One more exchange would not have fitted. The longest one can take several times the mean.
        exchange = seconds / summary["steps"] * config.local_steps
        slowest = step_seconds.max() * config.local_steps
        assert seconds + 2 * exchange + slowest >= 0.95 * config.budget_seconds


def check_resuming(config, step, folder, monkeypatch):
    """Interrupts the same run with a signal, resumes it, and compares all results bitwise."""
    report_step = Reporter.step

    def interrupt(reporter, number):
        report_step(reporter, number)
        if number == step:
            signal.raise_signal(signal.SIGUSR1)

    config = config.replace(workdir=str(folder / "resumed"))
    with monkeypatch.context() as patch:
        patch.setattr(Reporter, "step", interrupt)
        try:
            assert (
                ccl_jax.train(config)["steps"] == step
            )  # Only the last step cannot be interrupted.
        except Stopped:
            assert not (folder / "resumed/summary.json").exists()
    resumed = ccl_jax.train(config.replace(resume=True))

    results = []
    for name in ("whole", "resumed"):
        rows = RunDirectory(folder / name).read_metrics()
        rows = [{k: x for k, x in row.items() if k not in MEASURED_TIMES} for row in rows]
        checkpoints = Checkpoints(folder / name / "checkpoints")
        results.append((rows, checkpoints.arrays(resumed["steps"])))
    (rows, arrays), (resumed_rows, resumed_arrays) = results
    assert resumed_rows == rows
    jax.tree.map(np.testing.assert_array_equal, resumed_arrays, arrays)
    assert ccl_jax.load_run(folder / "resumed").step == resumed["steps"]
