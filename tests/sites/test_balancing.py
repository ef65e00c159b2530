"""With site_batch_size="auto", slow real sites take smaller batches."""

import itertools
import shutil
import time

import jax
import networkx as nx
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import balancing
from ccl_jax.sites.driver.step import stages
from ccl_jax.sites.driver.step.site_step import SiteStep
from tests.sites.test_function import private
from tests.sites.test_real_sites import FINE_TUNED, with_network
from tests.support import array_sites, digits_of_sites, real_sites
from tests.support.array_sites import (
    BATCH_SIZE,
    RING,
    SHARDS,
    STEPS,
    Crash,
    X,
    Y,
    assert_close,
    at_all_sites,
    classifier,
    crash_at,
    train,
)


@pytest.fixture
def seconds(monkeypatch):
    """The gradient seconds that each site reports after one real trial step. The second is slow."""
    by_site, trial_steps = [1.0, 4.0, 1.0], SiteStep.trial_steps

    def report(self, state):
        next(trial_steps(self, state))
        return itertools.repeat([by_site[self._exchange.site], 0.0])

    monkeypatch.setattr(SiteStep, "trial_steps", report)
    monkeypatch.setattr(balancing, "_ROUND_SECONDS", 0)
    return by_site


def stored_sizes(folder, names="abc"):
    return [RunDirectory(folder / x).read_json("site.json")["site_batch_size"] for x in names]


def entry(gradient, fixed=0.0, *, balances=True, size=32, follow=0.0):
    speed = balancing.Speed(gradient, fixed, size, follow)
    return {"balances": balances, "speed": speed._asdict()}


@pytest.mark.parametrize(
    ("roster", "expected"),
    [
        ([entry(1.0), entry(1.9), entry(1.2)], [32, 32, 32]),
        ([entry(0.001), entry(0.009)], [32, 32]),
        ([entry(1.0), entry(8.0), entry(4.0)], [32, 4, 8]),
        # The optimizer leaves 0.5 of 1.25 seconds for the gradient.
        ([entry(1.0, 0.25), entry(4.0, 0.75)], [32, 4]),
        # A follower waits 0.25 seconds for the update, and 0.25 for its transfer.
        ([entry(1.0, 0.25), entry(4.0, 2.0, follow=0.25)], [32, 6]),
        ([entry(1.0, balances=False), entry(8.0)], [32, 4]),
        # A site that keeps its batch sets the pace, but not if a smaller batch makes it the fastest.
        ([entry(1.0), entry(8.0), entry(4.0, balances=False)], [32, 16, 32]),
        ([entry(1.0), entry(1.0), entry(0.1, balances=False, size=2)], [32, 32, 32]),
    ],
)
def test_sizes(roster, expected):
    assert balancing.sizes(roster, nx.path_graph(len(roster)), 32) == expected


@pytest.mark.parametrize("change", [{"fixed_seconds": -1.0}, {"batch_size": "8"}, {"more": 1}])
def test_an_invalid_speed_is_recognized(change):
    speed = entry(1.0)["speed"]
    assert balancing.is_valid_speed(speed) and not balancing.is_valid_speed(speed | change)


def test_a_stored_speed_of_format_9_gives_the_same_sizes():
    roster = [entry(1.0), entry(8.0)]
    roster = [x | {"speed": x["speed"] | {"per_step": 32, "min_sites": 0}} for x in roster]
    assert all(balancing.is_valid_speed(x["speed"]) for x in roster)
    assert balancing.sizes(roster, nx.path_graph(2), 32) == [32, 4]


def test_only_stages_that_read_the_batch_count_as_the_gradient(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(stages, "time", type("Clock", (), {"perf_counter": lambda: clock[0]}))

    def taking(seconds, x):
        def wait(x):
            clock[0] += seconds
            return x

        return jax.pure_callback(wait, x, x)

    def step(params, batch):
        (total,) = stages.call_host("sum", [taking(3, params * batch)], [params])
        return taking(2, params - total)

    ones = np.ones(2, np.float32)
    assert stages.Staged(step, ones, ones).timed(ones, ones)[1].tolist() == [3, 2]


@pytest.mark.slow
def test_the_optimizer_is_timed_after_its_first_steps(folder, monkeypatch):
    counts = set()

    def schedule(count):
        jax.debug.callback(lambda x: counts.add(int(x)), count)
        return 0.1

    monkeypatch.setattr(balancing, "_ROUND_SECONDS", 0)
    program = classifier(optax.sgd(schedule))
    at_all_sites(train, program, folder, steps=1, site_batch_size="auto")
    assert counts == {0, *range(100, 106)}


def test_slow_sites_are_measured_without_their_data(folder):
    seen = []

    def run(site):
        def delay(x):
            seen.append(np.all(x == 1))
            time.sleep(0.02 * len(x) * (site != "a"))
            return x

        def model(params, x):
            return array_sites.mlp(params, jax.pure_callback(delay, x, x))

        _, step = ccl_jax.make_train_step(model, RING, "tree-all-reduce", learning_rate=0.1)
        size = None if site == "a" else "auto"
        options = {"data": (X[:32], Y[:32]), "batch_size": 32, "steps": 1}
        program = (step, array_sites.mlp_params(), (X, Y))
        train(program, folder, site, site_batch_size=size, **options)

    at_all_sites(run)
    fast, *slow = stored_sizes(folder)
    assert fast == 32 and max(slow) < 16
    assert seen.count(False) == 3


@pytest.mark.slow_except("directory")
@pytest.mark.parametrize("lost", ["nothing", "directory"])
def test_a_restarted_site_keeps_its_size_although_its_speed_changes(lost, folder, seconds):
    step, state, _ = program = classifier()

    def run(site):
        options = {"site_batch_size": "auto", "patience": np.inf}
        if site == "b":
            with pytest.raises(Crash):
                train(program, folder, site, on_step=crash_at(3), **options)
            seconds[1] = 1.0
            if lost == "directory":
                shutil.rmtree(folder / site)
        return train(program, folder, site, **options)

    results = at_all_sites(run)
    batches = ccl_jax.batches(X, Y, SHARDS, BATCH_SIZE, epochs=STEPS, site_batch_sizes=[8, 2, 8])
    for batch in itertools.islice(batches, STEPS):
        state, _ = jax.jit(step)(state, batch)
    for result in results:
        assert_close(result.consensus[0], ccl_jax.consensus(state.params))


@pytest.mark.slow_except("privacy")
@pytest.mark.parametrize("reason", ["privacy", "local Adam", "ignored labels"])
def test_a_slow_site_says_why_it_keeps_the_whole_batch(reason, folder, seconds):
    program = classifier(optax.adam(0.01)) if reason == "local Adam" else classifier()
    options = private() if reason == "privacy" else {"steps": 1}
    if reason == "ignored labels":
        program = (*program[:2], (X, np.where(np.arange(60) % 5, Y, -1)))
    at_all_sites(train, program, folder, site_batch_size="auto", **options)
    assert len(set(stored_sizes(folder))) == 1
    expected = "because differential privacy" if reason == "privacy" else "change the objective"
    assert expected in (folder / "b/site.log").read_text()
    roster = RunDirectory(folder / "b").read_json("site.json")["roster"]
    assert ("speed" in roster[1]) == (reason != "privacy")


@pytest.mark.slow
def test_a_simulation_says_that_its_sites_are_equally_fast(digits, tmp_path, capsys):
    assert (
        digits_of_sites.simulate(digits("ab"), tmp_path, "--epochs=1", "--site_batch_size=auto")
        == 0
    )
    assert "equally fast" in capsys.readouterr().err


@pytest.mark.slow_except("exact")
@pytest.mark.parametrize("name", ["exact", "fine-tuned"])
def test_the_command_equals_the_simulation_of_its_sizes(name, digits, tmp_path, seconds):
    data, simulated = digits("ab"), tmp_path / "simulated"
    method = ("--algorithm=tree-all-reduce",) if name == "exact" else FINE_TUNED
    flags = [*with_network(method, tmp_path), "--batch_size=16", "--epochs=1"]
    assert digits_of_sites.simulate(data, simulated, *flags, "--site_batch_size=b=4") == 0
    real_sites.write_site_file(tmp_path, "ab")
    flags = [*digits_of_sites.COMMON, *flags, "--site_batch_size=auto"]
    real_sites.run_in_threads(
        [[*flags, *real_sites.trusting_flags_of(x, data, tmp_path)] for x in "ab"]
    )
    digits_of_sites.assert_same_run(simulated, tmp_path, "ab")
    assert stored_sizes(tmp_path, "ab") == [16, 4]


@pytest.mark.slow
def test_an_extended_image_run_keeps_its_size(digits, tmp_path, seconds):
    flags = ["--algorithm=tree-all-reduce", "--batch_size=16", "--trust_peers"]
    real_sites.train(
        "ab",
        digits("ab"),
        tmp_path,
        *digits_of_sites.COMMON,
        *flags,
        "--epochs=1",
        "--site_batch_size=auto",
    )
    seconds[1] = 1.0
    real_sites.run_in_threads(
        [[f"--workdir={tmp_path / x}", "--resume", "--epochs=2"] for x in "ab"]
    )
    assert RunDirectory(tmp_path / "b").summary()["epochs"] == 2
    assert stored_sizes(tmp_path, "ab") == [16, 4]
