"""Calls in the forms of earlier releases go through `compat`, and calls in the current form do not."""

import contextlib
import dataclasses
import inspect
import json
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax import algorithms, graphs, losses, training, trees
from ccl_jax.network import Network, Round
from ccl_jax.runs import trainer
from ccl_jax.training import Objective
from tests.support import tiny_main
from tests.support.tiny import CLASSES, IMAGE, TinyModel, batch, spread

HERE = Path(__file__).parent
PACKAGE = Path(ccl_jax.__file__).parent
RING = Network(graphs.make("ring", 4))
VALUES = np.array([0.0, 3.0, 6.0, 9.0], np.float32)


@contextlib.contextmanager
def compat_calls():
    """Yields a set that, after the block, has the names of the functions of `compat` that ran."""
    executed, names = set(), set()
    sys.setprofile(lambda frame, event, _: executed.add(frame.f_code))
    try:
        yield names
    finally:
        sys.setprofile(None)
    files = {code: Path(code.co_filename) for code in executed}
    assert any(PACKAGE in file.parents for file in files.values())
    names |= {code.co_name for code, file in files.items() if file.parent == PACKAGE / "compat"}
    names.discard("find_spec")  # Python asks every finder for a module that is not installed.


def test_a_run_executes_no_code_of_compat(tmp_path):
    """From settings to a step with cross-features."""
    with compat_calls() as called:
        config = tiny_main.DEFAULTS.replace(lambda_m=0.1, lambda_d=0.1, workdir=str(tmp_path / "a"))
        run = ccl_jax.prepare(config)
        state = trainer.first_state(run)
        jax.eval_shape(trainer.make_step(run), state, batch(config.agents, image=(8, 8, 1)))
    assert called == set()


def test_an_own_method_and_loop_execute_no_code_of_compat(monkeypatch):
    monkeypatch.setitem(algorithms.REGISTRY, "own", None)  # Removes the entry after the test.
    del algorithms.REGISTRY["own"]
    with compat_calls() as called:
        algorithms.register("own", summary="a test", reference="none")(lambda: with_sgd(today))
        model, objective = TinyModel(), Objective(CLASSES, lambda_m=0.1, lambda_d=0.1)
        for name in ("own", "qg-dsgdm-n"):
            method = algorithms.create(name)
            state = training.init_state(model, method, RING, objective, IMAGE, jax.random.key(0))
            step = training.make_step(model, method, RING, objective, lambda t: 0.1)
            jax.eval_shape(step, state, batch(4))
            talk = RING.round(0)
            exchanged = method.communicate(state.params, state.algorithm, talk, 0.1)
            talk.gather(exchanged[2])
            talk.traffic()
            assert type(exchanged) is tuple and type(talk) is Round
    assert called == set()


def test_the_library_executes_no_code_of_compat():
    def apply_fn(params, inputs):
        features = jnp.tanh(inputs @ params["hidden"])
        return features, features @ params["head"]

    one = {"hidden": jnp.ones((5, 6)), "head": jnp.zeros((6, 3))}
    inputs, labels = jnp.ones((4, 2, 5)), jnp.zeros((4, 2), int)

    def program():
        ring = graphs.make("ring", 4)
        params = ccl_jax.gossip(ccl_jax.replicate(one, 4), ring)
        cross = ccl_jax.compute_cross_features(apply_fn, params, inputs, labels, ring, 3)
        jax.vmap(ccl_jax.ccl_losses)(jax.vmap(apply_fn)(params, inputs)[0], labels, cross)
        init, step = ccl_jax.make_train_step(
            apply_fn, ring, "qg-dsgdm-n", learning_rate=0.1, lambda_m=0.1, lambda_d=0.1
        )
        state, _ = step(init(one, inputs[0]), ccl_jax.Batch(inputs, labels))
        return ccl_jax.consensus(state.params)

    with compat_calls() as called:
        jax.eval_shape(program)
    assert called == set()


def test_an_old_form_is_seen_to_execute_compat():
    with compat_calls() as called, pytest.warns(DeprecationWarning):
        RING.round(0).mix(VALUES)
    assert "_bare_arrays" in called


def test_compat_replaces_no_object_of_the_package():
    assert training.make_step is training.step.make_step
    assert training.init_state is training.step.init_state
    namespaces = [
        vars(module)
        for name, module in list(sys.modules.items())
        if name.startswith("ccl_jax.") and not name.startswith("ccl_jax.compat")
    ]
    namespaces += [vars(Network), vars(Round)]
    from_compat = {
        name
        for namespace in namespaces
        for name, value in namespace.items()
        if inspect.isfunction(value) and Path(value.__code__.co_filename).parent.name == "compat"
    }
    assert from_compat - {"__getattr__"} == {"unmetered"}  # Both only add old names.


def communicate(params, state, network, lr):
    """Gossip, and something that is only a reply: as 2e3e69d has it."""
    answers = network.reply(jnp.stack([state] * 2, axis=1))
    mixed, _ = algorithms.base.gossip(network, params, 0.5)
    return mixed, state + answers.sum(axis=1)


def today(params, state, talk, lr):
    answers = talk.reply("answers", jnp.stack([state] * 2, axis=1), compress=False)
    models = talk.send("params", params)
    mixed, _ = algorithms.base.gossip(talk, models, 0.5)
    return mixed, state + answers.sum(axis=1), models


def with_sgd(communicate):
    """A method for four agents with this exchange and a plain gradient step."""
    return algorithms.Algorithm(
        lambda params, _: jnp.ones((4, 1)),
        communicate,
        lambda grads, at, state, talk, lr: (trees.axpy(-lr, grads, at), state),
    )


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_method_need_not_be_registered():
    """It learns the same as one of today's form, with cross-features of what it has sent."""

    def one_step(communicate):
        model, method = TinyModel(), with_sgd(communicate)
        objective = Objective(CLASSES, lambda_m=0.1)
        step = training.make_step(model, method, RING, objective, lambda t: 0.1)
        state = training.init_state(model, method, RING, IMAGE, jax.random.key(0))
        return jax.jit(step)(state._replace(params=spread(state.params)), batch(4))

    (old, seen), (new, expected) = one_step(communicate), one_step(today)
    jax.tree.map(np.testing.assert_array_equal, old.params, new.params)
    assert old.algorithm.tolist() == [[3.0]] * 4
    jax.tree.map(np.testing.assert_array_equal, seen.traffic, expected.traffic)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_an_old_method_in_a_prepared_run_trains_through_the_old_entry_point(tmp_path):
    """A method of 2e3e69d and `train(run=, stop=)` of 66217f7 give the result of the current forms."""

    def prepared(name, communicate):
        config = tiny_main.DEFAULTS.replace(
            agents=4, epochs=1, lambda_m=0.1, figures=False, workdir=str(tmp_path / name)
        )
        return dataclasses.replace(ccl_jax.prepare(config), algorithm=with_sgd(communicate))

    expected = ccl_jax.execute(prepared("new", today))
    run = prepared("old", communicate)
    with contextlib.ExitStack() as stack:
        trainer.open_directory(run, stack)
        summary = trainer.train(run=run, stop=lambda: 0)
    for name in ("steps", "cross_entropy", "model_variant_loss", "bytes_sent_per_agent"):
        assert summary[name] == expected[name] > 0


def test_make_serves_programs_that_unpack_two_values_and_three():
    method = algorithms.make("dsgd")
    state = method.init(VALUES, RING.round(0))
    mixed, _, models = method.communicate(VALUES, state, RING.round(0), 0.1)
    assert models.own is VALUES
    with pytest.warns(DeprecationWarning, match="eval_params, state, models"):
        same, _ = method.communicate(VALUES, state, RING.round(0, ()), 0.1)
    np.testing.assert_allclose([mixed, same], [[4, 3, 6, 5]] * 2, rtol=1e-6)


def test_bare_arrays_are_accepted_by_their_old_keywords():
    talk = RING.round(0)
    with pytest.warns(DeprecationWarning) as warnings:
        mixed, moved = algorithms.base.gossip(network=talk, params=VALUES, gossip_rate=0.5)
        gathered = talk.gather(tree=VALUES)
        returned = RING.round(0).reply(tree=gathered)
        unmetered = RING.round(0).unmetered().mix(tree=VALUES)
    assert {warning.filename for warning in warnings} == {__file__}
    np.testing.assert_allclose([mixed, moved], [[2, 3, 6, 7], [2, 0, 0, -2]], atol=1e-6)
    np.testing.assert_allclose(unmetered, [4, 3, 6, 5], rtol=1e-6)
    assert returned.tolist() == [[value] * 2 for value in VALUES]
    assert talk.traffic().messages.tolist() == [[2, 2, 2, 2]]  # Sent once; [exchanges, agents].


def test_losses_accept_heard():
    with pytest.warns(DeprecationWarning, match="received="):
        received = losses.collect([], RING.round(0), None, None, batch(4), CLASSES, heard={"a": 1})
    assert received == {"a": 1}
    own = losses.Own(jnp.ones((2, 3)), jnp.ones((2, 2)), jnp.arange(2), jnp.ones(2, bool))
    loss = losses.feature_norm.feature_norm_loss
    with pytest.warns(DeprecationWarning, match="received="):
        assert loss(own, heard={}, distance=None) == loss(own, {}, None) > 0


def test_objective_accepts_the_sam_settings_by_position():
    with pytest.warns(DeprecationWarning, match="sam_rho="):
        objective = Objective(10, 0.1, 0.2, "mse", None, False, 0, (), {}, 1, 0.05, True)
    assert objective == Objective(10, lambda_m=0.1, lambda_d=0.2, sam_rho=0.05, sam_adaptive=True)


@pytest.mark.parametrize("release", ["2e3e69d", "66217f7", "26427b1", "a927f09"])
@pytest.mark.parametrize("last", ["topology", "lr", "on_divergence"])
def test_config_accepts_the_positional_order_of_every_release(release, last):
    names = json.loads((HERE / release / "names.json").read_text())
    order = (names.get("ccl_jax.runs.config") or names["experiments.config"])["Config"]
    order = order[: order.index(last) + 1]
    changes = {"image_size": 32, "workers": 3, "agents": 8, "lambda_d": 0.3, "lr": 0.5, "keep": 4}
    expected = ccl_jax.Config(**{name: changes[name] for name in changes if name in order})
    with pytest.warns(DeprecationWarning, match=f"the last one is {last}"):
        assert ccl_jax.Config(*(getattr(expected, name) for name in order)) == expected


def test_config_accepts_its_first_settings_by_position_without_a_warning():
    assert ccl_jax.Config("digits", None, "iid") == ccl_jax.Config(partition="iid")


def test_a_call_in_no_form_gets_the_error_of_the_current_form():
    with pytest.raises(TypeError, match="missing 1 required positional argument: 'key'"):
        training.init_state(TinyModel(), with_sgd(today), RING, Objective(CLASSES), IMAGE)
    with pytest.raises(TypeError, match="unexpected keyword argument 'rate'"):
        algorithms.base.gossip(RING.round(0), VALUES, rate=0.5)
    with pytest.raises(TypeError, match="unexpected keyword argument 'lambda_x'"):
        Objective(10, lambda_x=0.1)
    with pytest.raises(TypeError, match="Pass the settings by keyword"):
        ccl_jax.Config(*["digits"] * 30)
