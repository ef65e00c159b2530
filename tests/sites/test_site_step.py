"""The staged step of sites computes what the trainer's step computes, and sends what it reports."""

import collections

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

from ccl_jax.runs.fitting import Fitter
from ccl_jax.sites.driver.step import stages, sweeps
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.sites.images import description, site_images, site_runs
from ccl_jax.sites.images.simulation import make_program
from experiments._support import recommended_preset
from tests.sites.test_sums import Clocked
from tests.support import tiny_main  # noqa: F401 (registers the model mlp)
from tests.support.methods import SYNCHRONOUS

CCL = {"lambda_m": 0.1, "lambda_d": 0.1}
TOP_K = {"algorithm": "choco-sgd", "compression": "top-k:0.1", "gossip_rate": 0.1}
CASES = {
    "compression and local steps": {**CCL, **TOP_K, "local_steps": 2},
    "ccl": CCL,
    "logit adjustment": {**CCL, "logit_adjustment": 1.0},
    "logit adjustment of cross-gradients": {"algorithm": "ngc", "logit_adjustment": 1.0},
    "one neighbour and top-k": {**CCL, **TOP_K, "cross_neighbors": 1},
    "one neighbour and sign": {**CCL, **TOP_K, "compression": "sign", "cross_neighbors": 1},
    # SOAP amplifies rounding errors in proportion to its rate. test_real_sites.py uses the full rate.
    "recommended": recommended_preset.RELATIVE | {"lr": 0.003},
    "masked": {"algorithm": "tree-all-reduce", "secure_sums": True},
    "two agents per site": {**CCL, "agents": 2, "topology": "circulant:1,3"},
    "sign": {**TOP_K, "compression": "sign"},
    "int8 from zero": {**TOP_K, "compression": "int8", "compression_start": "zero"},
    "gossip steps": {**TOP_K, "gossip_steps": 3},
    "time-varying and directed": {**CCL, "algorithm": "sgp", "topology": "one-peer-exponential"},
    "star": {**CCL, "topology": "edges:0-1,0-2,0-3"},
    "noise and stale messages": {"message_noise": 0.01, "straggle": "0.5:2"},
    "dropped messages": {**CCL, "drop": 0.3},
    "batch statistics": {**CCL, "model": "resnet8", "norm": "batch", "gossip_batch_stats": True},
    "prototypes": {"feature_loss": ("prototype:0.1",)},
    "ccl and cross-gradients": {**CCL, "algorithm": "ngc"},
    "ccl and relaying": {**CCL, "algorithm": "relaysgd"},
    "ccl and a second message": {**CCL, "algorithm": "demuon"},
    "ccl and an independent second message": {**CCL, "algorithm": "beer"},
    "ccl and prototypes": {**CCL, "feature_loss": ("prototype:0.1",)},
    "ccl and gossip steps": {**CCL, "gossip_steps": 3},
    "spanning tree of a chain": {"algorithm": "tree-all-reduce", "topology": "chain"},
    "spanning tree of several agents per site": {"algorithm": "tree-all-reduce", "agents": 2},
    "compressed sums": {"algorithm": "tree-all-reduce", "compression": "int8"},
    "2-bit sums": {"algorithm": "tree-all-reduce", "compression": "int2", "model": "digits-cnn"},
    "compressed sums of two agents per site": {
        "algorithm": "tree-all-reduce",
        "compression": "int8",
        "agents": 2,
    },
    "compressed sums and local steps": {
        "algorithm": "diloco",
        "compression": "int8",
        "local_steps": 2,
    },
    "sums of batch statistics": {
        "algorithm": "tree-all-reduce",
        "model": "resnet8",
        "norm": "batch",
    },
    "augmentation": {"augment": "flip-turn"},
    **{name: {"algorithm": name} for name in SYNCHRONOUS},
}


class Recording(Clocked):
    """Also counts the bytes of the payloads by name."""

    def __init__(self, graph, is_secure=False):
        super().__init__(graph)
        self.is_secure, self.bytes = is_secure, collections.Counter()

    def send(self, name, outgoing, *protection):
        self.bytes[name] += sum(len(format.encode(x)) for format, x in outgoing.values())
        return super().send(name, outgoing, *protection)


def prepare(data, **settings):
    method = settings.get("algorithm", "")
    if method.startswith(("relaysgd", "fedavg")):
        settings["topology"] = "star"
    if method in ("d2", "edm"):  # They diverge on a ring of four.
        settings["topology"] = "full"
    config = site_runs.DEFAULTS.replace(dataset="npz", data_dir=str(data), model="mlp")
    config = config.replace(epochs=1, lr=0.01).replace(**settings)
    own = [site_images.read_site(config, place) for place in site_images.places(config)]
    known = description.agree(config, own, list("abcd"))
    return site_runs.build_for(config, own, known, False, description.make_plan(known))


@pytest.mark.slow_except(
    "qg-dsgdm-n", "ccl", "masked", "recommended", "compression and local steps"
)
@pytest.mark.parametrize("settings", CASES.values(), ids=CASES)
def test_sites_compute_the_stacked_step_and_send_the_reported_bytes_and_rounds(settings, digits):
    run = prepare(digits("abcd"), **settings)
    site_of_agent = run.data.sites.of_agents
    exchange = Recording(
        graph_of_sites(run.network.topology, site_of_agent), run.config.secure_sums
    )
    feed, found = Fitter(run).feed, Fitter(run).first_state()
    step, stacked_step = (
        SiteStep(make_program(run, feed), site_of_agent, exchange, found),
        jax.jit(Fitter(run, feed).make_data_step()),
    )
    step.copies = step.zero_copies()
    wanted, reported, rounds = found, 0, []
    for item in list(feed.epoch(1))[:4]:
        # From the same state each time, because compression turns rounding errors into other choices.
        wanted, metrics = stacked_step(found, feed.constants, item)
        found, site_metrics = step(found, item)
        for x, y in zip(*map(jax.tree.leaves, (found.params, wanted.params)), strict=True):
            np.testing.assert_allclose(x, y, atol=2e-4)
        np.testing.assert_allclose(site_metrics.cross_entropy, metrics.cross_entropy, rtol=1e-3)
        reported += int(site_metrics.traffic.bytes_sent().sum())
        rounds.append(int(site_metrics.traffic.rounds[0]))
    # Each wait takes half a round trip.
    assert len(step.requests) <= (4 if run.config.lambda_d else 3) * run.config.gossip_steps
    sent = sum(exchange.bytes.values())
    if not any(request.needs_all_sites for pause in step.requests for request in pause):
        # The sites find their pauses from the data flow, and the round from the order of the calls.
        assert max(rounds) == len(step.requests)
    elif run.config.algorithm == "tree-all-reduce" and "agents" not in settings:
        assert sum(rounds) == max(exchange.clocks.values())
    if "agents" in settings:  # Messages within a site are counted, but not sent.
        assert 0 < sent <= reported
    else:
        # Each compressed tensor has a header of up to 5 bytes, and signs may have a mask of zeros.
        assert sent == pytest.approx(reported, rel=0.1, abs=4 * 8 * 100)


def test_a_neighbour_receives_only_its_own_class_sums(digits):
    run = prepare(digits("abcd"), **CCL)
    site_of_agent = run.data.sites.of_agents
    exchange = Recording(graph_of_sites(run.network.topology, site_of_agent))
    feed, state = Fitter(run).feed, Fitter(run).first_state()
    SiteStep(make_program(run, feed), site_of_agent, exchange, state)(state, next(feed.epoch(1)))
    # 8 directed edges; 418 parameters; 4 classes with 6 features and one count each.
    assert exchange.bytes == {
        "params": 8 * 418 * 4,
        "class sums": 8 * 24 * 4,
        "class counts": 8 * 16,
    }


@pytest.mark.parametrize("graph", [nx.cycle_graph(5), nx.star_graph(3), nx.path_graph(2)], ids=str)
def test_collectives_reach_all_sites_along_the_edges(graph):
    exchange = Recording(graph)
    names = {site: f"site {site}" for site in graph}
    assert exchange.all_gather("names", names, lambda value: True) == names
    values = {site: [np.full((site + 1, 100), site, np.float32)] for site in graph}
    (mean,) = sweeps.mean(exchange, "x", values)
    count = len(graph)
    np.testing.assert_allclose(mean, np.full(100, 2 * (count - 1) / 3), rtol=1e-6)
    # 100 numbers and a count, up and down each edge of a spanning tree.
    assert exchange.bytes["x"] == 2 * (count - 1) * 404


def test_a_staged_function_pauses_at_each_call_to_the_host():
    def function(x):
        (y,) = stages.call_host("double", [x + 1], [x])
        (z,) = stages.call_host("negate", [y * x], [x])
        (w,) = stages.call_host("keep", [x * 10], [x])
        return {"result": z + x + w, "constant": 3}

    staged = stages.Staged(function, jnp.zeros(2))
    assert staged.requests == [["double", "keep"], ["negate"]]
    running = staged.run(jnp.array([1.0, 2.0]))
    (_, (first,)), (_, kept) = next(running)
    ((_, (second,)),) = running.send([[2 * first], kept])
    with pytest.raises(StopIteration) as finished:
        running.send([[-second]])
    assert finished.value.value["result"].tolist() == [7, 10]
    assert finished.value.value["constant"] == 3


@pytest.mark.parametrize("transform", [jax.jit, jax.vmap])
def test_communication_inside_a_transformation_is_explained(transform):
    inner = transform(lambda x: stages.call_host("request", [x], [x])[0])
    with pytest.raises(ValueError, match=r"Sites cannot communicate inside jax.jit"):
        stages.Staged(lambda x: inner(x), jnp.zeros(2))


def test_nested_communication_is_explained_although_it_leaks_a_tracer():
    """A `Round` keeps values from each exchange, such as its traffic."""
    kept = []

    @jax.jit
    def inner(x):
        kept.append(x + 1)
        return stages.call_host("request", [x], [x])[0]

    with pytest.raises(ValueError, match=r"Sites cannot communicate inside jax.jit"):
        stages.Staged(lambda x: inner(x) + kept[0], jnp.zeros(2))
