"""`agents_at_once` saves memory without changing results. The accelerators' code runs on the CPU."""

import json
import types
from pathlib import Path

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax import lowering
from ccl_jax._core import jaxprs
from ccl_jax.runs import trainer
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import agent_groups
from ccl_jax.training import device_rows, divergence
from ccl_jax.training.progress import Progress
from experiments._support import commands, workload
from tests.devices.test_platforms import Small
from tests.support import tiny

COMPILED = Path(__file__).parents[2] / "experiments/results/benchmark/gpu-h100-memory.jsonl"
METHODS = {"ccl": {"lambda_m": 0.1, "lambda_d": 0.1}, "ngc": {"algorithm": "ngc"}}


def one_step(platform, model, batch, **options):
    """Returns the results of a step, and its temporary memory."""
    with lowering.compiled_for(platform):
        init, step = ccl_jax.make_train_step(
            lambda params, x: model.apply({"params": params}, x),
            ccl_jax.graphs.make("ring", len(batch[0])),
            learning_rate=0.1,
            **options,
        )
        state = init(tiny.drawn(model), batch[0][0])
        state = state._replace(params=tiny.spread(state.params))
        compiled = jax.jit(step).lower(state, batch).compile()
    return *compiled(state, batch), compiled.memory_analysis().temp_size_in_bytes


@pytest.mark.slow_except("ccl-tpu")
@pytest.mark.parametrize("platform", ["gpu", "tpu"])
@pytest.mark.parametrize("method", METHODS)
def test_groups_compute_the_same_step_in_less_memory(method, platform):
    batch = tiny.batch(8, image=(16, 16, 1))[:2]
    whole, _, whole_bytes = one_step(platform, Small(), batch, **METHODS[method])
    parts, _, part_bytes = one_step(platform, Small(), batch, agents_at_once=3, **METHODS[method])
    for x, y in zip(jax.tree.leaves(parts.params), jax.tree.leaves(whole.params), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-6)  # A few roundings of parameters near 1.
    assert part_bytes < whole_bytes / 2


@pytest.mark.parametrize("device_bytes, expected", [(10, 1), (200, 6), (250, 6), (280, 12)])
def test_the_largest_divisor_that_fits_is_chosen(device_bytes, expected):
    memory = agent_groups.StepMemory(agents=12, fixed_bytes=100, bytes_per_agent=10)
    assert memory.agents_at_once(device_bytes) == expected


def test_each_device_holds_only_its_own_agents():
    run = workload.prepare(workload.STEP.replace(model="digits-cnn", agents=8, devices=1))

    def estimate(blocks):
        plan = types.SimpleNamespace(blocks=blocks, batch_devices=1)
        return agent_groups.estimate(run.problem, run.parts, plan, 32)

    one, two, four = map(estimate, (1, 2, 4))
    assert [x.agents for x in (one, two, four)] == [8, 4, 2]
    # The bytes are a constant plus a multiple of the agents, and 8 - 4 is twice 4 - 2.
    saved = one.fixed_bytes - two.fixed_bytes
    assert saved == pytest.approx(2 * (two.fixed_bytes - four.fixed_bytes), abs=4)
    parameters = jax.tree.leaves(ccl_jax.models.shapes(run.model, (8, 8, 1))[0])
    # At least the parameters, momenta and gradients of four agents, in float32.
    assert saved >= 4 * 3 * 4 * sum(x.size for x in parameters)


def test_the_smallest_device_sets_the_limit(monkeypatch):
    devices = [types.SimpleNamespace(memory_stats={"bytes_limit": n}.copy) for n in (9, 7, 1)]
    monkeypatch.setattr(jax, "local_devices", lambda: devices)
    mesh = types.SimpleNamespace(devices=np.array(devices[:2]))
    assert agent_groups.device_bytes(types.SimpleNamespace(mesh=mesh, processes=1)) == 7


@pytest.mark.parametrize("flag, size", [(None, 1), (2, 2)])
def test_a_run_on_a_small_device_trains_and_evaluates_in_groups(flag, size, monkeypatch):
    monkeypatch.setattr(agent_groups, "device_bytes", lambda plan: 1000)
    config = workload.STEP.replace(model="digits-cnn", agents=8, devices=1, **workload.CCL)
    run = workload.prepare(config.replace(agents_at_once=flag))
    assert any("8 agents in groups of 1" in note for note in trainer.notes(run)) == (flag is None)
    learner = run.problem.learner
    state = run.parts.state_shapes(learner.shapes, learner.inputs)

    def stop_at_compilation(self, task, scoring, examples, plan, together):
        raise InterruptedError(f"{together} models")

    monkeypatch.setattr(device_rows.DeviceRows, "__init__", stop_at_compilation)
    with lowering.compiled_for("tpu"):
        batch = tiny.batch(8, image=(8, 8, 1))
        program = jax.make_jaxpr(Fitter(run).make_step())(state, batch, learner.frozen)
        with pytest.raises(InterruptedError, match=f"{size} models"):
            Fitter(run).evaluate(state)
    loops = [x.params["length"] for x in jaxprs.walk(program) if x.primitive.name == "scan"]
    assert loops == [8 // size] * 2  # Cross-features and gradients.


@pytest.mark.slow
def test_the_estimate_is_close_to_the_recorded_figures_of_the_cuda_compiler():
    for row in map(json.loads, COMPILED.read_text().splitlines()):
        settings = {name: row[name] for name in ("model", "agents", "topology", "devices")}
        run = workload.prepare(
            workload.STEP.replace(**settings, **workload.CCL), None, row["classes"]
        )
        with lowering.compiled_for("gpu"):
            memory = agent_groups.estimate(run.problem, run.parts, run.plan, 32)
        size = row["agents_at_once"] or row["agents"]
        estimate = memory.fixed_bytes + size * memory.bytes_per_agent
        # The choice leaves a fifth of the memory free. An overestimate only makes the groups smaller.
        assert 0.8 * row["chip_bytes"] - 1e8 < estimate < 1.5 * row["chip_bytes"]
        assert row["agents_at_once"] in (None, memory.agents_at_once(12e9))


@pytest.mark.parametrize("value", [0, 2.5, "auto"])
def test_the_size_of_a_group_must_be_a_count(value):
    with pytest.raises(ValueError, match="agents_at_once is"):
        one_step("gpu", Small(), tiny.batch(4)[:2], agents_at_once=value)


def test_running_out_of_memory_names_the_flag():
    assert "--agents_at_once" in commands.lacking(RuntimeError("RESOURCE_EXHAUSTED"))


@pytest.mark.slow
@pytest.mark.parametrize("size, affected", [(None, [0, 1, 2, 3]), (1, [2])])
def test_the_message_about_a_nan_on_a_tpu_gives_advice_that_works(size, affected):
    images, labels, _ = tiny.batch(4)
    batch = (images.at[2, 0].set(np.nan), labels)
    _, metrics, _ = one_step("tpu", Small(), batch, algorithm="isolated", agents_at_once=size)
    assert np.flatnonzero(np.isnan(metrics.cross_entropy)).tolist() == affected
    with lowering.compiled_for("tpu"):
        message = divergence.explain(jax.device_get(metrics), None, Progress(), {})
    assert ("agent 2 " if size else "--agents_at_once=1") in message


@pytest.mark.slow
def test_a_private_example_with_a_nan_does_not_affect_other_agents_on_a_tpu():
    mechanism = ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=1, dataset_size=4)
    images, labels = (np.array(x[0]) for x in tiny.batch(1, 8)[:2])
    (clean,) = ccl_jax.private_batches(images, labels, np.arange(8).reshape(2, 4), mechanism)
    inputs = np.array(clean.inputs)
    inputs[0, 0] = np.nan
    kernels = [
        one_step("tpu", Small(), x, algorithm="isolated", privacy=mechanism)[0].params["conv"][
            "kernel"
        ]
        for x in (clean, clean._replace(inputs=inputs))
    ]
    assert (kernels[0] == kernels[1]).reshape(2, -1).all(axis=1).tolist() == [False, True]
