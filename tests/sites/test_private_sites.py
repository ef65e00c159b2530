"""Differential privacy at real sites: secret noise, and no step that spends its budget twice.

The sites give no consent, so these tests also check that their messages are declared as private.
"""

import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites.driver import ledger
from ccl_jax.sites.driver.step import sums
from ccl_jax.sites.driver.step.site_step import SiteStep
from experiments import predict
from tests.support import digits_of_sites, real_sites
from tests.support.digits_of_sites import CLASSES, COMMON, GOSSIP
from tests.support.real_sites import flags_of, summary_of

pytest.importorskip("dp_accounting")

pytestmark = pytest.mark.usefixtures("promotion_in_threads", "quick_redial", "one_device")

PRIVATE = (*COMMON, CLASSES, "--dp_epsilon=3", "--dp_sample_rate=1", "--epochs=12")
# The names of the sites, and their flags.
SETUPS = {
    "gossip": ("ab", (*PRIVATE, GOSSIP)),
    "plain": ("ab", PRIVATE),
    "masked": ("abc", PRIVATE),
}


def restart_after_a_crash(monkeypatch, loses_directory):
    run = real_sites.site._run

    def run_and_restart(given, connecting, simulate):
        try:
            run(dict(given), dict(connecting), simulate)
        except RuntimeError:
            real_sites.forget_calls(Path(connecting["sites"]), connecting["name"])
            if loses_directory:
                shutil.rmtree(given["workdir"])
            if loses_directory and "dp_total_epsilon" in connecting:
                # The site cannot know yet that it rejoins, so it must omit the limit once.
                with pytest.raises(ValueError, match="would exceed the site's limit"):
                    run(dict(given), dict(connecting), simulate)
                del connecting["dp_total_epsilon"]
            run(given, connecting, simulate)

    monkeypatch.setattr(real_sites.site, "_run", run_and_restart)


def test_the_noise_of_real_sites_does_not_follow_from_the_seed(digits, tmp_path):
    data, kernels = digits("ab"), []
    for folder in (tmp_path / "first", tmp_path / "second"):
        real_sites.train("ab", data, folder, *PRIVATE)
        assert summary_of(folder / "a")["privacy"]["epsilon"] <= 3
        kernels.append(ccl_jax.load_run(folder / "a").consensus["params"]["Dense_0"]["kernel"])
    # A few of the 384 weights can coincide by chance.
    assert np.isclose(*kernels, rtol=0, atol=1e-7).mean() < 0.05


@pytest.mark.slow_except("gossip-False", "masked-False")
@pytest.mark.parametrize("loses_directory", [False, True])
@pytest.mark.parametrize("setup", [*SETUPS, "shared"])
def test_no_step_reads_the_images_twice(setup, loses_directory, digits, tmp_path, monkeypatch):
    names, flags = SETUPS.get(setup, ("abc", (*PRIVATE, "--dp_noise=shared")))
    data, take_step, steps_with_data = digits(names), SiteStep.__call__, []

    def crash_after_step_five(self, state, item):
        result = take_step(self, state, item)
        if self._exchange.site == 0 and item.mask.any():
            steps_with_data.append(int(state.step))
            if steps_with_data == [0, 1, 2, 3, 4, 5]:
                raise RuntimeError("crash")
        return result

    monkeypatch.setattr(SiteStep, "__call__", crash_after_step_five)
    restart_after_a_crash(monkeypatch, loses_directory)
    real_sites.train(names, data, tmp_path, *flags)
    assert len(set(steps_with_data)) == len(steps_with_data) >= 9
    assert steps_with_data[-1] == 11


def test_scores_stay_at_their_site_even_if_it_serves_the_result(digits, tmp_path, monkeypatch):
    data, sent, send = digits("ab"), {}, Link.send

    def record(link, name, format, value, *others):
        sent[name] = value
        send(link, name, format, value, *others)

    monkeypatch.setattr(Link, "send", record)
    flags = [*PRIVATE, GOSSIP, "--epochs=3"]
    real_sites.train("ab", data, tmp_path, *flags)
    a, b = (summary_of(tmp_path / name) for name in "ab")
    assert a["consensus_distance"] == b["consensus_distance"] > 0
    assert predict.main(["predict", f"--run={tmp_path / 'a'}"]) == 0

    shutil.rmtree(tmp_path / "b")
    for name in "ab":
        real_sites.forget_calls(tmp_path / "sites.toml", name)
    serve = [f"--workdir={tmp_path / 'a'}", "--resume", "--serve"]
    real_sites.run_in_threads([serve, [*flags, *flags_of("b", data, tmp_path)]])
    fetched = summary_of(tmp_path / "b")
    assert fetched["result_from"] == "a" and fetched["privacy"] == a["privacy"]
    assert fetched["consensus_accuracy"] == b["consensus_accuracy_site_1"]
    for summary, number in ((a, "0"), (b, "1"), (fetched, "1")):
        assert {key[-1] for key in summary if "accuracy_site_" in key} == {number}
    assert sent.keys() == {
        *("params", "consensus model", "distance to consensus", "final report"),
        *("result", "result report"),
    }
    assert all(type(x) is int for x in jax.tree.leaves(sent["final report"]))
    assert sent["result report"]["facts"].keys() == {"point", "report", "consensus_distance"}


STATISTICS = {
    "centring": ["--dp_centring=0.5"],
    "weights": ["--class_weights=balanced"],
    "limited": ["--class_weights=balanced", "--dp_total_epsilon=21"],
}


@pytest.mark.slow_except("gossip-limited-5-True", "masked-centring-0-True")
@pytest.mark.parametrize("crash_step, loses_directory", [(0, False), (0, True), (5, True)])
@pytest.mark.parametrize("statistic", STATISTICS)
@pytest.mark.parametrize("setup", ["gossip", "masked"])
def test_a_site_rejoins_without_releasing_its_statistics_again(
    setup, statistic, crash_step, loses_directory, digits, tmp_path, monkeypatch
):
    names, flags = SETUPS[setup]
    take_step, total, crashed, released = SiteStep.__call__, sums.total, [], []

    def crash_once(self, state, item):
        if self._exchange.site == 1 and int(state.step) == crash_step and not crashed:
            crashed.append(True)
            raise RuntimeError("crash")
        return take_step(self, state, item)

    def record(exchange, name, arrays, protection):
        if exchange.site == 1 and name == "sum over sites":
            released.append(arrays)
        return total(exchange, name, arrays, protection)

    monkeypatch.setattr(SiteStep, "__call__", crash_once)
    monkeypatch.setattr(sums, "total", record)
    restart_after_a_crash(monkeypatch, loses_directory)
    flags = [*flags, *STATISTICS[statistic], "--dp_epsilon=20"]
    if statistic == "centring":
        flags.append(f"--model={digits_of_sites.save_network(tmp_path / 'network', seed=1)}")
    real_sites.train(names, digits(names), tmp_path, *flags)

    assert crashed and len(released) == 1
    (spent,) = ledger.balance(ledger.read(ledger.path_of("b", None))).totals
    assert spent.runs == 1 and spent.epsilon == pytest.approx(20, rel=0.01)
    a, b = (summary_of(tmp_path / name) for name in "ab")
    assert b["complete"] and a["class_weights"] == b["class_weights"]
    if statistic == "centring":
        a, b = (Checkpoints(tmp_path / x / "checkpoints").arrays(12) for x in "ab")
        assert a[".kept['centre']"].any()
        np.testing.assert_array_equal(a[".kept['centre']"], b[".kept['centre']"])
    assert predict.main(["predict", f"--run={tmp_path / 'b'}"]) == 0
