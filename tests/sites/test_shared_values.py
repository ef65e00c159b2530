"""Outside the training step, sites send only the values that their neighbours lack."""

import zlib

import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest
from sklearn import metrics

from ccl_jax.runs.storage.directory import plain
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.formats import Arrays, Deflated, Json, Spec
from ccl_jax.sites._transport.frames import Refused
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.arrays import _sharing
from ccl_jax.sites.arrays._early_stopping import Plateau
from ccl_jax.sites.arrays._sharing import Best, Scores
from ccl_jax.sites.driver.step import collectives, sums, tree
from ccl_jax.training import class_metrics, scores
from tests.support.site_queues import Sites

GRAPHS = [nx.complete_graph(16), nx.cycle_graph(8), nx.path_graph(5), nx.star_graph(3)]
TEXT = Json(lambda value: isinstance(value, str))


def without(graph, site):
    return Sites(graph, members=nx.restricted_view(graph, [site], []).copy())


class Brackets:
    """An encoding whose result shows the order in which the sites were combined."""

    formats = (TEXT, TEXT)

    def __init__(self, site):
        self.site, self.result = site, None

    def reduce(self, of_children, is_root):
        return f"{'root ' * is_root}{self.site}({' '.join(of_children)})"

    def store(self, message):
        self.result = message


def test_walks_of_several_trees_share_their_rounds_and_keep_the_order_of_the_children():
    graph = nx.cycle_graph(5)

    def walk_twice(exchange):
        encodings = {root: Brackets(exchange.site) for root in (0, 3)}
        tree.advance_together(
            [
                tree.walk(exchange, "x", tree.Tree.of(graph, root), encoding, Protection.PRIVATE)
                for root, encoding in encodings.items()
            ]
        )
        return [encoding.result for encoding in encodings.values()]

    sites = Sites(graph)
    assert sites.run(walk_twice) == [["root 0(1(2()) 4(3()))", "root 3(2(1()) 4(0()))"]] * 5
    assert (sites.rounds, len(sites.messages)) == (4, 2 * 2 * 4)
    assert sites.bytes_by("protection").keys() == {Protection.PRIVATE}


def gather_names(exchange):
    return collectives.gather(exchange, "x", f"<{exchange.site}>", TEXT.is_valid, Protection.PUBLIC)


@pytest.mark.parametrize("graph", [*GRAPHS, nx.path_graph(2), nx.empty_graph(1)], ids=str)
def test_gathered_values_travel_once_up_and_down_a_shallowest_tree(graph):
    sites = Sites(graph)
    assert sites.run(gather_names) == [{site: f"<{site}>" for site in graph}] * len(graph)
    assert (sites.rounds, len(sites.messages)) == (2 * nx.radius(graph), 2 * (len(graph) - 1))


@pytest.mark.parametrize(
    ("sender", "values", "error"),
    [
        (0, {"0": 1}, Refused),
        (0, {"0": "", "7": ""}, Refused),
        (0, ["0"], Refused),
        (0, {}, Refusal),
        (1, {"0": "", "1": ""}, Refused),
    ],
    ids=["invalid value", "unknown site", "list", "omitted by a child", "omitted by the root"],
)
def test_invalid_or_incomplete_gathered_values_are_refused(sender, values, error):
    sites = Sites(nx.path_graph(3))
    send = sites.exchanges[sender].send

    def send_values(neighbor, name, format, _, protection):
        send(neighbor, name, format, values, protection)

    sites.exchanges[sender].send = send_values
    with pytest.raises(error):
        sites.run(gather_names)


def test_all_members_find_the_arrays_that_differ_anywhere():
    def find(exchange):
        site = exchange.site
        leaves = [np.ones(3), np.array(site == 4), np.full(2, np.nan), np.array(site % 2)]
        return collectives.find_differing(exchange, "x", leaves)

    assert Sites(nx.path_graph(5)).run(find) == [[1, 3]] * 5


@pytest.mark.parametrize(
    ("forwards", "wanted"), [(False, [None, 0, None, 2, 2]), (True, [None, 0, 0, 0, 0])]
)
def test_arrays_are_passed_down_to_the_chosen_sites(forwards, wanted):
    graph, format = nx.path_graph(5), Arrays((Spec((), np.dtype(int)),), is_optional=True)

    def pass_down(exchange):
        own, down = [np.array(exchange.site)], tree.Tree.of(graph, 0)
        received = collectives.pass_down(exchange, "x", down, format, own, [1, 3, 4], forwards)
        return received and int(received[0])

    assert Sites(graph).run(pass_down) == wanted


def model_of(site):
    """Has the arrays: constant, changing, partly constant, of integers, and different at site 2."""
    table = np.random.default_rng(99).normal(size=5000)
    changing = np.random.default_rng(site).normal(size=10)
    floats = [table, changing, np.append(0.1, changing), np.full(20, site == 2)]
    return [*map(np.float32, floats), np.array(3 * site, np.int32)]


def mean_of_models(exchange):
    return sums.mean_model(exchange, "mean", model_of(exchange.site))


@pytest.mark.parametrize("graph", GRAPHS, ids=str)
def test_the_mean_omits_equal_arrays(graph):
    sites = Sites(graph)
    results = sites.run(mean_of_models)
    stacked = [np.stack(x) for x in zip(*map(model_of, graph), strict=True)]
    for found, x in zip(results[0], stacked, strict=True):
        assert (found.dtype, found.shape) == (x.dtype, x.shape[1:])
        # Each of up to 15 partial sums is rounded to float32.
        np.testing.assert_allclose(found, x.mean(axis=0, dtype=float).astype(x.dtype), atol=1e-6)
    np.testing.assert_array_equal(results[0][0], stacked[0][0])
    np.testing.assert_equal(results, [results[0]] * len(graph))
    # In each direction of an edge of a tree: 5 checksums, 41 floats, and an integer as float64.
    assert sites.bytes_by("name") == {"mean": (len(graph) - 1) * 2 * (5 * 8 + 41 * 4 + 8)}


def test_the_mean_covers_the_sites_that_remain():
    wanted = np.mean([model_of(site)[1] for site in range(1, 5)], axis=0)
    for result in without(nx.cycle_graph(5), 0).run(mean_of_models):
        np.testing.assert_allclose(result[1], wanted, atol=1e-6)


@pytest.mark.parametrize("dtype", [jnp.bfloat16, np.float64, np.complex64, np.uint8, bool])
def test_the_mean_supports_other_dtypes(dtype):
    def mean(exchange):
        return sums.mean_model(exchange, "mean", [np.array([exchange.site, 1]).astype(dtype)])

    for (found,) in Sites(nx.path_graph(7)).run(mean):
        assert found.dtype == dtype
        np.testing.assert_allclose(
            np.abs(found).astype(float), np.array([3, 1], dtype).real.astype(float), rtol=1e-6
        )


@pytest.mark.parametrize("weight", [0, 1, 300, 2**24 + 1, 0.5, 0.1, np.nan])
def test_counts_are_encoded_without_loss_and_with_few_bytes(weight):
    counts = class_metrics.zeros(class_metrics.NAMES, classes=100)
    counts["scores"][::10, 1, 5] = counts["classes"][0, 7] = weight
    arrays = list(counts.values())
    format = Deflated(Arrays(tuple(map(Spec.of, arrays)), allows_non_finite=True))
    payload = format.encode(arrays)
    np.testing.assert_equal(format.decode(payload), arrays)
    # Deflating reaches a factor of about 1,000 at best.
    assert format.accepts_length(len(payload))
    assert len(payload) < sum(x.nbytes for x in arrays) / 500


def test_invalid_deflated_arrays_are_refused():
    format = Deflated(Arrays((Spec.of(np.zeros(3)),)))
    valid, infinite = (format.encode([np.full(3, x)]) for x in (1.0, np.inf))
    for payload in (b"text", valid[:4], infinite, zlib.compress(bytes(80_000))):
        with pytest.raises(Refused):
            format.decode(payload)


NAMES, CLASSES, EXAMPLES = ("macro_f1", "auc"), 10, 64


def predictions_of(site):
    random = np.random.default_rng(site)
    labels = random.integers(CLASSES, size=EXAMPLES)
    return random.normal(size=(EXAMPLES, CLASSES)) + np.eye(CLASSES)[labels], labels


def row_of(step):
    entry = plain({"sums": {"loss": scores.as_sums(step, 1)}, "class_metrics": {}})
    return {"step": step, "sites": {"0": entry}, "pooled": {}}


def validate(exchange, best=4):
    zeros = scores.Totals({"loss": np.zeros((2, 3))}, class_metrics.zeros(NAMES, CLASSES), [], [])
    counts = class_metrics.zeros(NAMES, CLASSES)
    class_metrics.add(counts, *predictions_of(exchange.site), np.ones(EXAMPLES))
    own = Scores(row_of(5)["sites"]["0"], counts)
    return _sharing.pool(exchange, own, Plateau(), row_of(best), zeros, NAMES)


def assert_pooled(results, sites):
    logits, labels = map(np.concatenate, zip(*map(predictions_of, sites), strict=True))
    probabilities = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
    auc = metrics.roc_auc_score(labels, probabilities, multi_class="ovr")
    f1 = metrics.f1_score(labels, logits.argmax(axis=1), average="macro")
    for result in results:
        found = result.class_metrics
        assert list(map(int, result.sites)) == list(sites) and found == results[0].class_metrics
        assert found["auc"] == pytest.approx(auc, abs=found["auc_error"] + 1e-9)
        assert found["macro_f1"] == pytest.approx(f1)


def test_sixteen_sites_on_a_full_graph_validate_with_few_bytes_and_rounds():
    sites = Sites(GRAPHS[0])
    assert_pooled(sites.run(validate), range(16))
    assert sites.rounds == 4
    assert not any(b'"sites":{' in x.payload for x in sites.messages), "The best row was sent."
    assert sites.bytes_by("name").total() / 16 < 5000


@pytest.mark.parametrize("absent", [0, 2])
def test_the_remaining_sites_pool_their_counts(absent):
    results = without(nx.cycle_graph(4), absent).run(validate)
    assert_pooled(results, [site for site in range(4) if site != absent])


@pytest.mark.parametrize("best", [2, 4])
def test_all_sites_notice_if_one_has_missed_the_best_validation(best):
    results = Sites(nx.cycle_graph(4)).run(lambda x: validate(x, best if x.site == 1 else 4))
    assert [result.have_same_best for result in results] == [best == 4] * 4


def best_of(step, offset=0):
    return Best(row_of(step), [np.full(1000, step + offset, np.float32)])


@pytest.mark.parametrize(
    ("held", "receivers"),
    [
        ([best_of(4)] * 5, []),
        ([None] * 5, []),
        ([best_of(4), best_of(4), None, best_of(4), best_of(4)], [2]),
        ([best_of(2), None, best_of(2), best_of(4), None], [0, 1, 2, 4]),
        ([best_of(4), best_of(4, offset=0.001), *[best_of(4)] * 3], [1]),
    ],
)
def test_the_best_model_goes_once_to_each_site_that_lacks_it(held, receivers):
    sites = Sites(nx.cycle_graph(5))
    results = sites.run(lambda x: _sharing.share_best(x, held[x.site], best_of(1).leaves))
    np.testing.assert_equal(results, [best_of(4) if k in receivers else None for k in range(5)])
    assert sites.bytes_by("name")["best model"] == 4000 * len(receivers)
