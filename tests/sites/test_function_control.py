"""Validating, stopping and extending a run of `train_at_site`."""

import json
import shutil

import jax
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.sites._transport.link import Link
from tests.support.array_sites import (
    NAMES,
    SHARDS,
    STEPS,
    Crash,
    X,
    Y,
    assert_close,
    at_all_sites,
    classifier,
    crash_at,
    mlp,
    mlp_params,
    simulate,
    train,
)

slow = pytest.mark.slow

# With these labels, validation gets worse as soon as training has learned something.
HELD_OUT = {
    site: (X[rows][:11], 1 - Y[rows][:11]) for site, rows in zip(NAMES, SHARDS, strict=True)
}


def scores(params, sites):
    """Returns the cross-entropy and the accuracy on the held-out data of some sites."""
    x, y = (np.concatenate(parts) for parts in zip(*map(HELD_OUT.get, sites), strict=True))
    logits = np.float64(mlp(params, x)[1])
    losses = np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(y)), y]
    # The tolerance is for float32.
    return pytest.approx({"loss": losses.mean(), "accuracy": np.mean(logits.argmax(1) == y)}, 1e-5)


def rows_of(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def stop_at(step):
    def on_step(state, _):
        if state.step == step:
            raise ccl_jax.StopTraining

    return on_step


@pytest.mark.parametrize(
    ("algorithm", "local_steps", "end"),
    [
        ("qg-dsgdm-n", 1, 7),
        pytest.param("tree-all-reduce", 1, 6, marks=slow),
        pytest.param("diloco", 4, 8, marks=slow),
        pytest.param("sgp", 1, 7, marks=slow),
        pytest.param("dsgd", 2, 9, marks=slow),
    ],
)
def test_a_request_at_one_site_ends_all_at_the_same_step(algorithm, local_steps, end, folder):
    program = classifier(algorithm, local_steps=local_steps)

    def run(site):
        return train(program, folder, site, on_step=stop_at(5) if site == "c" else None)

    results = at_all_sites(run)
    wanted = ccl_jax.consensus(simulate(program, end).params)
    for (params, _), state, summary in [*results, train(program, folder, "a")]:
        assert (summary["steps"], summary["planned_steps"], int(state.step)) == (end, STEPS, end)
        assert summary["complete"] and summary["end_reason"] == "StopTraining"
        assert_close(params, wanted)


@slow
def test_a_stopped_run_can_lose_its_summary_and_can_be_continued(folder):
    program = classifier()
    at_all_sites(train, program, folder, on_step=stop_at(3))
    (folder / "b/summary.json").unlink()
    assert train(program, folder, "b", patience=0).summary["steps"] == 4
    (params, _), _, summary = at_all_sites(train, program, folder, steps=9)[0]
    assert_close(params, ccl_jax.consensus(simulate(program, 9).params))
    assert "planned_steps" not in summary


@pytest.mark.parametrize("algorithm", ["tree-all-reduce", pytest.param("qg-dsgdm-n", marks=slow)])
def test_early_stopping_keeps_the_model_with_the_lowest_pooled_loss(algorithm, folder):
    program = classifier(algorithm)

    def run(site):
        options = {"validation": HELD_OUT[site], "validate_every": 2, "early_stopping": 2}
        return train(program, folder, site, steps=40, **options)

    for site, (consensus, _, summary) in zip(NAMES, at_all_sites(run), strict=True):
        rows = rows_of(folder / site / "validation.jsonl")
        assert rows[-1] == summary["validation"] and rows[-1]["step"] == summary["steps"]
        assert rows[-1]["local"] == scores(consensus[0], site)
        assert rows[-1]["pooled"] == scores(consensus[0], NAMES)
        best = min(rows, key=lambda row: row["pooled"]["loss"])
        assert summary["best_validation"] == best
        assert 4 < summary["steps"] - best["step"] <= 6
        params, _ = ccl_jax.load_site_model(folder / site / "best.npz", mlp_params())
        assert best["pooled"] == scores(params, NAMES)
    assert_close(params, ccl_jax.consensus(simulate(program, best["step"]).params))


@slow
def test_a_site_that_has_missed_the_best_model_receives_it(folder):
    program = classifier()

    def run(site):
        options = {"validation": HELD_OUT[site], "validate_every": 2, "checkpoint_every": 1}
        if site == "b":
            with pytest.raises(Crash):
                train(program, folder, site, on_step=crash_at(9), **options)
            shutil.rmtree(folder / site)
        return train(program, folder, site, **options)

    bests = [result.summary["best_validation"] for result in at_all_sites(run)]
    models = [ccl_jax.load_site_model(folder / x / "best.npz", mlp_params())[0] for x in NAMES]
    for site, best, params in zip(NAMES, bests, models, strict=True):
        assert_close(params, models[0], atol=0)
        # The sums are masked, so only this site can have computed its own scores.
        assert best["step"] < 9 and best["local"] == scores(params, site)


@slow
@pytest.mark.parametrize("shares", [None, True])
def test_a_private_run_shares_its_scores_only_on_request(shares, folder, monkeypatch):
    names, send = set(), Link.send
    monkeypatch.setattr(Link, "send", lambda x, name, *y: names.add(name) or send(x, name, *y))
    mechanism = ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=STEPS, dataset_size=40)
    program = classifier(privacy=mechanism)

    def run(site):
        options = {"validation": HELD_OUT[site], "validate_every": 2, "share_validation": shares}
        return train(program, folder, site, batch_size=None, on_step=stop_at(4), **options)

    consensus, _, summary = at_all_sites(run)[0]
    assert summary["validation"]["local"] == scores(consensus[0], "a")
    assert (
        ("pooled" in summary["validation"]) == any("validation" in x for x in names) == bool(shares)
    )
    assert (summary["steps"], summary["privacy"]["epsilon"]) == (5, mechanism.epsilon())


@pytest.mark.parametrize("algorithm", ["tree-all-reduce", pytest.param("sgp", marks=slow)])
def test_an_exception_in_the_callback_is_saved_and_ends_the_wait_of_the_others(algorithm, folder):
    program = classifier(algorithm)

    def fail(site):
        error, message = (
            (Crash, None) if site == "a" else (ConnectionError, "program at a has raised")
        )
        with pytest.raises(error, match=message):
            train(program, folder, site, patience=0.2, on_step=crash_at(5) if site == "a" else None)
        return [path.name for path in (folder / site).glob("checkpoints/*")]

    assert at_all_sites(fail) == [["5"]] * 3


def exact(optimizer):
    return classifier(learning_rate=None, hyperparameters={"optimizer": optimizer})


def late_rate(step):
    return 0.1 / (1.0 + step)


def joined_rate(step):
    return jax.numpy.where(step < 5, 0.02, late_rate(step))


EXTENSIONS = {
    "argument": lambda rate: classifier(learning_rate=rate),
    "optimizer": lambda rate: exact(optax.adam(rate)),
    "injected": lambda rate: exact(optax.inject_hyperparams(optax.adam)(rate)),
    "gossip": lambda rate: classifier(optax.sgd(rate, momentum=0.9)),
}


@pytest.mark.parametrize(
    "kind", [x if x == "optimizer" else pytest.param(x, marks=slow) for x in EXTENSIONS]
)
def test_an_extended_run_keeps_its_optimizer_state_and_follows_the_new_schedule(kind, folder):
    at_all_sites(train, EXTENSIONS[kind](0.02), folder, steps=5)
    (params, _), _, summary = at_all_sites(train, EXTENSIONS[kind](late_rate), folder)[0]
    assert_close(params, ccl_jax.consensus(simulate(EXTENSIONS[kind](joined_rate)).params))
    (change,) = summary["changes"]
    name = "the learning rate" if kind == "argument" else "the Optax optimizer"
    assert change["step"] == 5 and name in change["changed"]


@slow
def test_an_injected_learning_rate_is_replaced(folder):
    at_all_sites(train, EXTENSIONS["injected"](0.02), folder, steps=5)
    state = at_all_sites(train, EXTENSIONS["injected"](0.25), folder)[0].state
    assert state.algorithm.optimizer.hyperparams["learning_rate"] == 0.25


@slow
@pytest.mark.parametrize("kind", EXTENSIONS)
def test_an_extension_without_a_learning_rate_is_refused(kind, folder):
    program = EXTENSIONS[kind](optax.linear_schedule(0.02, 0, 5))
    at_all_sites(train, program, folder, steps=4)
    at_all_sites(train, program, folder, steps=6)
    with pytest.raises(ValueError, match="learning rate is 0 in all steps from 7 to 12"):
        train(program, folder, "a")


@slow
def test_another_kind_of_optimizer_state_is_refused(folder):
    at_all_sites(train, exact(optax.sgd(0.02)), folder, steps=5)
    with pytest.raises(ValueError, match="the form of the optimizer state is not the same"):
        train(exact(optax.adam(0.02)), folder, "a")


@slow
def test_a_site_that_has_fetched_the_result_takes_part_in_an_extension(folder):
    program = exact(optax.adam(0.02))
    at_all_sites(train, program, folder, steps=5)
    shutil.rmtree(folder / "b")

    def deliver(site):
        return site != "c" and train(
            program, folder, site, steps=5, serve=site == "a", patience=0.5
        )

    served, fetched, _ = at_all_sites(deliver)
    assert fetched.summary["result_from"] == "a"
    assert_close(fetched.consensus, served.consensus, atol=0)
    assert not any(x.any() for x in jax.tree.leaves(fetched.state.algorithm))  # As in a new Adam.
    (params, _), _, summary = at_all_sites(train, program, folder)[1]
    assert_close(params, ccl_jax.consensus(simulate(program).params))
    assert summary["complete"] and not summary["result_from"]
