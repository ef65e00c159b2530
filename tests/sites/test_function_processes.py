"""`train_at_site` in separate processes: other processors, separate hosts, speed and memory.

`test_separate_hosts` describes the hosts. If CCL_SITE_PYTHON is set, the sites run with that
interpreter, which can have the package installed from a wheel.
"""

import os
import platform
import shutil
import sys
import timeit

import jax
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.runs.storage.directory import RunDirectory
from experiments.benchmark import _site_worker
from tests.sites.test_separate_hosts import Ring, measurement, needs_hosts
from tests.support import example_at_site, real_sites
from tests.support.real_sites import ROOT, Processes

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def start(sites, folder, name, task, xla_flags="", **arguments):
    host = sites.hosts[name].prefix if isinstance(sites, Ring) else []
    python = os.environ.get("CCL_SITE_PYTHON", sys.executable)
    settings = ["env", f"XLA_FLAGS={xla_flags}", "JAX_DISABLE_MOST_OPTIMIZATIONS=0"]
    words = [ROOT / "examples", folder, name, task, *(f"{k}={x!r}" for k, x in arguments.items())]
    sites.run(name, [*host, *settings, python, example_at_site.__file__, *words], cwd=folder)


def steps_of(folder, name):
    """Returns the step, the time and the memory after each step so far."""
    file = folder / f"{name}.steps"
    lines = file.read_text().splitlines() if file.exists() else []
    return np.array([line.split() for line in lines], float)


def model_of(folder, name):
    with np.load(folder / name / "model.npz") as arrays:
        return np.concatenate([x.ravel() for x in arrays.values()])


@pytest.mark.skipif(platform.machine() != "x86_64", reason="SSE4_2 is an instruction set of x86")
def test_a_site_with_another_processor_ends_with_the_same_model(tmp_path):
    real_sites.write_site_file(tmp_path, "abc")
    with Processes(tmp_path) as sites:
        for name, flags in zip("abc", ("", "", "--xla_cpu_max_isa=SSE4_2"), strict=True):
            start(sites, tmp_path, name, "regression", flags, optimizer="soap", steps=70)
        sites.wait(600)
    summary = RunDirectory(tmp_path / "b").summary()
    assert summary["complete"] and summary["consensus_distance"] == 0
    # Every 20 steps, and at the end.
    assert summary["restored_models"] == {"c": 4}
    assert "restored from it after step 70" in (tmp_path / "c/site.log").read_text()


@pytest.mark.skipif(platform.machine() != "x86_64", reason="SSE4_2 is an instruction set of x86")
def test_another_processor_adds_few_bytes_to_2_bit_messages(tmp_path):
    sent = []
    for instruction_set in ("AVX2", "SSE4_2"):
        folder = tmp_path / instruction_set
        folder.mkdir()
        real_sites.write_site_file(folder, "ab")
        with Processes(folder) as sites:
            for name, limit in (("a", "AVX2"), ("b", instruction_set)):
                options = {"optimizer": "soap", "compression": "int2", "steps": 80}
                start(sites, folder, name, "transformer", f"--xla_cpu_max_isa={limit}", **options)
            sites.wait(600)
        np.testing.assert_array_equal(model_of(folder, "a"), model_of(folder, "b"))
        # The sender also counts frames that never arrive, for example while its neighbour starts.
        sent.append(RunDirectory(folder / "b").summary()["measured_bytes"]["a"]["received"])
    assert sent[0] < sent[1] < 1.2 * sent[0]


@pytest.mark.parametrize("kind", ["tree-all-reduce", "gossip"])
def test_killing_a_site_with_a_large_model_does_not_change_the_result(kind, tmp_path):
    names = ["site0", "site1"]
    real_sites.write_site_file(tmp_path, names)
    metrics = tmp_path / "site0/metrics.jsonl"

    def start_worker(sites, rank):
        words = map(str, [kind, rank, 1, 30, tmp_path])
        sites.run(names[rank], [sys.executable, "-P", _site_worker.__file__, *words])

    models = []
    for is_killed in (True, False):
        with Processes(tmp_path) as sites:
            start_worker(sites, 0)
            start_worker(sites, 1)
            if is_killed:
                sites.wait_until(lambda: metrics.exists() and metrics.read_text().count("\n") > 15)
                sites.kill("site0")
                start_worker(sites, 0)
            sites.wait()
        for name in names:
            models.append(model_of(tmp_path, name))
            shutil.rmtree(tmp_path / name)
    assert all(np.array_equal(model, models[0]) for model in models)
    assert ("Received the model" in sites.log("site0")) == (kind == "tree-all-reduce")


def computation_seconds(task):
    """Returns the time of one plain training step of one model, and the bytes of its parameters."""
    model, loss_fn, ((x, y), *_) = example_at_site.load(ROOT / "examples", task, 3)
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        params = model.init(jax.random.key(0), x[:1])
        init, step = ccl_jax.make_train_step(
            model.apply, np.eye(1), optax.adam(0.01), loss_fn=loss_fn
        )
        arguments, step = (init(params, x[:1]), (x[None, :32], y[None, :32])), jax.jit(step)
        times = timeit.repeat(lambda: jax.block_until_ready(step(*arguments)), number=1, repeat=50)
    return np.median(times), sum(leaf.nbytes for leaf in jax.tree.leaves(params))


@needs_hosts
@measurement
@pytest.mark.parametrize("task", ["regression", "transformer"])
@pytest.mark.parametrize("count", [3, 4])
def test_a_step_takes_little_more_than_its_computation_and_rounds(task, count, tmp_path, optimized):
    megabits, (computation, size) = 100, computation_seconds(task)
    with Ring(tmp_path, count, round_trip_ms=50, megabits=megabits) as ring:
        delay = ring.round_trip_seconds() / 2
        for name in ring.names:
            start(ring, tmp_path, name, task, steps=120)
        ring.wait(600)
    rounds = ring.summary("a")["communication_rounds"] // 120
    # This is the least that a site can send in a sum, so the parts add up to a lower bound.
    transfer = 2 * (count - 1) / count * 8 * size / (megabits * 1e6)
    measured = np.diff(steps_of(tmp_path, "a")[20:, 1]).mean()
    parts = {"computation": computation, "latency": rounds * delay, "transfer": transfer}
    print(
        task, count, {k: round(1000 * float(x), 1) for k, x in (parts | {"step": measured}).items()}
    )
    # The bound allows for a whole message in every round, and two more for a link that is shared.
    allowed_transfer = (rounds + 2) * 8 * size / (megabits * 1e6)
    assert measured <= 1.25 * (computation + rounds * delay + allowed_transfer)


@needs_hosts
@measurement
def test_memory_does_not_grow_with_the_steps(tmp_path):
    with Ring(tmp_path, 3) as ring:
        for name in ring.names:
            start(ring, tmp_path, name, "transformer", steps=3000)
        ring.wait(900)
    peaks = [third.max() / 1e6 for third in np.split(steps_of(tmp_path, "a")[:, 2], 3)]
    print("Peak memory of the root in each third of the run, in MB:", np.round(peaks))
    # The root sends over 250 MB in each third.
    assert peaks[2] - peaks[1] < 20
