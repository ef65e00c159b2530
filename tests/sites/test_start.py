"""The start of a run, on nodes on 127.0.0.1: who has to be present, and who may change."""

import concurrent.futures
import contextlib
import time

import pytest

from tests.sites.test_connections import Sites, in_threads, wait_until


def begin(start, values=None):
    """Goes through the start, and returns the facts for which the site has compiled."""
    while True:
        entries = start.wait_for_entries()
        if start.wait_until_ready(entries, values or {}):
            return [entry["facts"] for entry in entries]


@pytest.fixture
def in_background():
    """Runs `begin` for a node, and ends the waits that remain after the test."""
    nodes = []
    with concurrent.futures.ThreadPoolExecutor(8) as pool:

        def submit(node, start, values=None):
            nodes.append(node)
            return pool.submit(begin, start, values)

        yield submit
        for node in nodes:
            node.process.failure = ValueError("The test has ended.")


def test_a_site_that_leaves_while_another_compiles_is_waited_for(in_background):
    sites = Sites(3)
    with sites.node(1) as b, sites.node(2) as c:
        middle, slow = in_background(b, sites.start(b, "b")), sites.start(c, "c")
        with sites.node(0) as a:
            in_background(a, sites.start(a, "old a"))
            entries = slow.wait_for_entries()
            wait_until(lambda: all(c.process.roster.statuses()[k].token for k in (0, 1)))
            a.process.failure = ValueError("Ctrl-C")
        wait_until(lambda: len(b.process.connections()) == 1)
        assert [entry["facts"] for entry in entries] == ["old a", "b", "c"]
        last = in_background(c, slow)
        time.sleep(0.5)
        assert not b.process.roster.agreed and not c.process.roster.agreed
        with sites.node(0) as a:
            first = in_background(a, sites.start(a, "new a"))
            assert [x.result(20) for x in (first, middle, last)] == [["new a", "b", "c"]] * 3
            assert a.process.roster.run_id == b.process.roster.run_id == c.process.roster.run_id


def test_the_later_site_exits_if_chosen_settings_differ(in_background):
    sites = Sites()
    with sites.node(1) as earlier:
        in_background(earlier, sites.start(earlier), {"epochs": 5})
        time.sleep(0.05)
        with sites.node(0) as later, pytest.raises(ValueError, match="epochs is 9 at a and 5 at b"):
            begin(sites.start(later), {"epochs": 9})
        assert not earlier.process.roster.agreed


def test_sites_of_different_runs_never_connect():
    sites = Sites()
    earlier = sites.node(1)
    time.sleep(0.05)
    later = sites.node(0)
    earlier.process.roster.agree([{"salt": "pilot"}] * 2)
    later.process.roster.agree([{"salt": "study"}] * 2)
    with earlier, later:
        wait_until(lambda: later.process.failure)
        assert "different runs" in str(later.process.failure)
        assert earlier.process.failure is None and earlier.process.links[0].outages.instance is None


def test_all_sites_of_a_chain_begin_the_same_run():
    sites = Sites(4)
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(sites.node(site)) for site in (3, 2, 1, 0)]
        found = in_threads(*(lambda n=n: begin(sites.start(n, n.site)) for n in nodes))
    assert found == [[0, 1, 2, 3]] * 4
    assert len({node.process.roster.run_id for node in nodes}) == 1
