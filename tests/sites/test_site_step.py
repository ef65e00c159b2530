"""The staged step of sites computes what the trainer's step computes, and sends what it reports."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import trees
from ccl_jax.devices import parallel
from ccl_jax.runs.fitting import Fitter
from ccl_jax.sites.arrays._devices import Placement
from ccl_jax.sites.arrays._program import UserProgram
from ccl_jax.sites.driver.step import stages
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.sites.images import augmented_step, description, site_images, site_runs
from experiments._support import recommended_preset
from tests.support import site_queues, tiny_main  # noqa: F401 (registers the model mlp)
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
    "compressed sums": {"algorithm": "tree-all-reduce", "compression": "int8"},
    "2-bit sums": {"algorithm": "tree-all-reduce", "compression": "int2", "model": "digits-cnn"},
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


def prepare(data, **settings):
    method = settings.get("algorithm", "")
    if method.startswith(("relaysgd", "fedavg")):
        settings["topology"] = "star"
    if method in ("d2", "edm"):  # They diverge on a ring of four.
        settings["topology"] = "full"
    config = site_runs.DEFAULTS.replace(dataset="npz", data_dir=str(data), model="mlp")
    config = config.replace(epochs=1, lr=0.01).replace(**settings)
    own = list(site_images.read_several(config).values())
    data = description.share(config, own, description.agree(config, own, list("abcd")))
    return site_runs.build_on(config, data, False, parallel.Plan(1))


class Training:
    """The sites of a run, which take the step of real sites with images."""

    def __init__(self, run):
        self.feed, first = Fitter(run).feed, Fitter(run).first_state()
        self.sites = site_queues.Sites(graph_of_sites(run.network.topology), run.config.secure_sums)
        batch = self._batches(next(self.feed.epoch(1)))[0]
        parts, placement = augmented_step.parts_of(run, {}), Placement(first.params, True, 1)
        self._program = UserProgram(parts, first, 0, batch, 1000, placement)
        self._states = list(map(self._program.initial_state, self.sites.exchanges))
        compiled = []

        class SharedStep(SiteStep):
            """All sites have the same program, so one of them traces it."""

            def _compile(self, state):
                compiled[:] = compiled or super()._compile(state)
                return compiled

        pairs = zip(self.sites.exchanges.values(), self._states, strict=True)
        self.steps = [SharedStep(self._program.program, *pair) for pair in pairs]
        for step in self.steps:
            step.copies = step.zero_copies()

    @property
    def state(self):
        """The state of all sites, in the trainer's form."""
        states = map(self._program.for_user, self._states)
        return trees.map_stacked(lambda *rows: jnp.concatenate(rows), *states)

    def take_step(self, item):
        """Returns the metrics of each site."""
        batches = self._batches(item)
        results = self.sites.run(
            lambda x: self.steps[x.site](self._states[x.site], batches[x.site])
        )
        self._states, metrics = zip(*results, strict=True)
        return metrics

    def _batches(self, item):
        batch = jax.device_get(self.feed.fetch(self.feed.constants, item))
        return [jax.tree.map(lambda x, k=k: x[k : k + 1], batch) for k in self.sites.exchanges]


@pytest.mark.filterwarnings("ignore:all-reduce weights all agents equally")
@pytest.mark.slow_except(
    "qg-dsgdm-n", "ccl", "masked", "recommended", "compression and local steps"
)
@pytest.mark.parametrize("settings", CASES.values(), ids=CASES)
def test_sites_compute_the_stacked_step_and_send_the_reported_bytes_and_rounds(settings, digits):
    run = prepare(digits("abcd"), **settings)
    training = Training(run)
    feed, sites, step = training.feed, training.sites, training.steps[0]
    stacked_step = jax.jit(Fitter(run, feed).make_data_step())
    reported, rounds = 0, []
    for item in list(feed.epoch(1))[:4]:
        # From the same state each time, because compression turns rounding errors into other choices.
        wanted, metrics = stacked_step(training.state, feed.constants, item)
        of_sites = training.take_step(item)
        for x, y in zip(*map(jax.tree.leaves, (training.state.params, wanted.params)), strict=True):
            np.testing.assert_allclose(x, y, atol=2e-4)
        losses = np.concatenate([x.cross_entropy for x in of_sites])
        np.testing.assert_allclose(losses, metrics.cross_entropy, rtol=1e-3)
        reported += sum(int(x.traffic.bytes_sent().sum()) for x in of_sites)
        rounds.append(int(of_sites[0].traffic.rounds[0]))
    # Each wait takes half a round trip.
    assert len(step.requests) <= (4 if run.config.lambda_d else 3) * run.config.gossip_steps
    if not any(request.needs_all_sites for pause in step.requests for request in pause):
        # The sites find their pauses from the data flow, and the round from the order of the calls.
        assert max(rounds) == len(step.requests)
    elif run.config.algorithm == "tree-all-reduce":
        assert sum(rounds) == sites.rounds
    # Each compressed tensor has a header of up to 5 bytes, and signs may have a mask of zeros.
    assert sites.bytes_by("name").total() == pytest.approx(reported, rel=0.1, abs=4 * 8 * 100)


def test_a_neighbour_receives_only_its_own_class_sums(digits):
    training = Training(prepare(digits("abcd"), **CCL))
    training.take_step(next(training.feed.epoch(1)))
    # 8 directed edges; 418 parameters; 4 classes with 6 features and one count each.
    assert training.sites.bytes_by("name") == {
        "params": 8 * 418 * 4,
        "class sums": 8 * 24 * 4,
        "class counts": 8 * 16,
    }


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
