"""The modelled time, against values that are worked out by hand."""

import json
import time

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax import Clock, Faults, Speeds, algorithms, graphs
from ccl_jax.network import Network, _wires

MEGABYTE = 250_000  # In float32 values. At 8 Mbit/s, it takes one second.


def gossip(comm, x):
    comm.mix(comm.send("x", x))
    comm.record_computation()


def tree_sum(comm, x):
    comm.record_computation()
    comm.tree_sum("x", x)


def traffic_of(communicate, graph, speeds, steps, values=MEGABYTE, **options):
    network = Network(graph, speeds=speeds, **options)
    x = jax.ShapeDtypeStruct((graph.agents, values), jnp.float32)

    def all_steps():
        def step(memory, t):
            comm = network.round(t, memory)
            communicate(comm, jnp.zeros(x.shape))
            return comm.memory(), comm.traffic()

        memory = network.start(lambda comm: communicate(comm, jnp.zeros(x.shape)))
        return jax.lax.scan(step, memory, jnp.arange(steps))[1]

    return jax.device_get(jax.jit(all_steps)())


def seconds(communicate, graph, speeds, steps=1, **options):
    return Clock().after(traffic_of(communicate, graph, speeds, steps, **options)).seconds


def test_the_messages_of_an_agent_share_its_bandwidth():
    speeds = Speeds(seconds_per_step=0.5, bandwidth_mbps=8, latency_ms=100)
    assert seconds(gossip, graphs.make("ring", 6), speeds, steps=3) == 7.8  # 3 (2 + 0.1 + 0.5)


def test_a_receiver_with_little_bandwidth_takes_its_messages_one_after_another():
    def to_hub(comm, x):
        comm.average(x, over_hub=True)

    # The hub receives four messages, and then sends four.
    speeds = Speeds(bandwidth_mbps=[8, 800, 800, 800, 800])
    assert seconds(to_hub, graphs.make("star", 5), speeds) == 8


def test_a_slow_agent_delays_only_those_that_its_messages_have_reached():
    traffic = traffic_of(gossip, graphs.make("chain", 5), Speeds([10, 1, 1, 1, 1]), steps=3)
    clock = Clock().after(traffic)
    finished = [(clock.origin + x) / 1e9 for x in clock.position.agents]
    assert finished == [30, 21, 12, 3, 3]


def test_each_link_has_its_own_latency():
    latency_ms = np.full((3, 3), np.nan)
    latency_ms[0, 1], latency_ms[1, 0], latency_ms[1, 2], latency_ms[2, 1] = 100, 300, 10, 10
    # Agents 0 and 1 wait for each other in turn, so two steps take one round trip.
    assert seconds(gossip, graphs.make("chain", 3), Speeds(latency_ms=latency_ms), steps=10) == 2


def test_the_hops_of_a_sum_follow_each_other():
    # A sum this small is one part, which travels four hops to the centre and four back. The centre
    # receives and sends two messages of 1 ms.
    speeds = Speeds(bandwidth_mbps=8, latency_ms=10)
    assert seconds(tree_sum, graphs.make("chain", 9), speeds, values=250) == 8 * 0.01 + 0.010


@pytest.mark.parametrize("agents", [3, 8, 16])
def test_a_large_sum_on_a_ring_approaches_the_limit_of_the_bandwidth(agents):
    limit = 2 * (agents - 1) / agents
    modelled = seconds(tree_sum, graphs.make("ring", agents), Speeds(bandwidth_mbps=8))
    assert limit <= modelled <= 1.1 * limit


def test_a_ring_all_reduce_takes_its_known_time():
    speeds = Speeds(bandwidth_mbps=8, latency_ms=10)
    modelled = seconds(lambda comm, x: comm.average(x), graphs.make("full", 4), speeds)
    assert modelled == pytest.approx(6 * (0.25 + 0.01))


def test_local_steps_send_nothing_and_further_gossip_steps_wait():
    ring, speeds = graphs.make("ring", 4), Speeds(1, bandwidth_mbps=8)
    assert seconds(gossip, ring, speeds, steps=6, local_steps=3) == 6 + 2 * 2
    assert seconds(gossip, ring, speeds, steps=2, gossip_steps=3) == 2 + 2 * 3 * 2


def test_nobody_waits_for_the_current_message_of_a_straggler():
    ring, speeds = graphs.make("ring", 4), Speeds(seconds_per_step=1, latency_ms=5000)
    assert seconds(gossip, ring, speeds, steps=30, values=1) == 180
    # Each step waits for the message of two steps before, so three steps take one latency and a step.
    always_late = Faults(straggle=1, delay=2)
    assert seconds(gossip, ring, speeds, steps=30, values=1, faults=always_late) == 60


def test_nobody_waits_for_an_offline_agent():
    faults, speeds = Faults(offline=0.5, offline_length=4), Speeds([5, 1, 1, 1])
    traffic = traffic_of(gossip, graphs.make("full", 4), speeds, steps=40, values=1, faults=faults)
    slow_steps = traffic.timeline.online[:, 0].sum()
    assert 5 < slow_steps < 35
    assert 5 * slow_steps <= Clock().after(traffic).seconds <= 5 * slow_steps + 40 - slow_steps


def test_a_client_that_is_not_sampled_delays_nobody():
    def without_the_last(comm, x):
        comm.record_computation()
        comm.average(x, over_hub=True, senders=jnp.array([True, True, True, False]))

    assert seconds(without_the_last, graphs.make("star", 4), Speeds([1, 1, 1, 9]), steps=5) == 5


def test_a_stored_clock_continues_exactly():
    speeds, faults = Speeds([0.3, 0.1, 0.7], [3, 9, 5], 13), Faults(straggle=0.5, delay=2)
    traffic = traffic_of(gossip, graphs.make("chain", 3), speeds, 20, values=9999, faults=faults)
    first, second = (jax.tree.map(lambda x, k=k: x[k : k + 10], traffic) for k in (0, 10))
    stored = Clock.from_json(json.loads(json.dumps(Clock().after(first))))
    assert stored.after(second) == Clock().after(traffic)


def train(algorithm, graph, speeds, **options):
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x, x @ w), graph, algorithm, learning_rate=0.1, speeds=speeds, **options
    )
    batch = (jnp.ones((graph.agents, 2, 5)), jnp.zeros((graph.agents, 2), int))

    def all_steps(state):
        return jax.lax.scan(lambda state, _: step(state, batch), state, length=6)[1].traffic

    return jax.jit(all_steps)(init(jnp.zeros((5, 3)), jnp.zeros((1, 5))))


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    "algorithm, graph, options",
    [
        ("qg-dsgdm-n", "ring", {"lambda_m": 0.1, "lambda_d": 0.1, "gossip_steps": 3}),
        ("qg-dsgdm-n", "one-peer-exponential", {"lambda_d": 0.1}),
        ("relaysgd", "chain", {"lambda_m": 0.1}),
        ("ngc", "ring", {}),
        ("tree-all-reduce", "ring", {"faults": Faults(drop=0.3)}),
        ("diloco", "ring", {"local_steps": 3}),
        ("fedavg", "star", {"local_steps": 2}),
        ("all-reduce", "full", {}),
    ],
)
def test_if_only_latency_matters_the_time_follows_the_rounds(algorithm, graph, options):
    traffic = train(algorithm, graphs.make(graph, 8), Speeds(latency_ms=1000), **options)
    assert Clock().after(traffic).seconds == int(traffic.rounds[:, 0].sum()) > 0


def test_the_clock_follows_the_messages_of_an_unregistered_algorithm():
    def communicate(params, state, comm, lr):
        mixed = comm.mix(comm.send("params", params))
        return comm.mix(comm.send("again", mixed.astype(jnp.bfloat16))).astype(float), state, None

    method = algorithms.Algorithm(
        lambda *_: (), communicate, lambda g, x, state, *_: (x - g, state)
    )
    traffic = train(method, graphs.make("ring", 4), Speeds(1, bandwidth_mbps=8e-6, latency_ms=500))
    # Two neighbours get 60 bytes and then 30, at one byte per second.
    assert Clock().after(traffic).seconds == 6 * (1 + 120.5 + 60.5)


def test_a_step_without_speeds_says_how_to_get_a_time():
    with pytest.raises(ValueError, match=r"Pass speeds=ccl_jax\.Speeds"):
        Clock().after(train("dsgd", graphs.make("ring", 4), speeds=None))


def ring_message_by_message(ready, seconds_per_message, latency):
    """Returns when each agent ends an all-reduce; link i leads from agent i to agent i + 1."""
    now, sent = np.array(ready), np.zeros(len(ready))
    for _ in range(2 * (len(ready) - 1)):
        sent = np.maximum(now, sent) + seconds_per_message
        now = np.maximum(now, np.roll(sent + latency, 1))
    return now


@pytest.mark.parametrize("agents", [2, 3, 7, 40])
def test_an_all_reduce_of_unequal_agents_takes_as_long_as_its_single_messages(agents):
    rng = np.random.default_rng(agents)
    for _ in range(30):
        # With few distinct values, several links are equally slow.
        bandwidth = rng.integers(1, rng.choice([2, 4, 1000]), agents)
        latency_ms = rng.uniform(0, rng.choice([1, 500]), (agents, agents))
        rates = Speeds(0, bandwidth, latency_ms).for_agents(agents)
        ready = rng.exponential(rng.choice([0.1, 30]), agents).round(3)
        wires = _wires.Wires(rates, [0] * agents, [0] * agents)
        ends = wires.all_reduce([round(1e9 * x) for x in ready], size=125_000)

        transfers = 1 / np.minimum(bandwidth, np.roll(bandwidth, -1))
        latencies = np.diagonal(np.roll(latency_ms, -1, axis=1)) / 1e3
        expected = ring_message_by_message(ready, transfers, latencies)
        # Each of up to 78 hops is rounded to nanoseconds.
        np.testing.assert_allclose(np.array(ends) / 1e9, expected, rtol=0, atol=1e-7)


def test_an_all_reduce_of_many_agents_is_not_replayed_message_by_message():
    agents = 1000
    speeds = Speeds(bandwidth_mbps=np.linspace(8, 80, agents), latency_ms=1)
    ring = graphs.make("ring", agents)
    traffic = traffic_of(lambda comm, x: comm.average(x), ring, speeds, steps=1, values=agents)
    start = time.process_time()
    modelled = Clock().after(traffic).seconds
    # The two million messages would take over ten seconds.
    assert time.process_time() - start < 1
    # Each of the 1,998 hops takes the latency, and at most 4 microseconds for its 4 bytes.
    assert 1.998 < modelled < 1.998 * 1.004
