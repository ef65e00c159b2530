"""Real sites divide a step into parts, and name the site or link for which they wait."""

import sys
import types

import pytest

from ccl_jax._library import step_parts
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.sites._transport import timing
from ccl_jax.sites._transport.frames import Refused
from ccl_jax.sites.driver import bottleneck, step_times
from ccl_jax.sites.driver.bottleneck import Remedies
from experiments.benchmark import separate_hosts
from tests.support import real_sites
from tests.support.array_sites import assert_close, at_all_sites, classifier, simulate, train

USUAL = timing.Report("a", 5, 32, reading=0.0, computing=1.0, other=0.0, blocked=99.0, links={})
ALL = Remedies({"int8": 4, "int4": 7, "int2": 12}, True, True, True, True)


@pytest.mark.parametrize(
    ("slow", "remedies", "cause", "advice"),
    [
        ({"computing": 1.1}, ALL, None, "slowest site is c, but"),
        ({"computing": 2.0}, ALL, "computing", "=16 at that site when it resumes"),
        (
            {"computing": 50.0},
            Remedies(smaller_batch=True),
            "computing",
            "=8 at that site in a new",
        ),
        ({"computing": 2.0}, Remedies(), "computing", "cannot be reduced"),
        (
            {"computing": 2.0},
            ALL._replace(keeps_objective=lambda: False),
            "computing",
            "would change the objective",
        ),
        ({"computing": 2.0, "blocked": 0.1, "links": {"b": [3.0, 0.1]}}, ALL, "computing", "=16"),
        ({"reading": 1.0}, ALL, "reading", "read_threads"),
        ({"other": 1.0}, ALL, "other", "checkpoints"),
        ({"links": {"b": [3.0, 0.1]}}, ALL, "link", "--compression=int8"),
        ({"links": {"b": [6.0, 0.1]}}, ALL, "link", "--compression=int4"),
        ({"links": {"b": [90.0, 0.1]}}, ALL, "link", "--compression=int2"),
        ({"links": {"b": [3.0, 0.1]}}, Remedies(), "link", "fewer steps"),
        ({"links": {"b": [0.1, 3.0]}}, ALL, "link", "--local_steps"),
    ],
)
def test_the_advice_fits_the_cause(slow, remedies, cause, advice):
    reports = [USUAL, USUAL._replace(site="b"), USUAL._replace(site="c", **slow)]
    found = bottleneck.find(reports, bottleneck.link_times(reports, True), remedies)
    assert found["cause"] == cause and advice in found["message"]
    assert found["sites"] == (["b", "c"] if cause == "link" else ["c"])


def test_remedies_are_limited_to_the_options_of_the_method():
    def remedies(algorithm, compression="none"):
        parts = step_parts.of(classifier(algorithm, compression=compression)[0])
        return bottleneck.remedies_of(parts.method, {}, parts.network, parts.objective, compression)

    assert remedies("dsgd")[:2] == ({"int8": 4}, True)
    assert not remedies("all-reduce").compressions and not remedies("dsgd", "int8").compressions
    exact = remedies("tree-all-reduce")
    assert exact.compressions["int8"] == 4 and not exact.local_steps


def test_a_link_counts_neither_overlaps_nor_pauses_and_samples_rarely(monkeypatch):
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(timing, "time", clock)
    timer = timing.LinkTimer()
    timer.is_on = True

    def at(now, event, *arguments):
        clock.now = now
        return event(*arguments)

    at(0.0, timer.ping)
    at(0.04, timer.pong)
    at(0.1, timer.begin_message, 1, 1000)
    at(0.1, timer.set_paused, True)
    at(0.3, timer.set_paused, False)
    assert timer.end_message()
    at(0.3, timer.begin_message, 1, 8)
    assert not timer.end_message()
    at(0.3, timer.begin_message, 1, 1000)
    assert timer.end_message()
    at(0.44, timer.pong)
    assert timer.per_step(2) == [0, 0]
    at(0.54, timer.pong)
    at(0.6, timer.begin_message, 3, 1000)
    assert not timer.end_message()
    # Every second step sends for 0.2 seconds, with a latency of 0.02.
    assert timer.per_step(4) == pytest.approx([0.1, 0.01])


@pytest.mark.parametrize(
    "fields", [{"site": "z"}, {"computing": -1.0}, {"batch_size": 0}, {"links": {"b": "fast"}}]
)
def test_an_invalid_report_is_refused(fields):
    reports = timing.Reports("ab")
    assert reports.add(USUAL) and not reports.add(USUAL)
    with pytest.raises(Refused):
        reports.add(USUAL._replace(**fields))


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
