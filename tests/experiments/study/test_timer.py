"""The time that a record gets afterwards, against the same run with speeds and values by hand."""

import math

import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage.directory import RunDirectory
from experiments import digits, flops
from experiments.study import _dry_run, inputs, records, run_identity
from experiments.study.plan import Job
from experiments.study.timer import Assumptions, Timer
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")

SPEEDS = {
    "seconds_per_step": "0.01,0.01,0.05,0.02",
    "bandwidth_mbps": "8,8,2,8",
    "latency_ms": 20.0,
}
SMALL = digits.DEFAULTS.replace(
    model="mlp", agents=4, epochs=3, eval_every=1, train_samples=256, devices=1, quiet=True
)


def timed(*runs, **flags):
    """Returns the timer, and the records with their times."""
    timer = Timer(runs, Assumptions(**flags))
    return timer, [timer.apply(*run) for run in runs]


def seconds(run, **flags):
    timer, (record,) = timed(run, **flags)
    return timer.seconds(record)


def obstacle(run, **flags):
    timer, (record,) = timed(run, **flags)
    assert all(map(math.isnan, timer.seconds(record)))
    return timer.obstacle(record)


def train(config, results):
    """Returns a job with its record, and the unrounded times of the run."""
    record = records.run(config, results)
    rows = RunDirectory(records.folder(record["id"], results)).read_metrics()
    return (Job("mine", (), config), record), [row.get("modelled_seconds") for row in rows]


CCL = {"lambda_m": 0.1, "lambda_d": 0.1}
METHODS = {
    "gossip": {"algorithm": "dsgd"},
    "ccl": {"algorithm": "qg-dsgdm-n", **CCL},
    "exact-averages": {"algorithm": "tree-all-reduce"},
    "compression": {"algorithm": "choco-sgd", "compression": "top-k:0.1"},
    "local-steps": {"algorithm": "diloco", "local_steps": 3, "compression": "int4"},
    "sampled": {
        "algorithm": "fedavg",
        "topology": "star",
        "local_steps": 2,
        "hparam": ("clients_per_round=2",),
    },
    "faults": {"algorithm": "dsgd", "straggle": "0.5:2", "drop": 0.2, "seed": 3},
    "changing-graph": {"algorithm": "sgp", "topology": "one-peer-exponential"},
    "merges": {"algorithm": "dsgd", "merge_at": 3, "final_merge": True},
    "batch-norm": {"algorithm": "all-reduce", "model": "digits-cnn", "norm": "batch"},
}


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.slow_except("ccl", "local-steps")
@pytest.mark.parametrize("method", METHODS)
def test_a_record_gets_the_seconds_of_the_run_with_those_speeds(method, tmp_path):
    config = SMALL.replace(**METHODS[method])
    _, expected = train(config.replace(**SPEEDS), tmp_path)
    run, no_times = train(config, tmp_path)
    assert no_times == [None] * 3
    assert seconds(run, **SPEEDS) == expected


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_task_is_timed_without_its_data_and_a_table_names_its_clients(tmp_path):
    x, clients = np.arange(90, dtype=np.float32).reshape(30, 3) / 90, np.repeat(list("abc"), 10)
    reads = []

    @ccl_jax.tasks.register("abc", model=lambda w, x: x @ w, params=x[0], loss_fn=jnp.multiply)
    def read(data_dir):
        reads.append(data_dir)
        return ccl_jax.tasks.TaskData((x, x[:, 0]), (-x, x[:, 0]), clients, clients)

    (links := tmp_path / "links.csv").write_text("a,b,latency_ms\nc,b,900\nc,a,100\nb,a,100\n")
    speeds = {"latency_ms": str(links), "seconds_per_step": 0.5, "bandwidth_mbps": 1}
    config = Config(task="abc", agents=3, topology="star", algorithm="dsgd", epochs=2, devices=1)
    try:
        _, expected = train(config.replace(**speeds, eval_every=1), tmp_path)
        run, _ = train(config.replace(eval_every=1), tmp_path)
        inputs.forget_datasets()
        reads.clear()
        assert seconds(run, **speeds) == expected and not reads
        del run[1]["clients"]
        assert "which agent holds each client" in obstacle(run, **speeds)
    finally:
        del ccl_jax.tasks.REGISTRY["abc"]


def made_up(config, steps=10, message_bytes=10**6, **recorded):
    """Returns a job and its record, in which a step sends a model of 1 MB to at most two neighbours."""
    job = Job("mine", (), config)
    sent = min(2, config.agents - 1) * message_bytes * steps
    return job, {
        "id": job.identity,
        "settings": run_identity.settings_of(config),
        "status": "done",
        "rows": {"epoch": [1], "step": [steps], "bytes_sent_per_agent_max": [sent], **recorded},
        "summary": {"parameters": 250_000},
        "cost": {"flops": 2e9},
    }


GOSSIP = Config(agents=4, algorithm="dsgd", model="mlp")
TIMED = GOSSIP.replace(seconds_per_step="1,1,1,1", bandwidth_mbps=16, latency_ms=100)


def test_only_the_flags_give_a_time_to_a_run_without_speeds():
    assert "Pass the flags for speeds" in obstacle(made_up(GOSSIP))
    # 0.2 s at 10 GFLOP/s, 10 ms, and two messages of 1 MB at 100 Mbit/s.
    assert seconds(made_up(GOSSIP), gflops=10) == pytest.approx([10 * (0.2 + 0.01 + 0.16)])


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, 12345),
        ({"bandwidth_mbps": 16, "seconds_per_step": "1, 1, 1, 1.0"}, 12345),
        ({"bandwidth_mbps": 8}, 10 * (1 + 2 + 0.1)),
        ({"latency_ms": 10}, 10 * (1 + 1 + 0.01)),
        ({"gflops": 10}, 10 * (0.2 + 1 + 0.1)),
        ({"gflops": 10, "seconds_per_step": 3}, 10 * (3 + 1 + 0.1)),
    ],
)
def test_a_flag_replaces_only_its_own_speed(flags, expected):
    assert seconds(made_up(TIMED, modelled_seconds=[12345]), **flags) == pytest.approx([expected])


def test_a_speed_that_a_timed_run_omits_takes_no_time():
    run = made_up(GOSSIP.replace(latency_ms=100), modelled_seconds=[1])
    assert seconds(run, latency_ms=300) == pytest.approx([3])


def test_a_run_whose_recorded_bytes_are_not_reproduced_has_no_time():
    run = made_up(GOSSIP, message_bytes=10**6 + 1)
    assert "do not determine the messages" in obstacle(run, gflops=10)


def test_a_diverged_run_is_timed_until_it_diverged():
    job, record = made_up(TIMED.replace(seed=1))
    record |= {"status": "diverged", "step": 13, "summary": {}}
    _, (diverged, _) = timed((job, record), made_up(TIMED), bandwidth_mbps=8)
    assert diverged["rows"]["modelled_seconds"] == pytest.approx([10 * 3.1])
    assert diverged["summary"]["modelled_seconds"] == pytest.approx(13 * 3.1)


@pytest.mark.parametrize(("straggle", "dry_runs"), [(None, 1), ("0.5:2", 2)])
def test_seeds_share_a_dry_run_unless_their_messages_are_random(monkeypatch, straggle, dry_runs):
    calls, traffic = [], _dry_run.traffic
    monkeypatch.setattr(_dry_run, "traffic", lambda *args: calls.append(args) or traffic(*args))
    runs = [made_up(GOSSIP.replace(seed=seed, straggle=straggle)) for seed in (0, 1)]
    timer, found = timed(*runs, gflops=10)
    assert len(calls) == dry_runs and not any(map(timer.obstacle, found))


def test_an_asynchronous_run_has_only_its_recorded_time():
    run = made_up(TIMED.replace(algorithm="ad-psgd"), modelled_seconds=[7])
    assert seconds(run) == seconds(run, latency_ms=100) == [7]
    assert "asynchronous" in obstacle(run, latency_ms=50)
    # The report may not have loaded the file that registers a user's algorithm.
    job, record = made_up(Config(algorithm="mine"))
    assert "asynchronous" in obstacle((job, record | {"is_asynchronous": True}), latency_ms=50)


def test_a_table_that_has_changed_since_the_run_is_not_used(tmp_path):
    table = tmp_path / "links.csv"
    table.write_text("a,b,latency_ms\n0,1,500\n")
    job, record = run = made_up(GOSSIP.replace(agents=2, latency_ms=table), modelled_seconds=[5])
    readers = inputs.network_readers(record["settings"])
    record["inputs"] = {name: read(job.config) for name, read in readers.items()}
    assert seconds(run, seconds_per_step=1) == pytest.approx([15])
    table.write_text("a,b,latency_ms\n0,1,100\n")
    assert "links.csv (agents=2) has changed since the run" in obstacle(run, seconds_per_step=1)
    assert seconds(run) == [5]
    assert seconds(run, latency_ms=200) == pytest.approx([2])


def test_operations_of_a_step():
    config = digits.DEFAULTS.replace(agents=6, batch_size=4)
    assert flops.of_step(config, 10, forward_flops=100) == 3 * 4 * 100
    assert flops.of_step(config.replace(lambda_m=0.1), 10, 100) == (3 + 2) * 4 * 100
    assert flops.of_step(config.replace(algorithm="ngc"), 10, 100) == 3 * (1 + 2) * 4 * 100
