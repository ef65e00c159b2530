"""The count of communication rounds. tests/sites/test_site_step.py compares it with the sites' waits."""

import jax
import jax.numpy as jnp
import pytest

import ccl_jax
from ccl_jax import graphs
from ccl_jax.network import Network
from ccl_jax.runs.storage import formats
from ccl_jax.training.progress import Progress

CCL = {"lambda_m": 0.1, "lambda_d": 0.1}


def rounds_by_step(algorithm, graph="ring", agents=6, **options):
    topology = graphs.make(graph, agents)
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x, x @ w), topology, algorithm, learning_rate=0.1, **options
    )
    state, step = init(jnp.zeros((3, 2)), jnp.zeros((1, 3))), jax.jit(step)
    rounds = []
    for _ in range(3):
        state, metrics = step(state, (jnp.ones((agents, 2, 3)), jnp.zeros((agents, 2), int)))
        (count,) = set(metrics.traffic.rounds.tolist())
        rounds.append(count)
    return rounds


@pytest.mark.parametrize(
    ("algorithm", "options", "expected"),
    [
        ("qg-dsgdm-n", {"lambda_m": 0.1}, [1, 1, 1]),
        ("qg-dsgdm-n", CCL, [2, 2, 2]),
        ("qg-dsgdm-n", {"measure_heterogeneity": True}, [1, 1, 1]),
        ("qg-dsgdm-n", {"local_steps": 2, **CCL}, [2, 0, 2]),
        ("dsgd", {"gossip_steps": 3}, [3, 3, 3]),
        ("dsgd", {"agents": 1}, [0, 0, 0]),
        ("isolated", {}, [0, 0, 0]),
        ("tree-all-reduce", CCL, [8, 8, 8]),
        ("all-reduce", {}, [10, 10, 10]),
        ("fedavg", {"graph": "star", "local_steps": 2}, [2, 0, 2]),
        ("momentum-tracking", {"hyperparameters": {"start": "global"}}, [11, 1, 1]),
    ],
)
def test_rounds_of_a_step(algorithm, options, expected):
    assert rounds_by_step(algorithm, **options) == expected


def test_messages_share_a_round_unless_one_is_read_before_the_next_is_sent():
    x = jnp.arange(4.0)
    together, in_turn = (Network(graphs.make("ring", 4)).round(0) for _ in range(2))
    for message in [together.send("a", x), together.send("b", x)]:
        together.mix(message)
    in_turn.mix(in_turn.send("b", in_turn.mix(in_turn.send("a", x))))
    assert (together.traffic().rounds[0], in_turn.traffic().rounds[0]) == (1, 2)


def test_models_for_a_loss_follow_the_all_reduce_of_a_merge():
    config = ccl_jax.Config(agents=4, epochs=1, train_samples=128, merge_at=1, lambda_m=0.1)
    result = ccl_jax.train(config.replace(latency_ms=1000, devices=1, quiet=True), save=False)
    assert result["communication_rounds"] == result["modelled_seconds"] == (6 + 1) * result["steps"]


def test_the_all_reduces_of_a_merge_follow_each_other():
    speeds = ccl_jax.Speeds(latency_ms=1000)
    comm = Network(graphs.make("ring", 4), average_from=0, speeds=speeds).round(0)
    x = jnp.arange(4.0)
    for message in [comm.send("models", x), comm.send("trackers", x)]:
        comm.mix(message)
    traffic = comm.traffic()
    assert int(traffic.rounds[0]) == ccl_jax.Clock().after(traffic).seconds == 2 * 6


def test_a_message_can_be_mixed_inside_control_flow():
    @jax.jit
    def step(x, number):
        comm = Network(graphs.make("ring", 4)).round(number)
        message = comm.send("x", x)
        return jax.lax.cond(number > 0, lambda: comm.mix(message), lambda: x), comm.traffic()

    assert step(jnp.arange(4.0), 1)[1].rounds[0] == 1


@pytest.mark.slow
def test_a_run_adds_up_its_rounds_including_the_merges():
    config = ccl_jax.Config(agents=4, epochs=2, merge_at=2, final_merge=True, quiet=True)
    result = ccl_jax.train(config, save=False)
    # An epoch has 12 steps, and an all-reduce among four agents has 6 rounds.
    assert [row["communication_rounds"] for row in result.history] == [12, 12 + 13 * 6]


def test_a_run_from_before_the_count_reports_no_partial_count():
    stored = Progress(step=5).to_json()
    del stored["communication_rounds"]
    comm = Network(graphs.make("ring", 4)).round(0)
    comm.mix(comm.send("x", jnp.zeros(4)))
    resumed = Progress.from_json(formats.progress(stored)).after_sending(comm.traffic())
    assert resumed.row()["communication_rounds"] is None
