"""A refusal reaches all sites with its reason, and a wait is reported with its present cause."""

import math
import threading
import time

import pytest

import ccl_jax
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.sites._transport import diagnosis, node, session
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.formats import Json
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites.arrays._task import ArrayTask
from ccl_jax.sites.driver import key_agreement, waiting
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.points import Offer
from tests.sites.test_connections import Sites, is_connected, meet, wait_until
from tests.sites.test_sum_over_sites import begin, results, total
from tests.support.array_sites import NAMES, classifier, train
from tests.support.real_sites import Proxy

pytestmark = pytest.mark.usefixtures("quick_redial")

REASON = "This message is not allowed."


@pytest.fixture
def slow_links(monkeypatch):
    outgoing = session.Session.outgoing

    def delayed(self):
        for frame in outgoing(self):
            time.sleep(0.02)
            yield frame

    monkeypatch.setattr(session.Session, "outgoing", delayed)


def assert_refused(calls, reason):
    for call in calls:
        error = call.exception(60)
        assert isinstance(error, ValueError) and reason in str(error)


def patient_calls(sites, *numbers):
    return [sites.call(number, patience_seconds=math.inf) for number in numbers]


def refuse(call, when=lambda: None):
    """Connects, and raises a refusal after `when` has returned."""
    with call.connected():
        when()
        raise Refusal(REASON)


def test_a_refusal_crosses_a_site_that_is_busy(tmp_path):
    a, b, c, d = patient_calls(Sites(4, tmp_path), 0, 1, 2, 3)
    with b.connected():  # Its training thread never looks at the board.
        others = [begin(meet, call) for call in (c, d)]
        wait_until(lambda: len(b.board.reachable()) == 3)
        assert_refused([begin(refuse, a)], REASON)
        assert_refused(others, f"a has refused to continue: {REASON}")


def calls_through(cable, sites):
    """Returns the calls of two sites, whose connection passes through a proxy."""
    options = {"entries": sites.changed(1, address=cable.address), "patience_seconds": math.inf}
    return sites.call(0, **options), sites.call(1, listen=sites.entries[1].address, **options)


def test_a_refusal_outlasts_a_stalled_link(tmp_path):
    sites = Sites(2, tmp_path)
    with Proxy(sites.entries[1].address) as cable:
        a, b = calls_through(cable, sites)

        def stall():
            wait_until(lambda: is_connected(a.node))
            cable.is_cut = True
            threading.Timer(2, setattr, (cable, "is_cut", False)).start()

        assert_refused([begin(meet, b), begin(refuse, a, stall)], REASON)


def test_a_refusal_reaches_a_late_neighbour_but_not_a_restarted_one(tmp_path):
    sites = Sites(3, tmp_path)
    a, b, c = patient_calls(sites, 0, 1, 2)
    middle = begin(refuse, b)
    assert_refused([begin(meet, a)], REASON)
    restarted = begin(meet, *patient_calls(sites, 0))
    time.sleep(0.5)  # It dials b many times.
    assert_refused([begin(meet, c), middle], REASON)
    first, *others = results([restarted, *(begin(meet, x) for x in patient_calls(sites, 1, 2))])
    assert others == [first, first]


def test_a_key_that_only_one_site_refuses_ends_the_sum(slow_links, folder, monkeypatch):
    monkeypatch.setattr(key_agreement, "_is_signed_by", lambda own, *_: own.site != 0)
    chain = ccl_jax.graphs.make("chain", 3)
    calls = [begin(total, folder, name, topology=chain, secure_sums=True) for name in NAMES]
    assert_refused(calls, "has no valid signature")


@pytest.mark.parametrize("moment", ["before the run", "in a step"])
def test_a_refusal_stops_gossip_until_it_is_remedied(moment, folder, monkeypatch):
    program, send, learn_sizes = classifier("dsgd"), Link.send, ArrayTask.learn_sizes

    def refuse_to_prepare(task, entries):
        if task._exchange.site == 2:
            raise Refusal(REASON)
        return learn_sizes(task, entries)

    def refuse_to_send(link, *message):
        if link.name == "a" and link.step == 3:
            raise Refusal(REASON)
        send(link, *message)

    with monkeypatch.context() as patch:
        if moment == "before the run":
            patch.setattr(ArrayTask, "learn_sizes", refuse_to_prepare)
        else:
            patch.setattr(Link, "send", refuse_to_send)
        assert_refused([begin(train, program, folder, name) for name in NAMES], REASON)
    for result in results([begin(train, program, folder, name) for name in NAMES]):
        assert result.summary["complete"]


def test_an_exception_before_the_run_leaves_no_site_waiting(folder, monkeypatch):
    program, learn_sizes = classifier(), ArrayTask.learn_sizes

    def fail_at_c(task, entries):
        if task._exchange.site == 2:
            raise ValueError("patient 4711")
        return learn_sizes(task, entries)

    monkeypatch.setattr(ArrayTask, "learn_sizes", fail_at_c)
    *others, _ = (begin(train, program, folder, name, patience=0.5) for name in NAMES)
    for other in others:
        message = str(other.exception(60))
        assert "program at c has raised an exception (ValueError)" in message
        assert "patient" not in message


def test_a_neighbour_that_freezes_during_a_wait_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(node, "BEAT_SECONDS", 0.2)
    monkeypatch.setattr(waiting, "_FIRST_NOTE_SECONDS", 0.1)
    monkeypatch.setattr(diagnosis, "_TIMEOUT_SECONDS", 0.2)
    sites, notes = Sites(2, tmp_path), []

    def wait_for_message(call):
        with call.connected():
            (group := Group(call)).meet(Offer())
            group.receive(1, "x", Json(bool))

    with Proxy(sites.entries[1].address) as cable:
        a, b = calls_through(cable, sites)
        monkeypatch.setattr(a.log, "note", notes.append)
        with b.connected():
            waited = begin(wait_for_message, a)
            Group(b).meet(Offer())
            wait_until(lambda: any("It is connected" in note for note in notes))
            cable.is_cut = True
            wait_until(lambda: "b has stopped responding" in notes[-1])
            assert "It is connected" not in notes[-1]
            wait_until(lambda: "b does not answer at" in notes[-1])
            a.stop = lambda: 2
            assert isinstance(waited.exception(60), Stopped)
