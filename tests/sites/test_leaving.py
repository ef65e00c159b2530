"""What the other sites do when one leaves, over real connections."""

import functools
import shutil
import time

import jax
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.sites.arrays._task import ArrayTask
from ccl_jax.sites.driver import outcomes, step_times
from tests.sites.test_connections import wait_until
from tests.sites.test_sum_over_sites import begin, log_of, results, total
from tests.support import real_sites
from tests.support.array_sites import (
    NAMES,
    Crash,
    X,
    Y,
    assert_close,
    classifier,
    crash_at,
    mlp,
    mlp_params,
    simulate,
    train,
)


def finish_without_c(program, folder):
    def run(name):
        on_step = crash_at(2) if name == "c" else None
        return train(program, folder, name, steps=6, patience=1, min_sites=2, on_step=on_step)

    a, b, c = (begin(run, name) for name in NAMES)
    assert isinstance(c.exception(60), Crash)
    return results([a, b])


@pytest.mark.parametrize("with_min_sites", ["", "a"])
def test_gossip_ends_without_a_site_only_if_all_others_allow_it(with_min_sites, folder):
    program = classifier("dsgd")

    def run(name):
        options = {"min_sites": 2} if name in with_min_sites else {}
        on_step = crash_at(2) if name == "c" else None
        return train(program, folder, name, patience=0.5, on_step=on_step, **options)

    *others, own = (begin(run, name) for name in NAMES)
    assert isinstance(own.exception(60), Crash)
    assert all("program at c has raised" in str(other.exception(60)) for other in others)
    resumed, *_ = results([begin(train, program, folder, name) for name in NAMES])
    assert resumed.summary["complete"]
    assert_close(resumed.consensus[0], ccl_jax.consensus(simulate(program).params))


def test_only_the_original_directory_and_validation_data_rejoin_a_run(folder, monkeypatch):
    start = functools.partial(begin, train, classifier(), folder, validation=(X, Y))
    a, b = map(start, "ab")
    assert isinstance(start("c", on_step=crash_at(2)).exception(60), Crash)
    monkeypatch.setattr(outcomes, "_outcomes", {})  # As in a new process.
    with pytest.raises(ValueError, match=r"still uses the run .* another `workdir`"):
        start("c", workdir=folder / "new").result(60)
    shutil.rmtree(folder / "c")
    with pytest.raises(ValueError, match="its validation data differ"):
        start("c", validation=(X, 1 - Y)).result(60)
    assert all(x.summary["complete"] for x in results([a, b, start("c")]))


def test_min_sites_is_refused_if_a_dropped_message_would_bias_the_method(folder):
    program = classifier("sgp")
    runs = [begin(train, program, folder, name, min_sites=2) for name in NAMES]
    assert all("Remove `min_sites`" in str(run.exception(60)) for run in runs)


@pytest.mark.slow
def test_an_extension_with_another_rate_continues_without_a_site_that_has_left(folder):
    finish_without_c(classifier("dsgd"), folder)
    slower = classifier("dsgd", learning_rate=0.01)
    runs = [begin(train, slower, folder, name, patience=1, min_sites=2) for name in "ab"]
    for result in results(runs):
        assert result.summary["steps"] == 12 and result.summary["sites_without_result"] == ["c"]
        assert result.summary["changes"] == [{"step": 6, "changed": ["the learning rate"]}]


@pytest.mark.slow_except("keeps")
@pytest.mark.parametrize("directory", ["keeps", "loses"])
def test_a_returning_site_gets_the_result_from_neighbours_in_a_later_sum(directory, folder):
    program = classifier("dsgd")
    finished, _ = finish_without_c(program, folder)
    connections = log_of(folder, "a").count("Connected to b")
    sums = [begin(total, folder, name) for name in "ab"]
    wait_until(lambda: log_of(folder, "a").count("Connected to b") > connections)
    if directory == "loses":
        shutil.rmtree(folder / "c")
    late = begin(train, program, folder, "c", steps=6, patience=1).result(60)
    assert_close(late.consensus, finished.consensus, atol=0)
    assert results([*sums, begin(total, folder, "c")]) == [321.0] * 3


def test_any_exception_reaches_the_other_sites_without_its_text(folder, monkeypatch):
    items, program = ArrayTask.items, classifier()

    def fail_at_c(task, *position):
        for number, item in enumerate(items(task, *position)):
            if task._exchange.site == 2 and number == 3:
                raise KeyError("patient 4711")
            yield item

    monkeypatch.setattr(ArrayTask, "items", fail_at_c)
    *others, own = (begin(train, program, folder, name, patience=0.5) for name in NAMES)
    assert isinstance(own.exception(60), KeyError)
    for name, other in zip("ab", others, strict=True):
        assert "program at c has raised an exception (KeyError)" in str(other.exception(60))
        assert "patient" not in log_of(folder, name)


def test_no_site_waits_for_one_whose_program_has_moved_on(folder):
    program = classifier()

    def run(name):
        with pytest.raises(Crash if name == "c" else ConnectionError) as error:
            on_step = crash_at(2) if name == "c" else None
            train(program, folder, name, patience=np.inf, on_step=on_step)
        assert name == "c" or "program at c has raised" in str(error.value)
        return total(folder, name, workdir=folder / f"next {name}")

    assert results([begin(run, name) for name in NAMES]) == [321.0] * 3


def test_the_advice_stops_naming_a_site_that_has_left(folder, monkeypatch):
    monkeypatch.setattr(step_times, "_REPORT_SECONDS", 0)
    monkeypatch.setattr(step_times, "_FIRST_LINE_SECONDS", 0)
    start = functools.partial(begin, train, classifier(), folder, patience=0.5, min_sites=2)

    def delay_then_crash(state, metrics):
        time.sleep(0.2)
        crash_at(5)(state, metrics)

    *others, own = start("a"), start("b"), start("c", on_step=delay_then_crash)
    assert isinstance(own.exception(60), Crash)
    for name, result in zip("ab", results(others), strict=True):
        before, after = log_of(folder, name).split("Continuing without c")
        assert "slowest site is c" in before and "slowest site is c" not in after
        assert "c" not in result.summary["bottleneck"]["sites"]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["tree-all-reduce", "optax"])
def test_a_readmitted_site_has_the_counters_and_the_best_model_of_the_others(algorithm, folder):
    """With exact averages, the sums are masked, which needs three remaining sites."""
    names, steps = "abcd", 30
    real_sites.write_site_file(folder, names)
    optimizer = optax.adam(optax.cosine_decay_schedule(0.02, steps))
    exact = {"algorithm": algorithm, "hyperparameters": {"optimizer": optimizer}}
    method = {"algorithm": optimizer} if algorithm == "optax" else exact
    _, step = ccl_jax.make_train_step(mlp, ccl_jax.graphs.make("ring", 4), **method)
    held_out = {name: (X[k::4][:5], Y[k::4][:5]) for k, name in enumerate(names)}

    def wait_for_d(state, _):
        if state.step >= 8 and "Continuing with all sites" not in log_of(folder, "a"):
            wait_until(lambda: log_of(folder, "a").count("Connected to d") > 1)
            time.sleep(0.2)

    def run(name, on_step=wait_for_d):
        options = {"name": name, "workdir": folder / name, "steps": steps, "on_step": on_step}
        options |= {"validation": held_out[name], "validate_every": 2}
        program = (step, mlp_params(), (X, Y))
        return train(program, folder, "a", patience=1, min_sites=3, **options)

    others = [begin(run, name) for name in "abc"]
    assert isinstance(begin(run, "d", crash_at(3)).exception(60), Crash)
    wait_until(lambda: "after step 6:" in log_of(folder, "a"))
    ended = results([*others, begin(run, "d")])
    assert "Received the model" in log_of(folder, "d")
    assert ("is not pooled" in log_of(folder, "a")) == (algorithm == "tree-all-reduce")
    models = [ccl_jax.load_site_model(folder / x / "best.npz", mlp_params())[0] for x in names]
    for name, (_, state, summary), params in zip(names, ended, models, strict=True):
        counts = [int(x[0]) for x in jax.tree.leaves(state.algorithm) if x.dtype == np.int32]
        assert counts == [steps, steps]
        assert list(summary["absent_sites"]) == ["d"] and not summary["sites_without_result"]
        assert_close(params, models[0], atol=0)
        own = ccl_jax.evaluate(step, params, held_out[name])
        assert summary["best_validation"]["local"] == pytest.approx(own, rel=1e-5)
