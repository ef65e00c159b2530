"""The sums of sites load all links evenly, need few rounds, and equal those of the simulation."""

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

from ccl_jax import graphs
from ccl_jax.network import Network, _piecewise, _tree_sums, compression
from ccl_jax.sites._transport.formats import Spec
from ccl_jax.sites.driver.step.compressed_sums import TileCompression
from ccl_jax.sites.driver.step.sums import Attachment, Sums
from tests.support.site_queues import Sites

GRAPHS = {
    "ring of 3": nx.cycle_graph(3),
    "ring of 8": nx.cycle_graph(8),
    "ring of 15": nx.cycle_graph(15),
    "full": nx.complete_graph(16),
    "torus": nx.convert_node_labels_to_integers(nx.grid_2d_graph(4, 4, periodic=True)),
    "chain": nx.path_graph(6),
    "star": nx.star_graph(4),
    "lollipop": nx.lollipop_graph(4, 3),
}
EVEN_GRAPHS = ("ring of 3", "ring of 8", "ring of 15", "full")


def draw(graph, *shapes):
    random = np.random.default_rng(0)
    return [random.standard_normal((len(graph), *shape), np.float32) for shape in shapes]


def sum_rows(sites, arrays, *arguments, **options):
    """Sums arrays `[sites, ...]`, and returns the result of each site."""
    return sites.run(
        lambda own: Sums(own).sum("x", [x[own.site, ...] for x in arrays], *arguments, **options)
    )


def simulate(graph, arrays, name="none"):
    """Returns the totals, the errors and the bytes by agent of `Round.tree_sum`."""

    def one_sum(arrays):
        network = Network(graphs.from_networkx(graph), compressor=compression.make(name))
        comm = network.round(0)
        totals = comm.tree_sum("x", arrays, compress=True)
        return totals, comm.memory().messages.get("x"), comm.traffic()

    totals, errors, traffic = jax.device_get(jax.jit(one_sum)(arrays))
    return totals, errors, traffic.bytes_sent()


def sum_compressed(sites, graph, arrays, name):
    """Returns the totals and errors of all sites, with leaves `[sites, ...]`."""
    lossy = dict(enumerate(map(jnp.asarray, arrays)))
    compressor = _piecewise.fit(compression.make(name), lossy, 1, {})
    division = _tree_sums.divide(graphs.centre_trees(graph), {}, lossy, compressor)
    tiles = jax.device_get(list(division.split(lossy).values()))
    specs = tuple(Spec(x.shape[2:], x.dtype) for x in tiles)
    results = sum_rows(sites, tiles, TileCompression(division.compressor, specs))
    stacked = list(map(np.stack, zip(*results, strict=True)))
    halves = stacked[: len(arrays)], stacked[len(arrays) :]
    return [division.join(dict(enumerate(half)), lossy) for half in halves]


@pytest.mark.parametrize("name", GRAPHS)
def test_an_exact_sum_takes_twice_the_radius_and_the_reported_bytes(name):
    graph = GRAPHS[name]
    arrays = draw(graph, (331, 197), (), (0, 3), (41,))
    arrays.append(np.arange(len(graph) * 5000, dtype=np.int32).reshape(len(graph), -1))
    sites = Sites(graph)
    for totals in sum_rows(sites, arrays):
        for total, x in zip(totals, arrays, strict=True):
            assert total.dtype == x.dtype
            np.testing.assert_allclose(total, x.sum(axis=0, dtype=np.float64), rtol=0, atol=1e-5)
    assert sites.rounds == 2 * nx.radius(graph)
    sent = [sites.bytes_by("sender")[site] for site in sorted(graph)]
    assert sent == simulate(graph, arrays)[2].tolist()
    size = sum(x[0].nbytes for x in arrays)
    assert max(len(message.payload) for message in sites.messages) < size / 4, (
        "A site would wait for most of the sum before it forwards any."
    )
    if name in EVEN_GRAPHS:
        np.testing.assert_allclose(sent, 2 * (len(graph) - 1) / len(graph) * size, rtol=1e-3)


@pytest.mark.slow_except("ring of 8")
@pytest.mark.parametrize("name", EVEN_GRAPHS)
def test_one_compressed_tensor_is_divided_among_all_sites(name):
    graph = GRAPHS[name]
    arrays = draw(graph, (2039, 1031), (7,))  # No tile divides these prime numbers.
    sent = simulate(graph, arrays, "int8")[2]
    assert sent.max() < 1.25 * 2 * (len(graph) - 1) / len(graph) * arrays[0][0].size


@pytest.mark.parametrize(
    ("name", "graph"),
    [
        ("int8", nx.cycle_graph(4)),
        pytest.param("int4", nx.cycle_graph(4), marks=pytest.mark.slow),
        pytest.param("int8", GRAPHS["lollipop"], marks=pytest.mark.slow),
        pytest.param("int2", nx.complete_graph(5), marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_compressed_sums_equal_those_of_the_simulation(name, graph):
    arrays = draw(graph, (301, 457), (13, 64, 80), (9,))
    sites = Sites(graph)
    totals, errors = sum_compressed(sites, graph, arrays, name)
    wanted_totals, wanted_errors, reported = simulate(graph, arrays, name)
    for k, x in enumerate(arrays):
        # Nothing is lost: the total and the errors add up to the exact sum.
        np.testing.assert_allclose(totals[k][0] + errors[k].sum(axis=0), x.sum(axis=0), atol=1e-5)
        # A rounding error can change the code of a few entries. Another order would change all of them.
        for found, wanted in ((totals[k], wanted_totals[k]), (errors[k], wanted_errors[k])):
            assert np.median(abs(found - wanted)) < 0.1 * np.median(abs(wanted_errors[k]))
    sent = [sites.bytes_by("sender")[site] for site in sorted(graph)]
    np.testing.assert_allclose(sent, reported, rtol=1e-3)  # A packed piece has one more byte.


def test_each_tile_is_compressed_along_its_own_tree(float64):
    (x,) = draw(nx.cycle_graph(3), (3 * 32, 64))
    x = x.astype(np.float64).reshape(3, 3, -1)  # Each of three arrays is one tile.

    def int8(values):
        scale = abs(values).max() / 127
        return np.round(values / scale) * scale

    totals, _, _ = simulate(nx.cycle_graph(3), list(x.swapaxes(0, 1)), "int8")
    for root, total in enumerate(totals):
        others = sum(int8(x[site, root]) for site in range(3) if site != root)
        np.testing.assert_allclose(total, [int8(x[root, root] + others)] * 3, atol=1e-12)


def test_the_members_of_a_smaller_group_sum_along_their_own_edges():
    graph, members = nx.complete_graph(6), nx.cycle_graph([0, 4, 2, 5])
    (x,) = draw(graph, (20_000,))
    sites = Sites(graph, members=members)
    for (mean,) in sites.run(lambda own: Sums(own).mean("x", [x[own.site]])):
        np.testing.assert_allclose(mean, x[list(members)].mean(axis=0), atol=1e-6)


def test_an_attachment_is_summed_once_and_does_not_change_the_order_of_additions():
    graph = nx.cycle_graph(5)
    (x,), seen = draw(graph, (20_000,)), []

    def sum_twice(exchange):
        sums = Sums(exchange)
        sums.attachment = Attachment(np.array([2**63], np.uint64), seen.append)
        return [sums.sum("x", [x[exchange.site]]) for _ in range(2)]

    for with_attachment, without in Sites(graph).run(sum_twice):
        np.testing.assert_array_equal(with_attachment, without)
    assert [total.tolist() for total in seen] == [[5 * 2**63 % 2**64]] * 5
