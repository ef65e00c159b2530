"""`tree-all-reduce` against plain training of one model, and the cost of its spanning tree."""

import itertools

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax import graphs
from ccl_jax.network import Network

AGENTS, BATCH, STEPS, LR = 8, 6, 5, 0.05
# Agent 2 has run out of samples.
SIZES = np.array([6, 1, 0, 4, 6, 3, 5, 2])


def apply_fn(params, images):
    maps = jax.lax.conv_general_dilated(
        images, params["conv"], (1, 1), "VALID", dimension_numbers=("NHWC", "HWIO", "NHWC")
    )
    features = jnp.tanh(maps).mean(axis=(1, 2))
    features = jnp.tanh(features @ params["dense"])
    return features, features @ params["head"] + params["bias"][None]


def make_problem():
    rng = np.random.default_rng(0)
    shapes = {"conv": (3, 3, 2, 5), "dense": (5, 6), "head": (6, 4), "bias": (4,)}
    params = {name: jnp.asarray(0.5 * rng.normal(size=shape)) for name, shape in shapes.items()}
    mask = np.arange(BATCH)[None] < SIZES[:, None]
    batches = [
        ccl_jax.Batch(
            jnp.asarray(rng.normal(size=(AGENTS, BATCH, 4, 4, 2))),
            # Every agent has a single class.
            jnp.tile(jnp.arange(AGENTS)[:, None] % 4, (1, BATCH)),
            jnp.asarray(mask),
        )
        for _ in range(STEPS)
    ]
    return params, batches


def train_one_model(optimizer, params, batches):
    """Plain Optax on the union of the agents' batches."""

    def loss(params, images, labels):
        logits = apply_fn(params, images)[1]
        return optax.losses.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    @jax.jit
    def step(params, state, images, labels):
        updates, state = optimizer.update(jax.grad(loss)(params, images, labels), state, params)
        return optax.apply_updates(params, updates), state

    with jax.numpy_dtype_promotion("standard"):
        state = optimizer.init(params)
        for images, labels, mask in batches:
            params, state = step(params, state, images[mask], labels[mask])
    return params


def train_agents(params, batches, graph=None, wrap=jax.jit, **options):
    graph = graph or graphs.make("ring", AGENTS)
    init, step = ccl_jax.make_train_step(apply_fn, graph, "tree-all-reduce", **options)
    state, step = init(params, batches[0].inputs[0]), wrap(step)
    for batch in batches:
        state, _ = step(state, batch)
    return jax.device_get(state.params)


def assert_all_agents_have(expected, stacked):
    for name, value in expected.items():
        np.testing.assert_array_equal(stacked[name], np.repeat(stacked[name][:1], AGENTS, axis=0))
        # Adam divides by small numbers, which amplifies the rounding of float64.
        np.testing.assert_allclose(stacked[name][0], value, rtol=0, atol=1e-9)


def muon():
    numbers = optax.contrib.MuonDimensionNumbers
    matrices = {"conv": numbers((0, 1, 2), 3), "dense": numbers(0, 1), "head": None, "bias": None}
    return optax.contrib.muon(
        LR, beta=0.8, weight_decay=0.1, muon_weight_dimension_numbers=matrices
    )


@pytest.mark.parametrize(
    ("hyperparameters", "make_reference"),
    [
        (
            {},
            lambda: optax.chain(optax.add_decayed_weights(1e-4), optax.sgd(LR, 0.9, nesterov=True)),
        ),
        ({"optimizer": "adamw", "b2": 0.9}, lambda: optax.adamw(LR, b2=0.9)),
        ({"optimizer": "muon", "momentum": 0.8, "weight_decay": 0.1}, muon),
    ],
    ids=["sgd", "adamw", "muon"],
)
def test_it_equals_one_model_on_all_samples(float64, hyperparameters, make_reference):
    params, batches = make_problem()
    trained = train_agents(params, batches, learning_rate=LR, hyperparameters=hyperparameters)
    assert_all_agents_have(train_one_model(make_reference(), params, batches), trained)


@pytest.mark.parametrize("spmd", ["shard_map", "pmap"])
def test_an_optimizer_object_on_an_irregular_graph_and_several_devices(float64, spmd):
    params, batches = make_problem()
    optimizer = optax.chain(
        optax.clip_by_global_norm(0.1), optax.adam(optax.cosine_decay_schedule(LR, STEPS))
    )
    trained = train_agents(
        params,
        batches,
        nx.lollipop_graph(4, 4),
        lambda step: ccl_jax.shard_step(step, devices=4, spmd=spmd),
        hyperparameters={"optimizer": optimizer},
    )
    assert_all_agents_have(train_one_model(optimizer, params, batches), trained)


@pytest.mark.parametrize(("weighting", "expected"), [("samples", 3.0), ("agents", 5.0)])
@pytest.mark.parametrize("mask_type", [bool, np.float32])
def test_the_weighting_decides_whether_samples_or_agents_count_equally(
    weighting, expected, mask_type
):
    """The gradient of a sample is its input. The agents have the samples (1, 1, 1), (9) and none."""
    init, step = ccl_jax.make_train_step(
        lambda w, x: w * x,
        graphs.make("chain", 3),
        "tree-all-reduce",
        hyperparameters={"optimizer": optax.sgd(1.0), "weighting": weighting},
        loss_fn=lambda outputs, _: outputs,
    )
    inputs = np.float32([[1, 1, 1], [9, 9, 9], [100, 100, 100]])
    mask = (np.arange(3) < np.array([[3], [1], [0]])).astype(mask_type)
    state, _ = jax.jit(step)(init(jnp.zeros(()), inputs[0]), (inputs, inputs, mask))
    np.testing.assert_allclose(state.params, [-expected] * 3, rtol=1e-6)


@pytest.mark.parametrize("algorithm", ["tree-all-reduce", "diloco"])
def test_an_unknown_weighting_is_refused(algorithm):
    with pytest.raises(ValueError, match="weighting is 'sites'; it must be samples or agents"):
        ccl_jax.algorithms.create(algorithm, weighting="sites")


def test_many_agents_take_the_same_step_with_one_computation(float64, monkeypatch):
    monkeypatch.setattr(ccl_jax.algorithms.tree_all_reduce, "_FEW_AGENTS", AGENTS - 1)
    params, batches = make_problem()
    trained = train_agents(params, batches, hyperparameters={"optimizer": muon()})
    assert_all_agents_have(train_one_model(muon(), params, batches), trained)


def test_a_private_step_does_not_depend_on_the_size_of_the_poisson_sample():
    """Examples whose gradient is 0 must leave no trace, as they would through the agents' weights."""
    mechanism = ccl_jax.privacy.Mechanism(
        noise_multiplier=1.0, steps=1, dataset_size=BATCH, secret=False
    )
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x, x @ w),
        graphs.make("ring", AGENTS),
        "tree-all-reduce",
        learning_rate=LR,
        privacy=mechanism,
    )
    inputs, labels = np.zeros((AGENTS * BATCH, 3), np.float32), np.zeros(AGENTS * BATCH, int)
    partition = ccl_jax.data.partition.make("iid", labels, AGENTS)
    full = next(iter(ccl_jax.private_batches(inputs, labels, partition, mechanism)))
    sparse = full._replace(mask=np.arange(BATCH)[None] < SIZES[:, None])
    state, step = init(jnp.zeros((3, 2)), inputs[:1]), jax.jit(step)
    after_full, after_sparse = (step(state, batch)[0].params for batch in (full, sparse))
    assert np.abs(after_full).min() > 0
    np.testing.assert_array_equal(after_full, after_sparse)


def least_depth(graph):
    """The radius of a graph, from powers of its adjacency matrix."""
    step = nx.to_numpy_array(graph) + np.eye(len(graph))
    reaches_all = lambda depth: (np.linalg.matrix_power(step, depth) > 0).all(axis=1).any()
    return next(filter(reaches_all, itertools.count()))


@pytest.mark.parametrize(
    "graph",
    [
        nx.cycle_graph(16),
        pytest.param(nx.path_graph(9), marks=pytest.mark.slow),
        pytest.param(nx.star_graph(5), marks=pytest.mark.slow),
        pytest.param(nx.complete_graph(4), marks=pytest.mark.slow),
        nx.empty_graph(1),
        nx.connected_watts_strogatz_graph(20, 4, 0.3, seed=0),
    ],
    ids=["ring", "chain", "star", "full", "alone", "small-world"],
)
def test_a_sum_takes_twice_the_radius_and_two_messages_per_tree_edge(graph):
    agents = len(graph)
    comm = Network(graphs.from_networkx(graph)).round(0)
    values = jnp.arange(3.0 * agents).reshape(agents, 3)
    total = comm.tree_sum("values", values)
    np.testing.assert_array_equal(total, np.tile(np.sum(values, axis=0), (agents, 1)))
    traffic = comm.traffic()
    assert traffic.rounds.tolist() == [2 * least_depth(graph)] * agents
    assert traffic.bytes_sent().sum() == 2 * (agents - 1) * 12
    assert (traffic.bytes_sent() <= [12 * degree for _, degree in graph.degree]).all()


@pytest.mark.parametrize(
    ("graph", "options", "message"),
    [
        ("one-peer-exponential", {}, "a static graph"),
        ("exponential", {}, "an undirected graph"),
        ("ring", {"faults": ccl_jax.Faults(offline=0.1)}, "needs every agent"),
        ("ring", {"compression": "sign"}, "only int8, int4 and int2"),
        ("ring", {"local_steps": 2}, "an exchange in every step"),
        ("ring", {"hyperparameters": {"optimizer": "moun"}}, "no optimizer 'moun'"),
        ("ring", {"hyperparameters": {"momentum": 1.5}}, "momentum of tree-all-reduce is 1.5"),
        ("ring", {"hyperparameters": {"optimizer": "muon", "b1": 0.5}}, "no argument b1"),
        ("ring", {"hyperparameters": {"optimizer": optax.sgd(1.0)}}, "cannot be combined"),
        (
            "ring",
            {
                "hyperparameters": {"optimizer": optax.sgd(1.0), "momentum": 0.5},
                "learning_rate": None,
            },
            "already built",
        ),
    ],
)
def test_unsupported_settings_are_refused(graph, options, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.make_train_step(
            apply_fn,
            graphs.make(graph, AGENTS),
            "tree-all-reduce",
            **{"learning_rate": LR} | options,
        )


@pytest.mark.slow
def test_the_trainer_accepts_an_optimizer_object():
    config = ccl_jax.Config(algorithm="tree-all-reduce", agents=6, alpha=0.01, epochs=3, quiet=True)
    given = ccl_jax.train(config, optimizer=optax.adam(0.01))
    by_name = config.replace(hparam=("optimizer=adam",), lr=0.01, schedule="constant")
    named = ccl_jax.train(by_name, save=False)
    assert given["algorithm"] == "tree-all-reduce"
    assert given["communication_rounds"] == 6 * given["steps"]
    assert given["consensus_distance"] == 0
    assert given["local_accuracy_min"] == given["consensus_accuracy"] > 0.5
    # The two multiply by the learning rate at different points, which changes the rounding.
    assert given["consensus_loss"] == pytest.approx(named["consensus_loss"], rel=1e-2)
