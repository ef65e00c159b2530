"""Secure sums: their arithmetic and cost, and everything that a real site receives."""

import collections
import concurrent.futures
import json
import math
import time

import jax
import networkx as nx
import numpy as np
import optax
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from scipy import stats

import ccl_jax
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites._transport.session import Session
from ccl_jax.sites.driver import key_agreement
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.step import secure_sums
from tests.sites.test_sums import GRAPHS, sum_rows
from tests.support import digits_of_sites, real_sites
from tests.support.array_sites import assert_close
from tests.support.site_queues import Sites

pytestmark = pytest.mark.usefixtures("quick_redial")

RING = ccl_jax.graphs.make("ring", 3)
SIZES, FEATURES, BATCH_SIZE, STEPS = {"a": 320, "b": 320, "c": 10}, 40, 32, 10


def secure_total(*values_by_site):
    sites = Sites(nx.path_graph(len(values_by_site)), is_secure=True)
    return sites.run(lambda x: secure_sums.total(x, "x", values_by_site[x.site], Protection.NONE))[
        0
    ]


def test_integers_zeros_cancelling_values_and_mixed_magnitudes():
    large, mixed = np.array([2**61, -(2**61) + 1]), np.array([1e12, 1e-6])
    by_site = [[large, np.zeros(3), np.float32(x), mixed] for x in (1e5, -1e5, 0)]
    totals = secure_total(*by_site)
    assert totals[0].tolist() == [3 * 2**61, -3 * 2**61 + 3]
    assert not totals[1].any() and totals[2] == 0
    np.testing.assert_allclose(totals[3], 3 * mixed, rtol=1e-15)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_spoils_only_its_own_array(bad):
    good = np.ones(2, np.float32)
    spoiled, other = secure_total([np.float32([1, bad]), good], [good, good], [good, good])
    assert np.isnan(spoiled).all() and other.tolist() == [3, 3]


def test_a_total_beyond_its_type_is_infinite():
    assert secure_total(*[[np.float32([3e38, 1])]] * 3)[0][0] == np.inf


def test_an_overflow_does_not_reveal_the_sum_of_the_other_sites(monkeypatch):
    attempts, compute = [], secure_sums.SecureSums._sum

    def record(self, *arguments):
        totals = compute(self, *arguments)
        if self._exchange.site == 0:
            attempts.append(totals)
        return totals

    monkeypatch.setattr(secure_sums.SecureSums, "_sum", record)
    ones = np.ones(1000, np.float32)
    (total,) = secure_total([1e9 * ones], [ones], [ones])
    assert len(attempts) == 2 and (total == np.float32(1e9 + 2)).all()
    assert stats.kstest(attempts[0][0], stats.uniform(-(2**23), 2**24).cdf).pvalue > 1e-6


@pytest.mark.parametrize("graph", GRAPHS.values(), ids=GRAPHS)
def test_a_step_takes_the_same_rounds_and_half_as_many_bytes_again(graph):
    random = np.random.default_rng(0)
    count = len(graph)
    values = [random.standard_normal((count, 50_000), np.float32), np.full(count, 8, np.float32)]
    plain, secure = Sites(graph), Sites(graph, is_secure=True)
    expected, found = (sum_rows(sites, values, gradients=1)[0] for sites in (plain, secure))
    np.testing.assert_allclose(found[0], expected[0], atol=1e-5)
    assert all(secure.exchanges[k].clock == plain.exchanges[k].clock for k in graph)
    usual, masked = plain.bytes_by("sender"), secure.bytes_by("sender")
    assert masked.total() == pytest.approx(1.5 * usual.total(), 1e-3)
    assert all(masked[k] < 2.01 * usual[k] for k in graph)


def records_of(name):
    random = np.random.default_rng(ord(name))
    x = random.normal(size=(SIZES[name], FEATURES)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(np.int32)


def make_step(secure, loss_scale=1.0, **options):
    def loss_fn(logits, labels):
        return loss_scale * optax.sigmoid_binary_cross_entropy(logits[:, 0], labels.astype(float))

    return ccl_jax.make_train_step(
        lambda w, x: x @ w[:-1] + w[None, -1],
        options.pop("topology", RING),
        options.pop("algorithm", "tree-all-reduce"),
        learning_rate=0.1 / loss_scale,
        hyperparameters={"weight_decay": 0.0},
        loss_fn=loss_fn,
        secure_sums=secure,
        **options,
    )


START = np.zeros((FEATURES + 1, 1), np.float32)


def at_sites(folder, function, trust_peers=True):
    if not (folder / "sites.toml").exists():
        real_sites.write_site_file(folder, SIZES)

    def run(name):
        return function(
            name=name, sites=folder / "sites.toml", workdir=folder / name, trust_peers=trust_peers
        )

    with concurrent.futures.ThreadPoolExecutor(len(SIZES)) as pool:
        return list(pool.map(run, SIZES))


def train(folder, step, validates=False, trust_peers=True, **options):
    def run(name, **connection):
        data = records_of(name)
        usual = {"batch_size": BATCH_SIZE, "steps": STEPS, "progress": False, "devices": 1}
        if validates:
            usual |= {"validation": data, "validate_every": 5}
        return ccl_jax.train_at_site(step, START, data, name=name, **usual | options, **connection)

    return at_sites(folder, run, trust_peers)


@pytest.fixture
def received(monkeypatch):
    """The name and the content of every message that arrives, by its receiver."""
    messages, receive = collections.defaultdict(list), Group.receive

    def copy(self, neighbor, name, format):
        value = receive(self, neighbor, name, format)
        messages[self.site].append(
            (name, jax.tree.map(np.copy, value) if is_arrays(value) else value)
        )
        return value

    def is_arrays(value):
        return isinstance(value, list) and all(isinstance(x, np.ndarray) for x in value)

    monkeypatch.setattr(Group, "receive", copy)
    return messages


def arrays_in(messages):
    values = (value for _, value in messages if isinstance(value, list))
    return [x for value in values for x in value if isinstance(x, np.ndarray)]


def test_by_default_a_site_receives_uniform_words_and_the_totals(received, tmp_path):
    train(tmp_path, make_step(secure=None)[1], validates=True)
    messages = [message for of_site in received.values() for message in of_site]
    partial_sums = [value[0] for name, value in messages if "masked" in name and len(value) == 1]
    words = np.concatenate(partial_sums)
    assert words.dtype == np.uint64 and len(np.unique(words)) == len(words) > 2 * STEPS * FEATURES
    assert stats.chisquare(np.bincount(words.view(np.uint8), minlength=256)).pvalue > 1e-6
    assert stats.kstest(words / 2.0**64, "uniform").pvalue > 1e-6

    # All other messages have no array, and no score of a single site.
    others = [message for message in messages if "masked" not in message[0]]
    assert not arrays_in(others)
    assert {name for name, _ in others} <= {
        *("public keys", "validation", "best validation", "best model"),
        *("checksum", "state", "final report"),
    }
    reports = [x for name, value in others if name == "validation" for x in value.values()]
    assert reports and not any(report.get("scores") for report in reports)
    assert all(
        report["best"]["sites"].keys() == {"all"}
        for report in reports
        if "sites" in (report.get("best") or {})
    )


@pytest.mark.slow_except("1.0")
@pytest.mark.parametrize("loss_scale", [1e-15, 1.0, 1e15])
def test_sites_equal_a_simulation_with_plain_sums(loss_scale, tmp_path):
    init, step = make_step(False, loss_scale)
    x, y = map(np.concatenate, zip(*map(records_of, SIZES), strict=True))
    state, shards = init(START, x[:1]), np.split(np.arange(len(y)), [320, 640])
    for batch in ccl_jax.batches(x, y, shards, BATCH_SIZE, epochs=1):
        state, _ = jax.jit(step)(state, batch)
    results = train(tmp_path, make_step(True, loss_scale)[1], validates=True)
    scores = ccl_jax.evaluate(step, state, (x, y))
    for name, result in zip(SIZES, results, strict=True):
        np.testing.assert_allclose(result.consensus[0], state.params[0], atol=1e-6)
        validation, own = (
            result.summary["validation"],
            ccl_jax.evaluate(step, state, records_of(name)),
        )
        assert validation["pooled"]["loss"] == pytest.approx(scores["loss"], rel=1e-5)
        assert validation["local"]["loss"] == pytest.approx(own["loss"], rel=1e-5)
        assert result.summary["complete"] and result.summary["best_validation"]["step"] == STEPS


def test_a_site_without_validation_data_receives_the_pooled_score(tmp_path):
    step = make_step(None)[1]

    def run(name, **connection):
        x, y = records_of(name)
        validation = (x[:0], y[:0]) if name == "a" else (x, y)
        options = {"batch_size": BATCH_SIZE, "steps": 2, "validation": validation, "devices": 1}
        return ccl_jax.train_at_site(step, START, (x, y), name=name, **options, **connection)

    results = at_sites(tmp_path, run)
    a, b, c = (result.summary["validation"] for result in results)
    wanted = (320 * b["local"]["loss"] + 10 * c["local"]["loss"]) / 330
    assert a["pooled"]["loss"] == pytest.approx(wanted)


def test_slow_links_need_only_one_key_agreement(tmp_path, monkeypatch):
    """A site must keep the keys that it forwards until they are sent, although it can already train."""
    agreements, agree, outgoing = [], key_agreement.with_new_keys, Session.outgoing

    def count(exchange, connection):
        agreements.append(connection.site)
        return agree(exchange, connection)

    def delay(self):
        for frame in outgoing(self):
            yield frame
            time.sleep(0.03)

    monkeypatch.setattr(key_agreement, "with_new_keys", count)
    monkeypatch.setattr(Session, "outgoing", delay)
    monkeypatch.setitem(SIZES, "d", 20)
    train(tmp_path, make_step(True, topology=ccl_jax.graphs.make("ring", 4))[1], steps=3)
    assert sorted(agreements) == [0, 1, 2, 3]


def test_a_simulation_counts_the_larger_messages():
    batch = (np.ones((3, 4, FEATURES), np.float32), np.ones((3, 4), np.int32))
    plain, secure = (
        step(init(START, batch[0][0]), batch)[1].traffic
        for init, step in map(make_step, (False, True))
    )
    assert secure.bytes_sent().sum() == 1.5 * plain.bytes_sent().sum()
    assert (secure.rounds == plain.rounds).all()


def test_sum_over_sites_sends_only_masked_values(received, tmp_path):
    def total(name, **connection):
        values = {"count": SIZES[name], "sum": records_of(name)[0].sum(axis=0, dtype=np.float64)}
        return ccl_jax.sum_over_sites(values, topology=RING, name=name, **connection)

    results = at_sites(tmp_path, total)
    columns = np.concatenate([records_of(name)[0] for name in SIZES]).T.tolist()
    for result in results:
        assert result["count"] == 650
        np.testing.assert_allclose(result["sum"], list(map(math.fsum, columns)), rtol=1e-13)
    assert {name for name, _ in received[0]} == {
        "public keys",
        "masked sum over sites",
    }
    for array in arrays_in(received[0]):
        assert array.dtype == np.uint64 and np.abs(array.view(np.int64)).min() > 2**32


def test_a_key_that_a_forwarding_site_has_replaced_is_refused(tmp_path, monkeypatch):
    verify = key_agreement._is_signed_by

    def replace(connection, number, entry, context):
        other = X25519PrivateKey.generate().public_key().public_bytes_raw().hex()
        return verify(connection, number, entry | {"key": other} if number == 2 else entry, context)

    monkeypatch.setattr(key_agreement, "_is_signed_by", replace)
    with pytest.raises(ValueError, match="key for secure sums of c has no valid signature"):
        at_sites(
            tmp_path, lambda **x: ccl_jax.sum_over_sites(1, topology=RING, secure_sums=True, **x)
        )


def test_image_sites_mask_the_initial_classifier_and_keep_their_scores(received, digits, tmp_path):
    model = digits_of_sites.save_network(tmp_path / "network", seed=1)
    flags = ["--train=last:1", f"--model={model}"]
    flags += ["--algorithm=tree-all-reduce", "--epochs=1", "--batch_size=34"]
    data = digits("abc")
    assert digits_of_sites.simulate(data, tmp_path / "simulated", *flags, "--nosecure_sums") == 0
    real_sites.train("abc", data, tmp_path, *digits_of_sites.COMMON, *flags, "--trust_peers")
    real, simulated = (ccl_jax.load_run(tmp_path / name) for name in ("b", "simulated"))
    assert_close(real.variables(0), simulated.variables(1), atol=1e-4)
    messages = [message for of_site in received.values() for message in of_site]
    names = {name for name, _ in messages}
    assert "masked sum over sites" in names and "gradients" not in names
    assert not arrays_in(message for message in messages if "masked" not in message[0])
    assert real_sites.summary_of(tmp_path / "b").get("local_accuracy_site_0") is None


@pytest.mark.parametrize(
    "options, message",
    [
        ({"algorithm": "qg-dsgdm-n"}, "use the algorithm tree-all-reduce"),
        ({"algorithm": "all-reduce"}, "use the algorithm tree-all-reduce"),
        ({"topology": ccl_jax.graphs.make("ring", 2)}, "fewer than 3 sites"),
        ({"compression": "int8"}, "impossible with .compression"),
        ({"lambda_m": 0.1}, "feature loss"),
        ({"gossip_batch_stats": True}, "gossip_batch_stats"),
    ],
)
def test_other_messages_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        make_step(True, **options)


@pytest.mark.filterwarnings("ignore:Batch norm")
def test_a_state_that_cannot_be_averaged_is_refused():
    def forward(w, state, x, key=None):
        return x @ w[:-1], {"hash": state["hash"] + x.sum().astype(np.uint32)}

    model = ccl_jax.FunctionalModel(forward, lambda *x: forward(*x)[0])
    options = {"learning_rate": 0.1, "loss_fn": lambda z, y: z[:, 0], "secure_sums": True}
    init, step = ccl_jax.make_train_step(model, RING, "tree-all-reduce", **options)
    x = np.ones((3, 4, FEATURES), np.float32)
    with pytest.raises(ValueError, match="hash depends on the batch"):
        step(init(START, x[0], {"hash": np.uint32(0)}), (x, x[..., 0]))


def test_a_masked_run_cannot_be_resumed_without_masks(tmp_path):
    train(tmp_path, make_step(secure=None)[1])
    assert json.loads((tmp_path / "a/program.json").read_text())["settings"]["secure_sums"]
    with pytest.raises(ValueError, match="secure_sums"):
        train(tmp_path, make_step(secure=False)[1], steps=2 * STEPS, trust_peers=True)


def test_a_run_that_began_without_masks_needs_consent_for_further_steps(tmp_path):
    finished, *_ = train(tmp_path, make_step(secure=False)[1], steps=2, trust_peers=True)
    step = make_step(secure=None)[1]
    again, *_ = train(tmp_path, step, steps=2, trust_peers=False)
    np.testing.assert_array_equal(again.consensus[0], finished.consensus[0])
    with pytest.raises(ValueError, match="a run that began without masks"):
        train(tmp_path, step, steps=4, trust_peers=False)
    assert train(tmp_path, step, steps=4, trust_peers=True)[0].summary["steps"] == 4
