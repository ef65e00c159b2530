"""A site sends nothing that depends on its records, except with differential privacy or consent."""

import concurrent.futures
import re
import shlex
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites._transport.session import Session
from ccl_jax.sites.driver import stored_sums
from ccl_jax.sites.driver.connection import PATIENCE_SECONDS
from ccl_jax.sites.driver.step import collectives, sums
from ccl_jax.tasks import heart
from tests.sites.test_heart_example import write_hospitals
from tests.support import real_sites, tiny_main  # noqa: F401 (registers the model mlp)
from tests.tasks.test_private_tables import SCHEMA
from tests.tasks.test_tabular import hospitals

pytestmark = pytest.mark.usefixtures("promotion_in_threads", "quick_redial", "one_device")

NAMES, SIZES, WIDTH = "abcd", (96, 16, 64, 40), 12


def table(site, rows=None):
    x = np.random.default_rng(site).normal(size=(rows or SIZES[site], WIDTH)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(np.float32)


def logistic(w, x):
    return x @ w[:-1] + w[-1]


def make_step(count, algorithm="tree-all-reduce", **options):
    ring, loss_fn = ccl_jax.graphs.make("ring", count), optax.sigmoid_binary_cross_entropy
    return ccl_jax.make_train_step(
        logistic, ring, algorithm, learning_rate=0.1, loss_fn=loss_fn, **options
    )[1]


def at_sites(folder, count, function):
    """Returns the result or the ValueError of `function(number, **place)` at each site."""
    if not (folder / "sites.toml").exists():
        real_sites.write_site_file(folder, NAMES[:count], graph='topology = "ring"')

    def call(number):
        name = NAMES[number]
        try:
            return function(number, sites=folder / "sites.toml", name=name, workdir=folder / name)
        except ValueError as error:
            return error

    with concurrent.futures.ThreadPoolExecutor(count) as pool:
        return list(pool.map(call, range(count)))


def train(folder, count, step, by_site=None, **options):
    def at_site(number, **place):
        own = {
            "data": table(number),
            "batch_size": 16,
            "steps": 12,
            "progress": False,
            "devices": 1,
        }
        own |= options | (by_site or {}).get(NAMES[number], {})
        return ccl_jax.train_at_site(step, jnp.zeros(WIDTH + 1), **own, **place)

    return at_sites(folder, count, at_site)


def assert_refused(outcomes, *texts):
    for outcome in outcomes:
        assert isinstance(outcome, ValueError)
        assert all(text in str(outcome) for text in texts), outcome


def assert_trained(outcomes):
    for outcome in outcomes:
        assert not isinstance(outcome, ValueError), outcome
        assert outcome.summary["complete"]


@pytest.fixture
def received(monkeypatch):
    """The name and the decoded value of every message that any site receives."""
    messages, receive = [], Link.receive

    def keep(link, name, *others):
        value = receive(link, name, *others)
        messages.append((name, jax.tree.map(np.array, value)))
        return value

    monkeypatch.setattr(Link, "receive", keep)
    return messages


@pytest.fixture
def sent(monkeypatch):
    """Every frame that leaves any site."""
    recorded, outgoing = [], Session.outgoing

    def record(session):
        for frame in outgoing(session):
            recorded.append(bytes(frame))
            yield frame

    monkeypatch.setattr(Session, "outgoing", record)
    return recorded


def assert_only_refusals(sent):
    """The frames have no data, and the rows have neither settings nor entries."""
    decoded = list(map(frames.decode, sent))
    assert {frame.kind.name for frame in decoded} <= {"HELLO", "ROW", "ASK", "PING", "PONG"}
    rows = [frames.decode_json(bytes(x.body)) for x in decoded if x.kind == frames.Kind.ROW]
    fields = {name for row in rows for name in row}
    of_process = {"site", "name", "links", "call", "mark", "run", "is_check", "has_met"}
    assert fields - of_process in ({"failure"}, {"objection"})


def count_recovered(records, received):
    """Counts the records that are parallel to a part of an array, as is a linear model's gradient."""
    records = records.reshape(len(records), -1).astype(float)
    records /= np.linalg.norm(records, axis=1, keepdims=True)
    width, guesses = records.shape[1], []
    for array in jax.tree.leaves([value for _, value in received]):
        if array.dtype.kind == "f" and array.size >= width:
            guesses.append(array.ravel()[:width])
            if array.ndim > 1 and array.shape[-2] == width:  # A kernel has a column per class.
                guesses += list(np.swapaxes(array, -1, -2).reshape(-1, width))
    guesses = [x / np.linalg.norm(x) for x in guesses if x.any()]
    cosines = np.abs(np.reshape(guesses, (-1, width)) @ records.T)
    return int((cosines > 0.9999).any(axis=0).sum())


def all_records(count):
    return np.concatenate([table(number)[0] for number in range(count)])


def test_the_recovery_finds_records_in_plain_gradients(tmp_path, received):
    step = make_step(3, secure_sums=False)
    assert_trained(train(tmp_path, 3, step, batch_size=6, steps=16, trust_peers=True))
    assert count_recovered(table(1)[0], received) == 16


def test_consent_keeps_the_masks(tmp_path, received):
    assert_trained(train(tmp_path, 3, make_step(3), batch_size=6, steps=16, trust_peers=True))
    assert {name for name, _ in received if "gradients" in name} == {"masked gradients"}
    assert count_recovered(table(1)[0], received) == 0


@pytest.mark.parametrize(("count", "masks"), [(2, "without masks"), (4, "but not the total")])
def test_train_at_site_is_refused_without_options(count, masks, tmp_path, sent):
    outcomes = train(tmp_path, count, make_step(count), shared={"vocabulary": ["a", "b"]})
    assert_refused(outcomes, masks, "could recover", "trust_peers=True", "privacy.calibrate(")
    assert_only_refusals(sent)


@pytest.mark.parametrize("count", [2, 4])
def test_sum_over_sites_is_refused_without_options(count, tmp_path, sent):
    outcomes = at_sites(
        tmp_path, count, lambda k, **place: ccl_jax.sum_over_sites(table(k)[0].sum(0), **place)
    )
    assert_refused(outcomes, "could recover", "trust_peers=True", "public constants")
    assert_only_refusals(sent)


def read_rows(data_dir, sum_over_sites):
    x, y = table(NAMES.index(data_dir.name))
    x = x - sum_over_sites(x.sum(axis=0)) / sum(SIZES)
    return ccl_jax.tasks.TaskData((x, y.astype(int)), (x[:4] + 1, y[:4].astype(int)))


def prepare_command(folder, kind):
    """Writes the data of sites, and returns a function that runs experiments.site at all of them."""
    names = heart.HOSPITALS if kind == "heart" else NAMES if kind == "table" else NAMES[:3]
    real_sites.write_site_file(folder, names)
    (data := folder / "data").mkdir()
    places = [data / name for name in names]
    if kind == "heart":
        write_hospitals(data)
        flags, places = ["--task=heart", "--noalone"], [data] * len(names)
    elif kind == "table":
        hospitals(data)
        (folder / "schema.toml").write_text(SCHEMA)
        flags = ["--task=tabular", "--label_column=ill", f"--schema={folder}/schema.toml"]
    elif kind == "task":
        ccl_jax.tasks.register("rows", model=nn.Dense(2))(read_rows)
        flags = ["--task=rows", "--noalone"]
        for place in places:
            place.mkdir()
    else:
        flags, places = ["--dataset=npz", "--model=mlp"], [x.with_suffix(".npz") for x in places]
        for number, place in enumerate(places):
            y = table(number)[1].astype(int)
            x = np.random.default_rng(number).integers(256, size=(len(y), 8, 8, 1), dtype=np.uint8)
            np.savez(place, x_train=x, y_train=y, x_test=~x[:4], y_test=y[:4])
    flags += [f"--sites={folder}/sites.toml", "--epochs=2", "--nofigures"]

    def run(*options, by_site=None):
        commands = [
            [*flags, f"--name={name}", f"--data_dir={place}", f"--workdir={folder}/runs/{name}"]
            for name, place in zip(names, places, strict=True)
        ]
        own = [(by_site or {}).get(name, []) for name in names]
        commands = [[*x, *options, *y] for x, y in zip(commands, own, strict=True)]
        return set(real_sites.exit_codes_in_threads(commands))

    return run


@pytest.mark.parametrize("check", ["--nocheck", "--check"])
@pytest.mark.parametrize(
    ("kind", "private_way"),
    [
        ("images", "--dp_epsilon=3 --class_names=NAME1,NAME2 at every site"),
        ("table", "--dp_epsilon=3 --schema=FILE at every site"),
        ("task", "--dp_epsilon=3 at every site, and replace the task's sum_over_sites"),
    ],
    ids=["images", "table", "task"],
)
def test_the_command_is_refused_without_options(
    kind, private_way, check, tmp_path, sent, registries, capsys
):
    assert prepare_command(tmp_path, kind)(check) == {2}
    errors = re.findall("error: (.*?--trust_peers at every site)", capsys.readouterr().err)
    assert len(errors) >= 3 and all(private_way in error for error in errors)
    assert_only_refusals(sent)


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("way", [0, 1])
def test_both_flags_of_the_refusal_train_the_heart_task(way, tmp_path, received, capsys):
    run = prepare_command(tmp_path, "heart")
    assert run() == {2}
    ways = re.search(
        "either pass (.*?) at every site; or .*? with (--.*?) ", capsys.readouterr().err
    )
    assert run(*shlex.split(ways.groups()[way])) == {0}
    privacy = ccl_jax.load_run(tmp_path / "runs/va").privacy
    assert privacy is None if way else privacy[:2] == (True, 3)
    assert "masked gradients" in dict(received)
    assert ("masked sum over sites" in dict(received)) == bool(way)


@pytest.mark.parametrize(
    ("kind", "refused"), [("images", "send class names"), ("task", "send exact statistics")]
)
def test_a_private_command_needs_consent_for_exact_values(
    kind, refused, tmp_path, sent, registries, capsys
):
    assert prepare_command(tmp_path, kind)("--dp_epsilon=3") == {2}
    assert capsys.readouterr().err.count(refused) >= 3
    assert_only_refusals(sent)


def test_a_site_whose_guarantee_does_not_hold_refuses_and_keeps_the_reason(
    tmp_path, received, sent, capsys
):
    run, path = prepare_command(tmp_path, "images"), tmp_path / "data/a.npz"
    arrays = dict(np.load(path))
    arrays["x_train"][:90] = arrays["x_train"][0]
    np.savez(path, **arrays)
    assert run("--dp_epsilon=3", "--dp_sample_rate=1", "--class_names=0,1") == {2}
    errors = capsys.readouterr().err
    assert errors.count("without a useful privacy guarantee") >= 3 and "occurs 90 times" in errors
    assert received == [] and b"90 times" not in b"".join(sent)


def test_a_check_lists_the_exact_sums_of_a_private_task(tmp_path, registries, capsys):
    assert prepare_command(tmp_path, "task")("--check", "--dp_epsilon=3", "--trust_peers") == {0}
    printed = capsys.readouterr().out
    assert "gradients (consent, with masks)\n  exact statistics (consent, with masks)" in printed


def test_a_check_reports_the_refusal_of_a_neighbour(tmp_path, capsys):
    run = prepare_command(tmp_path, "images")
    assert run("--check", by_site=dict.fromkeys("ab", ("--trust_peers",))) == {2}
    printed = capsys.readouterr()
    assert printed.err.count("c has refused to continue") == 2
    assert printed.out.count("gradients (consent, with masks)") == 3


def test_one_site_without_consent_stops_all_and_the_corrected_call_trains(tmp_path, received):
    step, trusting = make_step(4, "dsgd"), {"trust_peers": True}
    outcomes = train(tmp_path, 4, step, dict.fromkeys("abc", trusting))
    assert_refused(outcomes, "the algorithm dsgd", "could recover")
    assert "d has refused" in str(outcomes[1])  # b is not a neighbour of d.
    assert received == []
    assert_trained(train(tmp_path, 4, step, **trusting))


def test_a_refusal_reaches_all_sites_if_only_one_has_switched_off_the_masks(tmp_path, received):
    def at_site(k, **place):
        return ccl_jax.sum_over_sites(
            k + 1, secure_sums=False if k == 0 else None, trust_peers=k > 0, **place
        )

    assert_refused(at_sites(tmp_path, 4, at_site), "secure_sums=False", "could recover")
    assert received == []


def test_a_text_is_not_consent(tmp_path):
    assert_refused(train(tmp_path, 3, make_step(3), trust_peers="no"), "Pass True or False")


def test_a_refusing_site_does_not_wait_for_a_neighbour_with_other_settings(tmp_path):
    def total(number, **place):
        return ccl_jax.sum_over_sites(1.0, **place, label=f"sum-{number}")

    began = time.monotonic()
    assert_refused(at_sites(tmp_path, 2, total), "without masks")
    assert time.monotonic() - began < PATIENCE_SECONDS / 2


def test_a_begun_run_continues_only_with_consent(tmp_path, sent):
    step = make_step(2)
    assert_trained(train(tmp_path, 2, step, trust_peers=True))
    assert (tmp_path / "a" / "metrics.jsonl").stat().st_mode & 0o077 == 0
    sent.clear()
    outcomes = train(tmp_path, 2, step, steps=24)
    assert_refused(outcomes, "To continue this run, accept", "Otherwise, pass a new")
    assert_only_refusals(sent)
    assert_trained(train(tmp_path, 2, step, steps=24, trust_peers=True))


def private_step(count, **options):
    options = {"noise_multiplier": 4.0, "steps": 12, "dataset_size": 96} | options
    return make_step(count, privacy=ccl_jax.privacy.Mechanism(**options))


def test_an_exact_sum_is_neither_offered_nor_used_in_training_without_consent(tmp_path, sent):
    def total(trust_peers):
        return at_sites(
            tmp_path, 3, lambda k, **x: ccl_jax.sum_over_sites(k, trust_peers=trust_peers, **x)
        )

    assert total(trust_peers=True) == [3, 3, 3]
    directory = RunDirectory(tmp_path / "a")
    stored = stored_sums.read(directory, "statistics")
    stored_sums.write(directory, "statistics", stored._replace(is_confirmed=False))
    sent.clear()
    assert total(trust_peers=False) == [3, 3, 3] and sent == []
    assert_refused(train(tmp_path, 3, private_step(3), batch_size=None), "exact statistics")
    assert_only_refusals(sent)


@pytest.mark.parametrize(
    ("mechanism", "options", "refusal"),
    [
        ({}, {}, None),
        ({}, {"share_validation": True}, "send validation scores"),
        ({"secret": False}, {}, "remove its noise"),
        ({"noise_multiplier": 0.0}, {}, "without a useful privacy guarantee"),
    ],
)
def test_privacy_replaces_consent_only_if_it_covers_every_message(
    mechanism, options, refusal, tmp_path
):
    step = private_step(3, **mechanism)
    outcomes = train(tmp_path, 3, step, batch_size=None, validation=table(9, 20), **options)
    if refusal is None:
        assert_trained(outcomes)
    else:
        assert_refused(outcomes, refusal)


@pytest.mark.parametrize("trust_peers", [False, True])
def test_the_transport_refuses_an_exact_message_that_the_ledger_lacks(
    trust_peers, tmp_path, received, monkeypatch
):
    """A new feature adds a masked sum of scores to the end of a private run, without declaring it."""
    gather = collectives.gather

    def with_scores(exchange, name, *others):
        if name == "final report":
            sums.total(exchange, "scores", [np.ones(1)], Protection.NONE)
        return gather(exchange, name, *others)

    monkeypatch.setattr(collectives, "gather", with_scores)
    outcomes = train(tmp_path, 3, private_step(3), batch_size=None, trust_peers=trust_peers)
    assert_refused(outcomes, "does not cover a message")
    assert "masked scores" not in dict(received)


def test_model_state_that_differs_between_sites_is_averaged_under_masks(tmp_path, received):
    model = ccl_jax.FunctionalModel(
        lambda w, state, x, key: (logistic(w, x), state), lambda w, state, x: logistic(w, x)
    )
    ring, loss_fn = ccl_jax.graphs.make("ring", 3), optax.sigmoid_binary_cross_entropy
    init, step = ccl_jax.make_train_step(
        model, ring, "tree-all-reduce", learning_rate=0.1, loss_fn=loss_fn
    )
    state = init(jnp.zeros(WIDTH + 1), table(0)[0], {"mean": jnp.zeros(WIDTH)})
    own = all_records(1)[:3]
    state = state._replace(model_state={"mean": jnp.asarray(own)})

    def at_site(k, **place):
        options = {"batch_size": 32, "steps": 3, "progress": False, "devices": 1}
        return ccl_jax.train_at_site(step, state, table(k), trust_peers=True, **options, **place)

    for outcome in at_sites(tmp_path, 3, at_site):
        np.testing.assert_allclose(outcome.consensus[1]["mean"], own.mean(axis=0), atol=1e-6)
    assert count_recovered(own, received) == 0
