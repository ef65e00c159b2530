"""Real sites divide a step into parts, and name the site or link for which they wait."""

import sys
import types

import networkx as nx
import pytest

from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import timing
from ccl_jax.sites.driver import bottleneck, step_times
from ccl_jax.sites.driver.bottleneck import Remedies
from ccl_jax.training.library import step_parts
from experiments.benchmark import separate_hosts
from tests.support import real_sites
from tests.support.array_sites import assert_close, at_all_sites, classifier, simulate, train

USUAL = timing.Report("a", 32, reading=0.0, computing=1.0, other=0.0, blocked=99.0, links={})
ALL = Remedies({"int8": 4, "int4": 7, "int2": 12}, True, True, True)


@pytest.mark.parametrize(
    ("slow", "remedies", "cause", "advice"),
    [
        ({"computing": 1.1}, ALL, None, "slowest site is c, but"),
        ({"computing": 2.0}, ALL, "computing", "=auto at that site in a new run, or --site"),
        ({"computing": 2.0}, ALL._replace(is_balanced=True), "computing", "=16 at that site when"),
        (
            {"computing": 50.0},
            Remedies(smaller_batch=True),
            "computing",
            "or --site_batch_size=8 when it resumes.",
        ),
        ({"computing": 2.0}, Remedies(), "computing", "cannot be reduced"),
        (
            {"computing": 2.0},
            ALL._replace(keeps_objective=lambda: False),
            "computing",
            "would change the objective",
        ),
        (
            {"computing": 2.0, "blocked": 0.1, "links": {"b": [3.0, 0.1, 0.0]}},
            ALL,
            "computing",
            "=16",
        ),
        ({"reading": 1.0}, ALL, "reading", "read_threads"),
        ({"other": 1.0}, ALL, "other", "checkpoints"),
        ({"links": {"b": [3.0, 0.1, 0.0]}}, ALL, "link", "--compression=int8"),
        ({"links": {"b": [6.0, 0.1, 0.0]}}, ALL, "link", "--compression=int4"),
        ({"links": {"b": [90.0, 0.1, 0.0]}}, ALL, "link", "--compression=int2"),
        ({"links": {"b": [3.0, 0.1, 0.0]}}, Remedies(), "link", "fewer steps"),
        ({"links": {"b": [0.1, 3.0, 0.0]}}, ALL, "link", "more --local_steps"),
        ({"links": {"b": [0.1, 3.0, 0.0]}}, Remedies(diloco=True), "link", "--algorithm=diloco"),
        ({"links": {"b": [3.0, 0.1, 2.7]}}, ALL, "link", "90% of its bytes"),
        # One fifth of the bytes stays, and int8 divides the rest by four.
        ({"links": {"b": [2.5, 0.1, 0.5]}}, ALL, "link", "int8 typically sends 2.5 times fewer"),
    ],
)
def test_the_advice_fits_the_cause(slow, remedies, cause, advice):
    reports = [USUAL, USUAL._replace(site="b"), USUAL._replace(site="c", **slow)]
    found = bottleneck.find(reports, bottleneck.link_times(reports, 2, True), remedies)
    assert found["cause"] == cause and advice in found["message"]
    assert found["sites"] == (["b", "c"] if cause == "link" else ["c"])


@pytest.mark.parametrize("names", ["a", "ab"])
def test_no_site_is_compared_with_a_follower(names):
    reports = [USUAL._replace(site=name, computing=5.0) for name in names]
    reports.append(USUAL._replace(site="c"))
    assert bottleneck.find(reports, [], ALL._replace(followers=["c"]))["cause"] is None


def advice_for(graph, times):
    """Returns the message for a sum, given the times of some links; all others are fast."""
    reports = [
        USUAL._replace(
            site=site,
            links={x: times.get("".join(sorted(site + x)), [0.2, 0.01, 0.0]) for x in graph[site]},
        )
        for site in graph
    ]
    links = bottleneck.link_times(reports, 2 * nx.radius(graph), has_sum=True)
    return bottleneck.find(reports, links, ALL)["message"]


@pytest.mark.parametrize("slow", [[3.0, 0.01, 0.0], [0.2, 1.0, 0.0]])
def test_an_edge_is_to_be_removed_if_it_alone_is_slow_and_not_needed(slow):
    assert "remove the edge between a and c" in advice_for(nx.cycle_graph("abc"), {"ac": slow})
    assert "remove" not in advice_for(nx.path_graph("abc"), {"bc": slow})
    assert "remove" not in advice_for(nx.cycle_graph("abc"), {"ac": slow, "bc": slow})


def test_the_latency_of_a_sum_includes_all_of_its_rounds():
    ring = nx.cycle_graph("abcdefgh")
    times = {"".join(sorted(edge)): [0.1, 0.2, 0.0] for edge in ring.edges}
    assert "takes 1.7 s per step. Most of this is latency" in advice_for(ring, times)


def test_remedies_are_limited_to_the_options_of_the_method():
    def remedies(algorithm, compression="none"):
        parts = step_parts.of(classifier(algorithm, compression=compression)[0])
        return bottleneck.remedies_of(parts.method, {}, parts.network, parts.objective, compression)

    assert remedies("dsgd")[:2] == ({"int8": 4}, True)
    assert not remedies("all-reduce").compressions and not remedies("dsgd", "int8").compressions
    exact = remedies("tree-all-reduce")
    assert exact.compressions["int8"] == 4 and not exact.local_steps
    assert exact.diloco and not remedies("dsgd").diloco and not remedies("diloco").diloco


def test_a_link_counts_neither_overlaps_nor_pauses_and_samples_rarely(monkeypatch):
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(timing, "time", clock)
    timer = timing.LinkTimer()
    timer.is_on = True
    gradients, validation = "gradients", "validation"

    def at(now, event, *arguments):
        clock.now = now
        return event(*arguments)

    at(0.0, timer.ping)
    at(0.04, timer.pong)
    at(0.1, timer.begin_message, 1, gradients, 1000)
    at(0.1, timer.set_paused, True)
    at(0.3, timer.set_paused, False)
    assert timer.end_message()
    at(0.3, timer.begin_message, 1, gradients, 8)
    assert not timer.end_message()
    at(0.3, timer.begin_message, 1, gradients, 1000)
    assert timer.end_message()
    at(0.44, timer.pong)
    assert timer.per_step(2, ["gradients"]) == (0, 0, 0)
    at(0.54, timer.pong)
    at(0.6, timer.begin_message, 3, validation, 5992)
    assert not timer.end_message()
    # 2,000 bytes took 0.2 seconds. Two of four steps sent 8,000 bytes, with a latency of 0.02.
    assert timer.per_step(4, ["gradients"]) == pytest.approx((0.2, 0.01, 0.1498))


@pytest.mark.parametrize(
    "fields", [{"site": "z"}, {"computing": -1.0}, {"batch_size": 0}, {"links": {"b": "fast"}}]
)
def test_an_invalid_report_is_ignored(fields):
    assert timing.read_report(USUAL._asdict(), "ab") == USUAL
    assert timing.read_report(USUAL._asdict() | fields, "ab") is None


def test_measuring_and_showing_every_step_does_not_change_the_result(folder, monkeypatch, capsys):
    monkeypatch.setattr(timing, "_SAMPLE_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(step_times, "_REPORT_SECONDS", 0)
    monkeypatch.setattr(step_times, "_FIRST_LINE_SECONDS", 0)
    program = classifier()
    results = at_all_sites(train, program, folder)
    expected = simulate(program).params["head"][:1]
    for _, state, summary in results:
        assert_close(state.params["head"], expected)
        assert list(summary["step_seconds"]) == [
            "reading",
            "computing",
            "sending",
            "waiting",
            "other",
        ]
        assert summary["bottleneck"] == results[0].summary["bottleneck"]
    assert capsys.readouterr().err.count("A step takes") == 3 * 11


@pytest.mark.slow
@pytest.mark.skipif(not separate_hosts.is_supported(), reason="needs network namespaces")
@pytest.mark.parametrize(
    ("cause", "part", "advice"),
    [
        ("computing", "computing", "site_batch_size="),
        ("reading", "reading", "read_threads"),
        ("link", "sending", "compression="),
    ],
)
def test_processes_on_a_chain_find_the_cause_at_its_end(cause, part, advice, tmp_path):
    with separate_hosts.Network(3) as network, real_sites.Processes(tmp_path) as processes:
        hosts = dict(zip("abc", network.hosts, strict=True))
        if cause == "link":
            hosts["c"].uplink.megabits = hosts["c"].downlink.megabits = 4
        real_sites.write_site_file(tmp_path, "abc", [f"{x.address}:9911" for x in network.hosts])
        for name, host in hosts.items():
            host.allowed = {(other.address, 9911) for other in network.hosts}
            command = [
                *host.prefix,
                sys.executable,
                "-m",
                "tests.support.slow_site",
                tmp_path,
                name,
            ]
            processes.run(name, [*command, cause if name == "c" else "none"])
        processes.wait(280)
    for name, largest in (("a", "waiting"), ("c", part)):
        summary = RunDirectory(tmp_path / name).summary()
        seconds, found = summary["step_seconds"], summary["bottleneck"]
        assert max(seconds, key=seconds.get) == largest
        assert (found["cause"], found["sites"][-1]) == (cause, "c")
        assert advice in found["message"] and found["message"] in processes.log(name)
