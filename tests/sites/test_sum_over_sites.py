"""`sum_over_sites` on 127.0.0.1: its result, restarts at every stage, and mistakes."""

import concurrent.futures
import functools
import json
import shutil
import signal
import socket
import sys
import threading

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

import ccl_jax
from ccl_jax.sites.driver import stored_sums
from ccl_jax.sites.driver.step import secure_sums
from tests.sites.test_connections import wait_until
from tests.support import array_sites, real_sites
from tests.support.array_sites import NAMES, RING, Crash

pytestmark = pytest.mark.usefixtures("quick_redial")

VALUES = {"a": 1.0, "b": 20.0, "c": 300.0}
PLAIN = {"secure_sums": False}


def total(folder, name, values=VALUES, **arguments):
    usual = {"sites": folder / "sites.toml", "name": name, "workdir": folder / name}
    return ccl_jax.sum_over_sites(
        values[name], **usual | {"topology": RING, "trust_peers": True} | arguments
    )


def begin(function, *positional, **arguments):
    """Calls a function in a thread that cannot keep a failed test from ending."""
    future = concurrent.futures.Future()

    def run():
        try:
            future.set_result(function(*positional, **arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def results(futures):
    return [future.result(60) for future in futures]


def totals(folder, values=VALUES, **arguments):
    return results([begin(total, folder, name, values, **arguments) for name in values])


def log_of(folder, name):
    path = folder / name / "site.log"
    return path.read_text() if path.exists() else ""


def crash_once(monkeypatch, owner, attribute, applies):
    """Makes the first call for whose arguments `applies` is true raise `Crash`."""
    original = getattr(owner, attribute)

    def replacement(*arguments):
        if applies(*arguments):
            monkeypatch.setattr(owner, attribute, original)
            raise Crash
        return original(*arguments)

    monkeypatch.setattr(owner, attribute, replacement)


def crash_b_after_others_have_stored(monkeypatch, folder, others):
    """If b failed at once, its total could be lost on the way, and the sites would add again."""

    def applies(directory, *_):
        if is_b := directory.path.name == "b":
            wait_until(lambda: all("Stored" in log_of(folder, name) for name in others))
        return is_b

    crash_once(monkeypatch, stored_sums, "write", applies)


def test_sums_keep_their_precision_and_structure(folder):
    def values_of(k):
        return {
            "count": 2**55 + k,
            "share": 1 + 2.0 ** (-40 - k),
            "arrays": (np.full((2, 3), 2**60 + k), np.array([200, k], np.uint8), np.zeros((0, 2))),
            "narrow": [jnp.float32(2**24 if k == 0 else 1), jnp.ones(1, jnp.bfloat16)],
            "flags": np.array([True, k == 1]),
            "absent": None,
        }

    values = dict(zip(NAMES, map(values_of, range(3)), strict=True))
    wanted = {
        "count": 3 * 2**55 + 3,
        "share": 3 + 7 * 2.0**-42,
        "arrays": (np.full((2, 3), 3 * 2**60 + 3), np.array([600, 3]), np.zeros((0, 2))),
        "narrow": [np.array(2.0**24 + 2), np.array([3.0])],
        "flags": np.array([3, 1]),
        "absent": None,
    }
    stored = lambda: [total(folder, name, values) for name in NAMES]  # No other site is running.
    for found in (*totals(folder, values), *stored()):
        jax.tree.map(functools.partial(np.testing.assert_array_equal, strict=True), found, wanted)
        assert jax.tree.map(type, found) == jax.tree.map(type, wanted)


def test_a_plain_sum_uses_only_the_edges_of_the_graph_in_a_fixed_order(tmp_path):
    # Only the hub has an address, so no other edge could connect.
    addresses = [None, real_sites.free_addresses(1)[0], None, None]
    edges = 'edges = [["a", "b"], ["b", "c"], ["b", "d"]]'
    real_sites.write_site_file(tmp_path, "abcd", addresses, edges)
    values = {"d": -1e16, "c": 1e16, "b": 1.0, "a": 0.25}
    assert totals(tmp_path, values, topology=None, **PLAIN) == [0.25 + ((1.0 + 1e16) - 1e16)] * 4


def test_a_site_that_fails_during_the_sum_must_return_with_its_values(folder, monkeypatch):
    crash_once(monkeypatch, secure_sums, "total", lambda exchange, *_: exchange.site == 1)
    a, b, c = (begin(total, folder, name) for name in NAMES)
    assert isinstance(b.exception(60), Crash)
    with pytest.raises(
        ValueError, match="differ from those in the sum 'statistics' that the other"
    ):
        total(folder, "b", {"b": 21.0})
    assert results([a, begin(total, folder, "b"), c]) == [321.0] * 3


@pytest.mark.slow_except("wait")
@pytest.mark.parametrize("others", ["wait", "are restarted"])
def test_a_site_that_fails_before_it_stores_the_sum_receives_it(others, folder, monkeypatch):
    # The text of these values needs several frames.
    values = {name: x * np.arange(5000.0) for name, x in VALUES.items()}
    crash_b_after_others_have_stored(monkeypatch, folder, "ac")
    patience = 60 if others == "wait" else 0.2
    a, b, c = (begin(total, folder, name, values, patience=patience) for name in NAMES)
    assert isinstance(b.exception(60), Crash)
    if others == "are restarted":
        results([a, c])
        assert "did not confirm the sum" in log_of(folder, "a")
        a, c = (begin(total, folder, name, values) for name in "ac")
    for found in results([a, begin(total, folder, "b", values), c]):
        np.testing.assert_array_equal(found, 321 * np.arange(5000.0))
    assert "Received the sum" in log_of(folder, "b")


@pytest.mark.slow
def test_a_sum_that_exceeds_the_largest_frame_reaches_a_site_that_only_dials(tmp_path, monkeypatch):
    (local,) = real_sites.free_addresses(1)
    random = np.random.default_rng(0)
    values = {name: random.normal(size=(800, 800)) for name in "ab"}
    crash_b_after_others_have_stored(monkeypatch, tmp_path, "a")
    with real_sites.Proxy(local) as router:
        real_sites.write_site_file(tmp_path, "ab", [router.address, None], 'topology = "full"')
        call = functools.partial(total, tmp_path, values=values, topology=None, **PLAIN)
        a = begin(call, "a", listen=local)
        assert isinstance(begin(call, "b").exception(60), Crash)
        for found in results([begin(call, "b"), a]):
            np.testing.assert_array_equal(found, values["a"] + values["b"])
    assert "Received the sum" in log_of(tmp_path, "b")


def test_a_site_with_an_empty_directory_gets_its_sums_while_the_others_train(folder):
    program = array_sites.classifier()

    def run(name, on_step=None):
        sums = [total(folder, name), total(folder, name, dict.fromkeys(NAMES, 2), label="second")]
        result = array_sites.train(program, folder, name, on_step=on_step)
        return [*sums, total(folder, name, dict.fromkeys(NAMES, 3), label="after")], result

    a, c = begin(run, "a"), begin(run, "c")
    assert isinstance(begin(run, "b", array_sites.crash_at(5)).exception(60), Crash)
    assert total(folder, "b") == 321.0
    shutil.rmtree(folder / "b")
    with pytest.raises(
        ValueError, match="differ from those in the sum 'statistics' that the other"
    ):
        total(folder, "b", {"b": 21.0})
    with pytest.raises(ValueError, match=r"sites differ: values is .*'float64\[2\]' at b"):
        total(folder, "b", {"b": np.zeros(2)})
    with pytest.raises(
        ValueError, match=r"a is in the run .* b is in the sum .* original `workdir`"
    ):
        total(folder, "b", workdir=folder / "new")
    assert total(folder, "b") == 321.0
    wanted = ccl_jax.consensus(array_sites.simulate(program).params)
    for sums, result in results([a, begin(run, "b"), c]):
        assert sums == [321.0, 6, 9] and result.summary["complete"]
        array_sites.assert_close(result.consensus[0], wanted)
    assert run("a")[0] == [321.0, 6, 9]  # A finished site needs no neighbour.


def test_a_stored_sum_is_never_returned_for_other_values_or_sites(folder):
    totals(folder)
    for changed in (np.nextafter(1.0, 2), 1, [1.0]):
        with pytest.raises(ValueError, match=r"values differ .* another label.* new `workdir`"):
            total(folder, "a", {"a": changed})
    with pytest.raises(ValueError, match="At a, values has a value that is missing"):
        total(folder, "a", {"a": np.nan})

    real_sites.write_site_file(folder, "abd")
    with pytest.raises(
        ValueError, match="over other sites than a, b, d, which the site file lists"
    ):
        total(folder, "a")
    real_sites.write_site_file(folder, "abc")  # New keys do not invalidate a stored sum.
    assert total(folder, "a") == 321.0

    file = folder / "a/sum-statistics.json"
    assert json.loads(file.read_text())["shared"]["sums"] == [[321.0]]
    file.write_text(file.read_text().replace("321.0", "322.0"))
    with pytest.raises(ValueError, match=r"sum-statistics\.json is damaged"):
        total(folder, "a")


@pytest.mark.slow
def test_sites_with_the_sums_of_different_runs_do_not_work_together(tmp_path):
    real_sites.write_site_file(tmp_path, "ab", graph='topology = "full"')
    call = functools.partial(total, tmp_path, topology=None, **PLAIN)
    results([begin(call, name, workdir=tmp_path / f"old {name}") for name in "ab"])
    results([begin(call, name, {"a": 1.0, "b": 2.0}) for name in "ab"])
    a = begin(call, "a", label="next")
    b = begin(call, "b", label="next", workdir=tmp_path / "old b")
    for future in (a, b):
        assert "the stored sum 'statistics' is not the same at a as at b" in str(
            future.exception(60)
        )
    assert results([begin(call, name, label="next") for name in "ab"]) == [21.0] * 2


MISTAKES = {
    "shape": ({"x": np.ones(3)}, "values['x'] is 'float64[2]' at a, b and 'float64[3]' at c"),
    "dtype": ({"x": np.ones(2, np.float32)}, "is 'float64[2]' at a, b and 'float32[2]' at c"),
    "structure": ({"x": np.ones(2), "y": 1}, "\"values['y']\"] at c"),
    "many leaves": ([1] * 300, "the list of leaves is not the same at a, b as at c"),
    "nan": ({"x": np.array([1, np.nan])}, "At c, values['x'] has a value that is missing or not"),
    "overflow": ({"x": 2**62}, "At c, values['x'] has a value whose magnitude exceeds 3.07e+18"),
}


@pytest.mark.slow_except("shape", "nan")
@pytest.mark.parametrize("wrong, message", MISTAKES.values(), ids=MISTAKES)
def test_all_sites_report_values_that_cannot_be_added(wrong, message, folder):
    values = {"a": {"x": np.ones(2)}, "b": {"x": np.ones(2)}, "c": wrong}
    futures = [begin(total, folder, name, values, topology=nx.path_graph(3)) for name in NAMES]
    errors = [future.exception(60) for future in futures]
    assert {type(error) for error in errors} == {ValueError}
    assert all(message in str(error) for error in errors) and not list(folder.glob("*/sum-*"))


def test_pandas_labels_in_another_order_are_not_added_by_position(folder):
    pandas = pytest.importorskip("pandas")
    series = pandas.Series({"age": 50, "bmi": 1})
    values = {"a": series, "b": series, "c": series.iloc[::-1]}
    futures = [begin(total, folder, name, values, topology=nx.path_graph(3)) for name in NAMES]
    assert all("['bmi', 'age']" in str(future.exception(60)) for future in futures)


@pytest.mark.parametrize("call", ["run of 12 steps", "sum other"])
def test_all_sites_report_that_one_omits_the_sum_and_can_start_again(call, folder):
    a, b = (begin(total, folder, name) for name in "ab")
    if call == "sum other":
        c = begin(total, folder, "c", label="other")
    else:
        c = begin(array_sites.train, array_sites.classifier(), folder, "c")
    errors = [future.exception(60) for future in (a, b, c)]
    assert {type(error) for error in errors} == {ValueError}
    (text,) = set(map(str, errors))
    assert f"b is in the sum statistics; c is in the {call}. Make the same calls" in text
    assert totals(folder) == [321.0] * 3


INVALID = {
    "specifies no graph": {"topology": None},
    "topology has 4 agents": {"topology": nx.path_graph(4)},
    "label is '../x'": {"label": "../x"},
    "`patience` must be at least 0": {"patience": -1},
    "has the type str": {"values": {"a": ["text"]}},
    "has the type complex": {"values": {"a": 1j}},
    "has the type object": {"values": {"a": object()}},
    "has no numbers": {"values": {"a": {"x": np.zeros(0)}}},
    "missing or not finite": {"values": {"a": np.ma.masked_equal([1, 2], 2)}},
    "magnitude exceeds 3.07e": {"values": {"a": -(2**70)}},
    "magnitude exceeds 4.49e": {"values": {"a": 1e308}},
}


@pytest.mark.parametrize("message", INVALID)
def test_invalid_arguments_are_reported_without_other_sites(message, folder):
    with pytest.raises(ValueError, match=message):
        total(folder, "a", **{"patience": 0} | INVALID[message])


def test_an_unreachable_proxy_is_reported(folder):
    with socket.socket() as closed:  # It is bound, but does not listen.
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(ValueError, match=f"proxy .*{address}"):
            total(folder, "a", proxy=f"http://{address}")


def test_the_graph_must_be_that_of_the_site_file(tmp_path):
    real_sites.write_site_file(tmp_path, NAMES, graph='edges = [["a", "b"], ["b", "c"]]')
    with pytest.raises(ValueError, match="but topology has other edges"):
        total(tmp_path, "a")


@pytest.mark.slow
def test_a_process_that_is_killed_at_every_stage_gets_the_same_sums(tmp_path):
    real_sites.write_site_file(tmp_path, NAMES)
    command = [sys.executable, "-m", "tests.support.summing_site", tmp_path]
    with real_sites.Processes(tmp_path) as sites:
        for name in "ac":
            sites.run(name, [*command, name])
        for fault in ("sending", "storing", "training"):
            sites.run("b", [*command, "b", fault])
            assert sites.running["b"].wait(200) == -signal.SIGKILL, sites.log("b")
        before = np.load(tmp_path / "b.npy")
        (tmp_path / "b.npy").unlink()
        shutil.rmtree(tmp_path / "b")
        sites.wait_until(lambda: "Continuing without b" in sites.log("a"))
        sites.run("b", [*command, "b"])
        sites.wait(200)
    assert log_of(tmp_path, "b").count("Received the sum") == 2
    assert "Continuing with all sites" in log_of(tmp_path, "b")
    for name in NAMES:
        assert np.load(tmp_path / f"{name}.npy").tobytes() == before.tobytes()
    x = np.float64(array_sites.X)
    # The sites add the same 60 numbers in another order.
    np.testing.assert_allclose(before, [x.mean(axis=0), x.var(axis=0)], rtol=0, atol=1e-14)
