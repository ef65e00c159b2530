"""Frozen weights exist once: they are neither stacked, compiled into executables nor saved twice."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax import tasks
from ccl_jax.runs.preparation import provenance, run_inputs
from tests.released import frozen_task
from tests.released.test_runs import unpack

TABLE = np.random.default_rng(0).normal(size=(4096, 8)).astype(np.float32)
TOKENS = np.random.default_rng(1).permutation(len(TABLE))[:128].astype(np.int32)
LABELS = (TABLE[TOKENS, 0] > 0).astype(int)
HEAD = np.zeros((8, 2), np.float32)


@pytest.fixture(autouse=True)
def no_compiled_table():
    """JAX warns if an executable contains so many bytes of constants, and a warning fails a test."""
    name = "jax_captured_constants_warn_bytes"
    before = jax.config.values[name]
    jax.config.update(name, TABLE.nbytes // 2)
    yield
    jax.config.update(name, before)


def closing_over(table):
    embed = jax.jit(lambda tokens: jnp.asarray(table)[tokens])
    return lambda params, tokens: embed(tokens) @ params["head"]


def of_features(params, features):
    return features @ params["head"]


def define(register, model, inputs=TOKENS, **arguments):
    data = tasks.TaskData((inputs[:96], LABELS[:96]), (inputs[96:], LABELS[96:]), np.arange(96) % 4)
    arguments = {"params": {"head": HEAD}, "loss_fn": None, "metrics": ()} | arguments
    return register(data, model=model, **arguments).replace(algorithm="dsgd")


@pytest.mark.parametrize(
    "settings",
    [
        {"devices": 2, "personalize": True},
        pytest.param({"devices": 2, "spmd": "pmap", "chunk_steps": 1}, marks=pytest.mark.slow),
        pytest.param({"dp_epsilon": 8.0, "dp_secret": False}, marks=pytest.mark.slow),
        pytest.param({"seconds_per_step": 1.0, "budget_seconds": 9.0}, marks=pytest.mark.slow),
    ],
)
def test_a_table_that_the_model_closes_over_is_in_no_executable(register, settings):
    expected = ccl_jax.train(
        define(register, of_features, TABLE[TOKENS]).replace(**settings), save=False
    )
    config = define(register, closing_over(jnp.asarray(TABLE))).replace(**settings)
    result = ccl_jax.train(config, save=False)
    if "dp_epsilon" not in settings:  # The noise depends on the inputs.
        chex.assert_trees_all_close(result.params, expected.params, atol=1e-6)
        assert result["consensus_loss"] == pytest.approx(expected["consensus_loss"], abs=1e-6)
    logits = TABLE[TOKENS] @ np.asarray(result.consensus["params"]["head"])
    np.testing.assert_allclose(result.predict(TOKENS), logits, atol=1e-6)


def test_shard_step_and_evaluate_do_not_compile_a_numpy_table():
    ring = ccl_jax.graphs.make("ring", 4)
    init, step = ccl_jax.make_train_step(closing_over(TABLE), ring, optax.sgd(1.0))
    state, batch = init({"head": HEAD}, TOKENS[:1]), (TOKENS.reshape(4, -1), LABELS.reshape(4, -1))
    sharded_step = ccl_jax.shard_step(chex.assert_max_traces(step, 1))
    state, _ = sharded_step(state, batch)
    sharded_step(state, batch)
    head = TABLE[TOKENS].T @ (np.eye(2)[LABELS] - 0.5) / len(TOKENS)
    np.testing.assert_allclose(state.params["head"].mean(axis=0), head, atol=1e-6)
    accuracy = np.mean((TABLE[TOKENS] @ head).argmax(axis=1) == LABELS)
    assert ccl_jax.evaluate(step, state, (TOKENS, LABELS))["accuracy"] == pytest.approx(accuracy)


def with_table(register, table):
    return define(
        register,
        lambda params, tokens: params["table"][tokens] @ params["head"],
        params={"head": HEAD, "table": table},
        trainable={"head": True, "table": False},
    )


def test_frozen_parameters_are_saved_once_and_stay_those_of_the_run(register, tmp_path, capsys):
    folder, settings = tmp_path / "run", {"schedule": "constant", "personalize": True}
    expected = ccl_jax.train(
        define(register, of_features, TABLE[TOKENS]).replace(**settings), save=False
    )
    config = with_table(register, TABLE).replace(workdir=str(folder), **settings)
    ccl_jax.train(config.replace(epochs=1, personalize=False))
    with_table(register, -TABLE)
    result = ccl_jax.train(config.replace(resume=True))
    assert "The task's frozen parameters have changed" in capsys.readouterr().err
    assert result["bytes_sent_per_agent"] == expected["bytes_sent_per_agent"]
    assert sum(x.stat().st_size for x in folder.rglob("*") if x.is_file()) < 2 * TABLE.nbytes

    personal = ccl_jax.load_run(folder, personal=True)
    for run, wanted in [(result.run, expected.run), (personal, expected.personal)]:
        np.testing.assert_array_equal(run.agents["params"]["table"], [TABLE] * 4)
        assert run.agents["params"]["table"].strides[0] == 0
        logits = TABLE[TOKENS] @ np.asarray(wanted.agents["params"]["head"][1])
        np.testing.assert_allclose(run.predict(TOKENS, agent=1), logits, atol=1e-5)

    np.savez(folder / "frozen.npz", **{".params['table']": -TABLE})
    with pytest.raises(ValueError, match="is not the file of this run"):
        ccl_jax.load_run(folder)


def test_a_new_run_takes_the_frozen_parameters_of_init_from(register, tmp_path):
    first = ccl_jax.train(with_table(register, TABLE).replace(workdir=str(tmp_path)))
    result = ccl_jax.train(
        with_table(register, -TABLE).replace(init_from=str(tmp_path)), save=False
    )
    np.testing.assert_array_equal(result.consensus["params"]["table"], TABLE)
    assert result["consensus_loss"] < first["consensus_loss"]


def test_other_closed_over_weights_are_refused(register, tmp_path, monkeypatch):
    config = define(register, closing_over(TABLE)).replace(workdir=str(tmp_path), epochs=1)
    ccl_jax.train(config)
    assert max(x.stat().st_size for x in tmp_path.rglob("*")) < TABLE.nbytes / 2

    define(register, closing_over(np.nextafter(TABLE, np.float32(9))))
    with pytest.raises(ValueError, match="closes over have changed"):
        ccl_jax.load_run(tmp_path)
    # Another processor may round differently, but one wrong value is still found.
    monkeypatch.setattr(provenance, "instruction_set", lambda: "another")
    assert ccl_jax.load_run(tmp_path).step == 3

    edited = TABLE.copy()
    edited[5, 5] += 1
    define(register, closing_over(edited))
    with pytest.raises(ValueError, match="closes over have changed"):
        ccl_jax.load_run(tmp_path)
    monkeypatch.setattr(run_inputs, "__version__", "9")  # Then the traced model is not compared.
    with pytest.raises(ValueError, match="closes over have changed"):
        ccl_jax.train(config.replace(resume=True, epochs=2))


def test_a_stored_run_with_a_copy_for_each_agent_opens_and_continues(registries, tmp_path):
    """The expected losses are those of that release."""
    frozen_task.register()
    run = ccl_jax.load_run(unpack("a31f5fa8/frozen", tmp_path))
    np.testing.assert_array_equal(run.agents["params"]["embedding"], [frozen_task.EMBEDDING] * 2)
    logits, labels = run.predict(frozen_task.TOKENS), frozen_task.TOKENS // 5
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()
    assert loss == pytest.approx(0.326651, rel=1e-4)
    result = ccl_jax.train(run.config.replace(resume=True, epochs=2))
    assert result["consensus_loss"] == pytest.approx(0.175901, rel=1e-4)
    for step in (4, 8):
        params = ccl_jax.load_run(run.directory, step).consensus["params"]
        np.testing.assert_array_equal(params["embedding"], frozen_task.EMBEDDING)
