"""`fedavg` with weights by size and sampled clients, compared with a loop in NumPy."""

import functools
import itertools
import types
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax import algorithms, graphs, tasks
from ccl_jax.network import Network
from ccl_jax.runs.preparation import known_problems

pytestmark = pytest.mark.filterwarnings("ignore:Batch norm uses the statistics")

SIZES = (3, 400, 2, 45)
AGENTS, LOCAL_STEPS, ROUNDS, LR = len(SIZES), 3, 6, 0.1
STEPS = ROUNDS * LOCAL_STEPS
STAR = graphs.make("star", AGENTS)
BY_SIZE = {"weighting": "samples", "client_sizes": SIZES}
# The values are of order 1, and float32 rounds them by 1e-7 in each of 18 steps.
TOLERANCE = 1e-5

# All examples of a client are equal, so its gradient depends neither on the size nor on the order of
# its batches.
_rng = np.random.default_rng(0)
INPUTS = _rng.normal(size=(AGENTS, 3)).astype(np.float32)
TARGETS = _rng.normal(size=AGENTS).astype(np.float32)
START = _rng.normal(size=3).astype(np.float32)
BATCH = (np.repeat(INPUTS[:, None], 2, axis=1), np.repeat(TARGETS[:, None], 2, axis=1))


def squared_error(outputs, targets):
    return (outputs - targets) ** 2 / 2


def linear(weights, inputs):
    return inputs @ weights


def with_running_mean(weights, mean, inputs, key):
    return inputs @ weights, (mean + inputs.mean(axis=0)) / 2


MODEL = ccl_jax.FunctionalModel(with_running_mean, lambda weights, mean, x: linear(weights, x))


def reference(samples, weights, momentum=0.0, weight_decay=0.0):
    """Returns the server's model and running mean at the start and after each round."""
    servers, means = [START.astype(float)], [np.zeros(3)]
    velocities = np.zeros((AGENTS, 3))
    for sample in samples:
        uploads = []
        for client in sample:
            model, mean = servers[-1], means[-1]
            for _ in range(LOCAL_STEPS):
                gradient = (INPUTS[client] @ model - TARGETS[client]) * INPUTS[client]
                velocities[client] = momentum * velocities[client] + gradient + weight_decay * model
                model = model - LR * velocities[client]
                mean = (mean + INPUTS[client]) / 2
            uploads.append((model, mean))
        server, mean = np.average(uploads, axis=0, weights=[weights[client] for client in sample])
        servers.append(server)
        means.append(mean)
    return servers, means


def make_step(hyperparameters, **options):
    options = {"learning_rate": LR, "local_steps": LOCAL_STEPS, "loss_fn": squared_error} | options
    return ccl_jax.make_train_step(
        MODEL, STAR, "fedavg", hyperparameters=hyperparameters, **options
    )


def train(hyperparameters, seed=0, devices=1):
    """Returns the step, and its states and metrics."""
    init, step = make_step(hyperparameters, seed=seed)
    step = jax.jit(step) if devices == 1 else ccl_jax.shard_step(step, devices)
    state, history = init(START, INPUTS[:1], np.zeros(3, np.float32)), []
    for _ in range(STEPS):
        state, metrics = step(state, BATCH)
        history.append(jax.device_get((state._replace(key=None), metrics)))
    return step, *zip(*history, strict=True)


def clients_that_trained(states):
    """Returns for each round the clients whose models have left the server's after its first step."""
    return [
        np.flatnonzero((state.params != state.algorithm.server).any(axis=1)).tolist()
        for state in states[::LOCAL_STEPS]
    ]


def assert_all_agents_have(stacked, expected):
    np.testing.assert_allclose(stacked, np.tile(expected, (AGENTS, 1)), rtol=0, atol=TOLERANCE)


CASES = {
    "sizes and sampling": (BY_SIZE | {"clients_per_round": 2}, SIZES, 2),
    "sizes": (BY_SIZE, SIZES, AGENTS),
    "equal weights": ({"weighting": "agents", "client_sizes": SIZES}, [1] * AGENTS, AGENTS),
    "sampling": ({"client_fraction": 0.8}, [1] * AGENTS, 3),
}


@pytest.mark.slow_except("sizes and sampling", "equal weights")
@pytest.mark.parametrize(("options", "weights", "count"), CASES.values(), ids=CASES)
def test_the_evaluated_model_and_the_traffic_are_those_of_the_published_method(
    options, weights, count
):
    optimizer = {"momentum": 0.5, "weight_decay": 0.1}
    step, states, metrics = train(options | optimizer)
    samples = clients_that_trained(states)
    assert {len(sample) for sample in samples} == {count}
    servers, means = reference(samples, weights, **optimizer)

    for done, (state, of_step) in enumerate(zip(states, metrics, strict=True), 1):
        rounds, steps_in_round = divmod(done, LOCAL_STEPS)
        assert_all_agents_have(ccl_jax.evaluation_params(step, state), servers[rounds])
        messages = np.zeros(AGENTS, int)
        if steps_in_round == 0:
            assert_all_agents_have(state.params, servers[rounds])
            assert_all_agents_have(state.model_state, means[rounds])
            leaves = [client for client in samples[rounds - 1] if client != 0]
            messages[leaves], messages[0] = 1, len(leaves)
        # A message has three weights and three running means, of four bytes each.
        assert of_step.traffic.bytes_sent().tolist() == (24 * messages).tolist()
        assert of_step.traffic.rounds.tolist() == [0 if steps_in_round else 2] * AGENTS
        assert of_step.exchanged.tolist() == [steps_in_round == 0] * AGENTS


@functools.cache
def sampled_run(seed, devices=1):
    _, states, metrics = train(BY_SIZE | {"clients_per_round": 2, "weight_decay": 0}, seed, devices)
    return clients_that_trained(states), states[-1], sum(x.traffic.bytes_sent() for x in metrics)


def test_the_samples_depend_on_the_seed_and_not_on_the_devices():
    samples, _, sent = sampled_run(seed=7)
    sharded_samples, state, sharded_sent = sampled_run(seed=7, devices=2)
    assert sharded_samples == samples != sampled_run(seed=8)[0]
    assert sharded_sent.tolist() == sent.tolist()
    assert_all_agents_have(state.params, reference(samples, SIZES)[0][-1])


def test_the_time_and_the_counters_cover_only_the_sampled_clients():
    # The hub is the slowest client, and is also the server of the rounds that do not sample it.
    seconds_per_step, latency = np.array([7.0, 1.0, 2.0, 3.0]), 0.25
    speeds = ccl_jax.Speeds(seconds_per_step, latency_ms=1000 * latency)
    init, step = make_step({"clients_per_round": 1}, speeds=speeds)
    step, state = jax.jit(step), init(START, INPUTS[:1], np.zeros(3, np.float32))
    clock, expected, clients = ccl_jax.Clock(), 0.0, []
    for _ in range(16):
        start, rounds = state, 0
        for number in range(LOCAL_STEPS):
            state, metrics = step(state, BATCH)
            clock, rounds = clock.after(metrics.traffic), rounds + int(metrics.traffic.rounds[0])
            if number == 0:
                (client,) = clients_that_trained([state])[0]
                has_new_statistics = (state.model_state != start.model_state).any(axis=1)
                assert np.flatnonzero(has_new_statistics).tolist() == [client]
                loss = squared_error(INPUTS[client] @ start.params[client], TARGETS[client])
                assert metrics.mean_loss == pytest.approx(float(loss), abs=TOLERANCE)
            assert metrics.samples.tolist() == [2 * (k == client) for k in range(AGENTS)]
        # A client downloads the model, trains and uploads. The hub sends nothing to itself.
        assert rounds == (2 if client else 0)
        expected += LOCAL_STEPS * seconds_per_step[client] + rounds * latency
        assert clock.seconds == expected
        clients.append(client)
    assert set(clients) == set(range(AGENTS))


def test_all_subsets_are_equally_likely():
    network = Network(STAR, local_steps=2)
    draw = jax.jit(jax.vmap(lambda step: network.round(step).sample_agents(2)))
    samples = np.asarray(draw(jnp.arange(12_000)))
    np.testing.assert_array_equal(samples[::2], samples[1::2])
    subsets, counts = np.unique(samples[::2], axis=0, return_counts=True)
    assert {tuple(np.flatnonzero(x)) for x in subsets} == set(itertools.combinations(range(4), 2))
    # Each count is binomial, with a mean of 1,000 and a standard deviation of 29.
    np.testing.assert_allclose(counts, 1000, atol=4 * 29)


def one_step(agents, **options):
    """Returns the parameters after a round of one step from 0, in which all gradients are -1."""
    algorithm = algorithms.create("fedavg", **options)

    @jax.jit
    def step(x):
        comm = Network(graphs.make("star", agents), local_steps=2).round(0)
        state = algorithm.init(x, comm)
        return algorithms.advance(algorithm, x, state, comm, 1.0, lambda *_: (x - 1, None)).params

    return np.asarray(step(jnp.zeros(agents)))


@pytest.mark.slow_except("0.29-29")
@pytest.mark.parametrize(("fraction", "count"), [(0.29, 29), (0.299, 29), (0.001, 1), (1, 100)])
def test_a_fraction_is_rounded_down_to_at_least_one_client(fraction, count):
    assert one_step(100, client_fraction=fraction).sum() == count


@pytest.mark.slow
def test_a_round_of_clients_without_examples_leaves_the_server_unchanged():
    sizes = (0, 5, 0, 0)
    options = {"weighting": "samples", "client_sizes": sizes, "clients_per_round": 2}
    _, states, _ = train(options | {"weight_decay": 0})
    useful = [sample for sample in clients_that_trained(states) if 1 in sample]
    assert 0 < len(useful) < ROUNDS
    assert_all_agents_have(states[-1].params, reference(useful, sizes)[0][-1])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"weighting": "size"}, "weighting is 'size'; it must be samples or agents"),
        ({"weighting": "samples"}, "requires the hyperparameter client_sizes"),
        (BY_SIZE | {"client_sizes": (1, 2)}, "client_sizes has length 2, but there are 4 agents"),
        (BY_SIZE | {"client_sizes": (1, -2, 3, 4)}, "non-negative integers"),
        (BY_SIZE | {"client_sizes": (0, 0, 0, 0)}, "not all 0"),
        (BY_SIZE | {"client_sizes": "1,2,3,4"}, "client_sizes is '1,2,3,4'"),
        ({"clients_per_round": 5}, "there are only 4 agents"),
        ({"clients_per_round": 0}, "must be a whole number > 0"),
        ({"clients_per_round": 0.5}, "must be a whole number > 0"),
        ({"client_fraction": 2}, r"must be in \(0, 1\]"),
        ({"client_fraction": "half"}, r"must be in \(0, 1\]"),
        ({"client_fraction": 0.5, "clients_per_round": 2}, "Remove one of them"),
    ],
)
def test_wrong_hyperparameters_are_explained(options, message):
    with pytest.raises(ValueError, match=message):
        init, _ = make_step(options)
        init(START, INPUTS[:1], np.zeros(3, np.float32))


def with_ccl(hyperparameters):
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x * w[None], x * w[None]),
        STAR,
        "fedavg",
        learning_rate=LR,
        local_steps=2,
        lambda_m=0.1,
        hyperparameters=hyperparameters,
    )
    return init(START, INPUTS[:1]), jax.jit(step), (BATCH[0], np.zeros((AGENTS, 2), np.int32))


@pytest.mark.slow
def test_feature_losses_compare_the_local_models_in_the_last_step_of_a_round():
    state, step, batch = with_ccl(BY_SIZE)
    state, first = step(state, batch)
    _, last = step(state, batch)
    assert first.traffic.bytes_sent().tolist() == [0] * AGENTS
    # Each edge carries a model of 12 bytes for the loss, and one for the average.
    assert last.traffic.bytes_sent().tolist() == [72, 24, 24, 24]
    assert (last.losses["model_variant"] > 0).all()


def test_sampling_is_refused_if_the_other_clients_would_have_to_send():
    state, step, batch = with_ccl({"clients_per_round": 2})
    with pytest.raises(ValueError, match="clients that fedavg does not sample send nothing"):
        step(state, batch)
    algorithm = algorithms.create("fedavg", clients_per_round=2)
    comm = Network(STAR, sites=True).round(0)
    with pytest.raises(ValueError, match="Sites cannot sample clients"):
        algorithms.advance(
            algorithm, INPUTS, algorithm.init(INPUTS, comm), comm, LR, lambda x, _: (x, None)
        )


@pytest.fixture
def config(tmp_path):
    """The settings of a task whose clients take equally large batches; an epoch is 2/3 of a round."""

    @tasks.register("unequal", model=linear, params=START, loss_fn=squared_error)
    def read(data_dir):
        clients = np.repeat(np.arange(AGENTS), SIZES)
        examples = (INPUTS[clients], TARGETS[clients])
        return tasks.TaskData(examples, (-INPUTS, -TARGETS), clients, np.arange(AGENTS))

    yield ccl_jax.Config(
        task="unequal",
        algorithm="fedavg",
        hparam=("weighting=samples", "clients_per_round=2"),
        topology="star",
        agents=AGENTS,
        devices=1,
        local_steps=LOCAL_STEPS,
        steps_per_epoch=2,
        batch_size=2,
        lr=LR,
        schedule="constant",
        weight_decay=0.0,
        seed=7,
        workdir=str(tmp_path / "run"),
        quiet=True,
        figures=False,
    )
    del tasks.REGISTRY["unequal"]


def test_the_trainer_returns_the_servers_model_and_resumes_within_a_round(config):
    servers, _ = reference(sampled_run(seed=7)[0], SIZES)
    for epochs, rounds in ((4, 2), (9, ROUNDS)):
        result = ccl_jax.train(config.replace(epochs=epochs, resume=epochs > 4))
        loaded = ccl_jax.load_run(config.workdir)
        assert_all_agents_have(loaded.agents["params"], servers[rounds])
        loss = squared_error(INPUTS @ servers[rounds], TARGETS).mean()
        for key in ("consensus_loss", "local_loss_max", "own_loss_mean"):
            assert result[key] == pytest.approx(loss, abs=TOLERANCE)


@pytest.mark.slow
def test_a_resumed_run_with_momentum_equals_an_uninterrupted_one(config):
    config = config.replace(epochs=9, momentum=0.5)
    ccl_jax.train(config.replace(epochs=4))
    resumed = ccl_jax.train(config.replace(resume=True))
    whole = ccl_jax.train(config.replace(workdir=None), save=False)
    np.testing.assert_array_equal(resumed.params, whole.params)


SHARED_DATA = Path(__file__).parents[3] / "shared" / "data"


@pytest.mark.slow
@pytest.mark.skipif(not (SHARED_DATA / "heart").is_dir(), reason="needs the data in ../shared")
def test_flambys_result_on_the_heart_data_is_reproduced():
    config = ccl_jax.Config(
        task="heart-flamby",
        data_dir=str(SHARED_DATA),
        algorithm="fedavg",
        hparam=("weighting=samples",),
        topology="star",
        agents=4,
        devices=1,
        local_steps=100,
        steps_per_epoch=100,
        epochs=15,
        batch_size=4,
        lr=0.001,
        schedule="constant",
        weight_decay=0.0,
        quiet=True,
    )
    results = [ccl_jax.train(config.replace(seed=seed), save=False) for seed in range(20)]
    # FLamby's result files give 68.5% over five seeds, with a standard deviation of 2.8 points.
    standard_error = 0.028 * np.sqrt(1 / 5 + 1 / len(results))
    accuracy = np.mean([result["own_accuracy_mean"] for result in results])
    assert accuracy == pytest.approx(0.685, abs=3 * standard_error)


def test_the_warning_about_moon_names_every_option_that_causes_it(config):
    settings = {"hparam": ("proximal=0.01",), "feature_loss": ("moon:1",), "local_steps": 2}
    run = ccl_jax.prepare(config.replace(**settings))
    state = types.SimpleNamespace(algorithm=types.SimpleNamespace(server=None))
    (warning,) = [x for x in known_problems.of_state(run, state) if "MOON" in x]
    assert "weighting, clients_per_round, client_fraction and proximal" in warning
