"""A time-varying graph needs memory for its edges, and equals the dense arrays of all its rounds."""

import dataclasses
import hashlib
import pickle
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec
from scipy import sparse

import ccl_jax
from ccl_jax import graphs
from ccl_jax.algorithms import capabilities
from ccl_jax.graphs import SparseRounds
from ccl_jax.network import Faults, Network, Speeds
from ccl_jax.runs.preparation import provenance, run_inputs
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.step import routing
from tests.support import tiny_main
from tests.support.messages import assert_mentions

AGENTS, ROUNDS = 128, 200
# One float32 array of all rounds takes 13 MB.
DENSE_BYTES = ROUNDS * AGENTS**2 * 4


def shifts():
    """Sparse mixing matrices of directed rings with changing offsets."""
    identity = sparse.eye_array(AGENTS, format="csr")
    return [(identity + identity[np.roll(np.arange(AGENTS), 1 + r % 9)]) / 2 for r in range(ROUNDS)]


def own_graph(agents):
    for number in range(ROUNDS):
        yield np.roll(np.eye(agents), 1 + number % 9, axis=1)


LARGE = {
    "matching": lambda: graphs.make("random-matching", AGENTS, rounds=ROUNDS, weights="metropolis"),
    "hub": lambda: graphs.make("edges-come-and-go:star:0.5", AGENTS, rounds=ROUNDS),
    "alternating": lambda: graphs.make(f"alternating:star+random-matching:{ROUNDS}", AGENTS),
    "own weights": lambda: graphs.make("od-equidyn", AGENTS, rounds=ROUNDS, weights="lazy"),
    "sparse matrices": lambda: graphs.from_matrix("shifts", shifts()),
    "generator": lambda: graphs.make("own", AGENTS),
}


@pytest.fixture
def no_dense_rounds(monkeypatch):
    to_dense = SparseRounds.to_dense

    def checked(array):
        assert len(array) == 1, "the dense arrays of all rounds were computed"
        return to_dense(array)

    monkeypatch.setattr(SparseRounds, "to_dense", checked)


@pytest.mark.parametrize("kind", LARGE)
def test_building_and_checking_a_graph_holds_one_round_at_a_time(kind, registries):
    graphs.register("own", summary="directed rings")(own_graph)
    tracemalloc.start()
    try:
        graph = LARGE[kind]()
        provenance.digest(run_inputs._arrays_of_graph(graph))
        assert graph.connected and graph.spectral_gap > 0
        assert graph.directed == (kind in ("own weights", "sparse matrices", "generator"))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert graph.rounds >= ROUNDS and peak_bytes < 0.7 * DENSE_BYTES


@pytest.mark.parametrize("kind", ["matching", "alternating"])
def test_the_step_has_no_dense_constants(kind):
    network = Network(LARGE[kind](), faults=Faults(drop=0.1), gossip_steps=2, local_steps=2)

    def step(x, number):
        comm = network.round(number)
        return comm.mix(comm.send("x", x)), comm.unheard_weights, comm.turn(1), comm.traffic()

    program = jax.make_jaxpr(step)(jnp.zeros(AGENTS), 0)
    assert sum(x.size * x.dtype.itemsize for x in program.consts) < 0.5 * DENSE_BYTES


def test_other_users_of_a_graph_read_only_its_sparse_form(no_dense_rounds):
    graph = graphs.make("random-matching:9", 6)
    graphs.describe(graph)
    repr(graph)
    routing.graph_of_sites(graph)
    network = Network(graph, devices=2, faults=Faults(drop=0.1), speeds=Speeds(latency_ms=1))
    capabilities.check_network(ccl_jax.algorithms.get("dsgt"), network)
    jax.eval_shape(lambda x: ccl_jax.gossip(x, graph, step=1), jnp.zeros(6))
    # Push-sum relabels a doubly stochastic graph as column-stochastic.
    ccl_jax.make_train_step(lambda w, x: (x, x @ w), graph, "sgp", learning_rate=0.1)


@pytest.mark.slow
def test_a_run_reads_only_the_sparse_form(no_dense_rounds, tmp_path):
    flags = ["--topology=edges-come-and-go:star:0.7", "--agents=4", "--devices=2", "--drop=0.1"]
    flags += ["--epochs=1", "--final_merge", "--lambda_m=0.1", f"--workdir={tmp_path}/run"]
    assert tiny_main.main(["x", *flags]) == 0


@pytest.mark.parametrize(
    ("name", "weights", "checksum"),
    [
        ("ring", "uniform", "797ca5a1dd7f"),
        ("random-matching", "uniform", "7c95dc5eff9f"),
        ("random-regular:4", "lazy", "f450115060f3"),
        ("epidemic:3", "uniform", "94c790533714"),
        ("edges-come-and-go:full:0.5", "metropolis", "451c6dc2723f"),
        ("alternating:star+one-peer-exponential", "uniform", "b05646ecd8e8"),
        ("base-graph:2", "lazy", "b1bcd5a9d2b6"),
        ("ou-equidyn", "uniform", "d286f7e0bda6"),
    ],
)
def test_graphs_keep_the_checksums_of_stored_runs(name, weights, checksum):
    """Stored runs have the checksums of dense arrays."""
    graph = graphs.make(name, 11, weights=weights, seed=1)
    assert provenance.digest(run_inputs._arrays_of_graph(graph))[:12] == checksum
    assert provenance.digest([graph.weights, graph.neighbors, graph.mask])[:12] == checksum


def test_a_negative_zero_keeps_its_bytes_and_is_no_edge():
    matrix = np.array([[0.5, 0.5, -0.0], [0.5, 0, 0.5], [-0.0, 0.5, 0.5]])
    graph = graphs.from_matrix("chain", matrix)
    assert provenance.digest(graph.sparse.weights) == hashlib.sha256(matrix.tobytes()).hexdigest()
    assert graph.adjacency.sum() == 4


def test_sites_get_the_fingerprint_of_the_dense_weights():
    graph = graphs.make("epidemic:2:5", 7)
    found, dense = (fingerprints.of_values([x]) for x in (graph.sparse.weights, graph.weights))
    assert found["checksum"] == dense["checksum"]
    # The same terms are added in another order.
    np.testing.assert_allclose(found["numbers"], dense["numbers"], rtol=1e-12)


def test_replace_and_pickle_keep_a_graph():
    graph = graphs.make("alternating:ring+star", 5, weights="metropolis")
    for other in (pickle.loads(pickle.dumps(graph)), dataclasses.replace(graph, name="copy")):
        np.testing.assert_array_equal(other.weights, graph.weights)
        np.testing.assert_array_equal(other.outgoing, graph.outgoing)
    with pytest.raises(dataclasses.FrozenInstanceError):
        graph.weights = None


@pytest.mark.parametrize("stochastic", ["row", "column"])
@pytest.mark.parametrize("devices", [1, 2])
def test_a_step_with_faults_mixes_with_the_matrix_of_its_round(stochastic, devices):
    graph = graphs.make("alternating:star+epidemic:2:2+circulant-torus", 8, stochastic=stochastic)
    network = Network(graph, faults=Faults(drop=0.4, one_way=True), devices=devices)

    def step(x, number):
        comm = network.round(number)
        return comm.mix(comm.send("x", x)), comm.unheard_weights, comm.conditions.hears

    if devices > 1:
        mesh, by_agent = jax.sharding.Mesh(jax.devices()[:2], "agents"), PartitionSpec("agents")
        step = jax.shard_map(
            step, mesh=mesh, in_specs=(by_agent, PartitionSpec()), out_specs=by_agent
        )
    step = jax.jit(step)
    for number in range(6):
        mixed, unheard, hears = step(np.eye(8, dtype=np.float32), number)
        weights = graph.weights[number % 4]
        kept = np.where(np.asarray(hears) | np.eye(8, dtype=bool), weights, 0)
        lost = (weights - kept).sum(axis=1 if stochastic == "row" else 0)
        # The step adds a few weights in float32.
        np.testing.assert_allclose(mixed, kept + np.diag(lost), atol=1e-6)
        np.testing.assert_allclose(unheard, lost, atol=1e-6)


def test_a_changing_graph_may_have_no_edges():
    x = jnp.array([2.0])
    assert ccl_jax.gossip(x, graphs.make("random-matching", 1), step=3) == x


def test_a_builder_may_use_other_graphs_as_arrays(registries):
    @graphs.register("both", summary="a matching and a ring")
    def both(agents, build):
        return build("random-matching:3", agents, 0) + build("ring", agents, 0)

    assert (graphs.make("both", 6).adjacency.sum(axis=2) == np.full((3, 6), 3)).all()


@pytest.mark.parametrize(
    ("rounds", "facts"),
    [
        ([], ["an empty generator"]),
        ([np.ones((3, 3)), sparse.eye_array(2)], ["float64[2, 2]", "[3, 3]"]),
        ([np.ones((3, 3)), np.full((3, 3), 0.5)], ["0.5", "whole numbers"]),
    ],
)
def test_every_round_of_a_generator_is_checked(rounds, facts, registries):
    graphs.register("own", summary="wrong")(lambda agents: iter(rounds))
    with pytest.raises(ValueError) as caught:
        graphs.make("own", 3)
    assert_mentions(caught.value, "topology own", *facts)
