"""The modelled time of records, against the clock of real steps and against values by hand."""

import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.config import Config
from experiments import digits, flops
from experiments.study import inputs, run_identity
from experiments.study.plan import Job
from experiments.study.wall_clock import Assumptions, Timer

UNEQUAL = {"seconds_per_step": "0.01,0.01,0.05,0.01,0.02,0.01", "bandwidth_mbps": "8,8,8,2,8,8"}
ASSUMED = Assumptions(**UNEQUAL, latency_ms=20.0)
PARAMETERS = 2000 * 10


def run_of(config, steps, rounds, most_bytes, mean_bytes=None, **recorded):
    """Returns a job and its record. The lists have one entry per evaluation."""
    job = Job("mine", (), config)
    rows = {"step": steps, "communication_rounds": rounds, "bytes_sent_per_agent_max": most_bytes}
    summary = {"bytes_sent_per_agent": mean_bytes or most_bytes[-1], "parameters": PARAMETERS}
    record = {"id": job.identity, "settings": run_identity.settings_of(config), "seed": 0}
    return job, record | {"rows": rows | recorded, "summary": summary, "cost": {"flops": 2e9}}


def seconds(run, **flags):
    return Timer([run], Assumptions(**flags)).seconds(run[1])


def traffic_of(config, steps):
    """Returns the traffic of each step of a linear model, at the assumed speeds."""
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x[:, :8] * w[0, 0], x @ w),
        ccl_jax.runs.preparation.make_topology(config),
        config.algorithm,
        learning_rate=0.1,
        faults=config.faults(),
        speeds=ccl_jax.Speeds(**ASSUMED.stated()),
        **{
            name: getattr(config, name)
            for name in ("lambda_m", "lambda_d", "local_steps", "gossip_steps", "compression")
        },
    )
    batch = jnp.zeros((config.agents, 1, 2000)), jnp.zeros((config.agents, 1), int)

    def take_step(state, _):
        state, metrics = step(state, batch)
        return state, metrics.traffic

    def take_steps():
        return jax.lax.scan(take_step, init(jnp.zeros((2000, 10)), batch[0][0]), length=steps)[1]

    traffic = jax.device_get(jax.jit(take_steps)())
    return [jax.tree.map(lambda x, k=k: x[k], traffic) for k in range(steps)]


# The tolerance is 1% if the rebuilt messages are the real ones, apart from their order. It is larger if
# they differ in size, or if the faults are drawn again.
CASES = {
    "gossip": ({"algorithm": "dsgd"}, 0.01),
    "trees": ({"algorithm": "tree-all-reduce"}, 0.01),
    # The first average comes before the local steps, which shifts all later ones.
    "hub": ({"algorithm": "fedavg", "topology": "star", "local_steps": 5}, 0.04),
    "all-reduce": ({"algorithm": "all-reduce"}, 0.01),
    "alone": ({"algorithm": "isolated"}, 1e-9),
    "diloco": ({"algorithm": "diloco", "local_steps": 7}, 0.01),
    # So small a model is compressed as one tile, which cannot be divided among the trees.
    "int4": ({"algorithm": "diloco", "local_steps": 7, "compression": "int4"}, 0.2),
    "changing": ({"algorithm": "sgp", "topology": "one-peer-exponential"}, 0.01),
    "gossip-steps": ({"algorithm": "dsgd", "topology": "star", "gossip_steps": 3}, 0.01),
    "relay": ({"algorithm": "relaysgd", "topology": "chain"}, 0.01),
    "ccl": ({"algorithm": "qg-dsgdm-n", "lambda_m": 0.1, "lambda_d": 0.1}, 0.1),
    "ccl-trees": ({"algorithm": "tree-all-reduce", "lambda_m": 0.1, "lambda_d": 0.1}, 0.1),
    "stragglers": ({"algorithm": "dsgd", "straggle": "0.5:2"}, 0.1),
    "resent": ({"algorithm": "tree-all-reduce", "drop": 0.1}, 0.1),
}


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.slow_except("gossip", "trees", "hub", "ccl")
@pytest.mark.parametrize("case", CASES)
def test_a_record_without_a_time_gets_that_of_the_clock(case):
    settings, tolerance = CASES[case]
    config = Config(agents=6, **settings)
    traffic = traffic_of(config, steps=70)
    clocks = list(itertools.accumulate(traffic, ccl_jax.Clock.after, initial=ccl_jax.Clock()))
    sent = np.cumsum([step.bytes_sent() for step in traffic], axis=0)
    rounds = np.cumsum([step.rounds[0] for step in traffic])
    totals = rounds[[34, 69]].tolist(), sent[[34, 69]].max(axis=1).tolist(), sent[-1].mean()
    rebuilt = seconds(run_of(config, [35, 70], *totals), **ASSUMED.stated())
    assert rebuilt == pytest.approx([clocks[35].seconds, clocks[70].seconds], rel=tolerance)


def test_a_round_of_fedavg_waits_only_for_its_sampled_client():
    config = Config(agents=4, algorithm="fedavg", topology="star", hparam=("clients_per_round=1",))
    # In three of four rounds, the client is not the hub, and two messages of 1 MB take 2 s.
    run = run_of(config, [4000], [6000], [3000 * 10**6], mean_bytes=1500 * 10**6)
    (total,) = seconds(run, seconds_per_step="7,1,2,3", bandwidth_mbps=8, latency_ms=0)
    # The pace is the mean of 128 rounds, whose standard error is 0.13 s.
    assert total / 4000 == pytest.approx((7 + 3 + 4 + 5) / 4, abs=0.4)


def test_the_names_in_an_assumed_table_are_those_of_the_clients(tmp_path):
    x = np.ones((30, 1), np.float32)

    @ccl_jax.tasks.register("abc", model=lambda w, x: x @ w, params=x[0], loss_fn=jnp.multiply)
    def read(data_dir):
        return ccl_jax.tasks.TaskData((x, x[:, 0]), (-x, x[:, 0]), np.repeat(["a", "b", "c"], 10))

    (links := tmp_path / "links.csv").write_text("a,b,latency_ms\nc,b,900\nc,a,100\nb,a,100\n")
    run = run_of(Config(task="abc", agents=3, topology="star", devices=1), [10], [10], [80])
    try:
        assert seconds(run, latency_ms=str(links), seconds_per_step=0) == pytest.approx(
            [1], rel=1e-3
        )
    finally:
        del ccl_jax.tasks.REGISTRY["abc"]


def test_a_long_run_is_extrapolated():
    run = run_of(Config(agents=4), [10**8], [10**8], [2 * 10**6 * 10**8])
    # 0.2 s at 10 GFLOP/s, 10 ms, and two messages of 1 MB at 100 Mbit/s.
    assert seconds(run) == pytest.approx([10**8 * (0.2 + 0.01 + 0.16)])


def test_an_old_record_that_counts_an_all_reduce_as_one_round_waits_for_all_of_them():
    run = run_of(Config(agents=4, algorithm="all-reduce"), [10], [10], [10 * 6 * 10**6])
    assert seconds(run, bandwidth_mbps=8) == pytest.approx([10 * (0.2 + 6 * (0.01 + 1))])


def test_rounds_are_charged_when_they_take_place():
    """As with merge_at, whose averages begin in a later epoch."""
    run = run_of(Config(agents=4), [10, 20], [10, 70], [120, 240])
    times = seconds(run, seconds_per_step=1, bandwidth_mbps=math.inf)
    assert times == pytest.approx([10.1, 20.7])


TIMED = Config(agents=4, seconds_per_step="1,1,1,1", bandwidth_mbps=16, latency_ms=100)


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
    run = run_of(TIMED, [10], [10], [2 * 10**7], modelled_seconds=[12345])
    assert seconds(run, **flags) == pytest.approx([expected])


def test_a_speed_that_a_timed_run_omits_takes_no_time():
    run = run_of(Config(agents=4, latency_ms=100), [10], [10], [2 * 10**7], modelled_seconds=[1])
    assert seconds(run, latency_ms=300) == pytest.approx([3])


def test_an_asynchronous_run_has_only_its_recorded_time():
    run = run_of(TIMED.replace(algorithm="ad-psgd"), [10], [10], [10], modelled_seconds=[7])
    assert seconds(run) == seconds(run, latency_ms=100) == [7]
    assert math.isnan(*seconds(run, latency_ms=50))
    # The report may not have loaded the file that registers a user's algorithm.
    job, record = run_of(Config(algorithm="mine"), [10], [10], [10])
    assert math.isnan(*seconds((job, record | {"is_asynchronous": True})))


def test_a_table_that_has_changed_since_the_run_is_not_used(tmp_path):
    table = tmp_path / "links.csv"
    table.write_text("a,b,latency_ms\n0,1,500\n")
    job, record = run_of(Config(agents=2, latency_ms=table), [10], [10], [10], modelled_seconds=[5])
    readers = inputs.network_readers(record["settings"])
    record["inputs"] = {name: read(job.config) for name, read in readers.items()}
    assert seconds((job, record), seconds_per_step=1) == pytest.approx([15])
    table.write_text("a,b,latency_ms\n0,1,100\n")
    timer = Timer([(job, record)], Assumptions(seconds_per_step=1))
    assert "links.csv (agents=2) has changed since the run" in timer.obstacle(record)
    assert seconds((job, record)) == [5]
    assert seconds((job, record), latency_ms=200) == pytest.approx([2])


def test_operations_of_a_step():
    config = digits.DEFAULTS.replace(agents=6, batch_size=4)
    assert flops.of_step(config, 10, forward_flops=100) == 3 * 4 * 100
    assert flops.of_step(config.replace(lambda_m=0.1), 10, 100) == (3 + 2) * 4 * 100
    assert flops.of_step(config.replace(algorithm="ngc"), 10, 100) == 3 * (1 + 2) * 4 * 100
