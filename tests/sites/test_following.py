"""A slow real site skips the optimizer's update, and still has the state that it would have computed."""

import itertools
import shutil

import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.sites.driver import balancing
from ccl_jax.sites.driver.step.site_step import SiteStep
from tests.support import array_sites, digits_of_sites, real_sites
from tests.support.array_sites import (
    NAMES,
    STEPS,
    Crash,
    X,
    Y,
    assert_close,
    at_all_sites,
    crash_at,
    simulate,
)

NOTE = "skips the optimizer's update"


@pytest.fixture(autouse=True)
def update_seconds(monkeypatch):
    """The second site follows the first. Gradients are so quick that all batches stay whole."""
    by_site = [1.0, 9.0, 2.0]

    def report(self, state):
        return itertools.repeat([0.1, by_site[self._exchange.site]])

    monkeypatch.setattr(SiteStep, "trial_steps", report)
    monkeypatch.setattr(balancing, "_ROUND_SECONDS", 0)
    return by_site


def program_with(optimizer="adam", graph=array_sites.RING, **arguments):
    arguments = {"learning_rate": 0.05, "hyperparameters": {"optimizer": optimizer}} | arguments
    init, step = ccl_jax.make_train_step(array_sites.mlp, graph, "tree-all-reduce", **arguments)
    return step, init(array_sites.mlp_params(), X[:1]), (X, Y)


def train(program, folder, site, **arguments):
    # Unlike a whole state, parameters let the steps reuse their memory.
    usual = {"state": array_sites.mlp_params(), "site_batch_size": "auto", "patience": np.inf}
    return array_sites.train(program, folder, site, **usual | arguments)


def followers(folder, names=NAMES):
    return "".join(x for x in names if NOTE in (folder / x / "site.log").read_text())


def assert_same_states(results):
    for result in results[1:]:
        assert_close(result.state.params, results[0].state.params, atol=0)
        assert_close(result.state.algorithm, results[0].state.algorithm, atol=0)


def assert_simulated(results, program, steps=STEPS):
    assert_same_states(results)
    assert_close(results[1].consensus[0], ccl_jax.consensus(simulate(program, steps).params))


def test_a_follower_skips_its_updates_and_gets_the_same_state(folder, monkeypatch):
    skipped, without_update = [], SiteStep.without_update

    def record(self, state, item):
        skipped.append(int(state.step))
        return without_update(self, state, item)

    monkeypatch.setattr(SiteStep, "without_update", record)
    monkeypatch.setattr(SiteStep, "repeat_update", lambda *_: pytest.fail("It made an update."))
    program = program_with()
    assert_simulated(at_all_sites(train, program, folder), program)
    assert followers(folder) == "b" and skipped == list(range(STEPS))


@pytest.mark.slow_except("b-nothing")
@pytest.mark.parametrize("lost", ["nothing", "directory"])
@pytest.mark.parametrize("crashing", ["a", "b"])
def test_a_source_or_its_follower_restarts(crashing, lost, folder):
    program = program_with()

    def run(site):
        if site == crashing:
            with pytest.raises(Crash):
                train(program, folder, site, on_step=crash_at(4))
            if lost == "directory":
                shutil.rmtree(folder / site)
        return train(program, folder, site)

    assert_simulated(at_all_sites(run), program)


@pytest.mark.slow
def test_a_follower_continues_without_its_source(folder):
    program = program_with()

    def run(site):
        options = {"min_sites": 2, "patience": 3}
        if site != "a":
            return train(program, folder, site, **options)
        with pytest.raises(Crash):
            train(program, folder, site, on_step=crash_at(4), **options)

    _, *results = at_all_sites(run)
    assert_same_states(results)
    assert results[0].state.algorithm.optimizer[0].count == STEPS
    assert "receives the model from c" in (folder / "b/site.log").read_text()


@pytest.mark.slow
def test_the_model_passes_through_a_follower(folder, update_seconds):
    update_seconds[2] = 9.0
    program = program_with("soap", ccl_jax.graphs.make("chain", 3))
    assert_same_states(at_all_sites(train, program, folder))
    assert followers(folder) == "bc"


@pytest.mark.slow
def test_masked_sums_give_the_same_result_without_a_follower(folder):
    program, data = program_with(), {"data": (X[:32], Y[:32]), "batch_size": 32}

    def run(site, size):
        workdir = folder / site if size else folder / f"whole-{site}"
        options = {"site_batch_size": size, "workdir": workdir}
        return train(program, folder, site, **data, **options)

    assert_same_states(at_all_sites(run, size="auto") + at_all_sites(run, size=None))
    assert followers(folder) == "b"


@pytest.mark.slow
def test_a_stopped_run_is_extended(folder):
    def stop(state, _):
        if state.step == 3:
            raise ccl_jax.StopTraining

    program = program_with()
    results = at_all_sites(train, program, folder, on_step=stop, steps=40)
    assert_simulated(results, program, results[0].summary["steps"])
    assert_simulated(at_all_sites(train, program, folder, steps=41), program, 41)


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["compression", "schedule-free"])
def test_no_site_follows(reason, folder):
    if reason == "compression":
        program = program_with(compression="int8")
    else:
        program = program_with(optax.contrib.schedule_free_adamw(0.05), learning_rate=None)
    at_all_sites(train, program, folder, steps=2)
    assert followers(folder) == ""


@pytest.mark.slow
def test_the_command_equals_its_simulation(digits, tmp_path):
    data, simulated = digits("ab"), tmp_path / "simulated"
    flags = [
        "--algorithm=tree-all-reduce",
        "--hparam=optimizer=muon",
        "--batch_size=16",
        "--epochs=2",
    ]
    assert digits_of_sites.simulate(data, simulated, *flags) == 0
    real_sites.write_site_file(tmp_path, "ab")
    flags = [*digits_of_sites.COMMON, *flags, "--site_batch_size=auto"]
    real_sites.run_in_threads(
        [[*flags, *real_sites.trusting_flags_of(x, data, tmp_path)] for x in "ab"]
    )
    digits_of_sites.assert_same_run(simulated, tmp_path, "ab")
    assert followers(tmp_path, "ab") == "b"
