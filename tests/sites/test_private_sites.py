"""Differential privacy at real sites: secret noise, and no step that spends its budget twice.

The sites give no consent, so these tests also check that their messages are declared as private.
"""

import shutil

import numpy as np
import pytest

from ccl_jax.privacy import centring
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import ending
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.neighbors import Neighbors
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.sites.images import description
from experiments import compare, predict
from tests.support import digits_of_sites, real_sites
from tests.support.digits_of_sites import CLASSES, COMMON, GOSSIP
from tests.support.real_sites import flags_of

pytest.importorskip("dp_accounting")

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
            if loses_directory:
                shutil.rmtree(given["workdir"])
            run(given, connecting, simulate)

    monkeypatch.setattr(real_sites.site, "_run", run_and_restart)


@pytest.fixture
def sent(monkeypatch):
    """The site, name and content of every message."""
    messages, send = [], Neighbors.send

    def record(self, name, outgoing, *protection):
        messages.extend((edge[0], name, value) for edge, (_, value) in outgoing.items())
        return send(self, name, outgoing, *protection)

    monkeypatch.setattr(Neighbors, "send", record)
    return messages


def test_the_noise_of_real_sites_does_not_follow_from_the_seed(digits, tmp_path):
    data, kernels = digits("ab"), []
    for folder in (tmp_path / "first", tmp_path / "second"):
        real_sites.train("ab", data, folder, *PRIVATE)
        assert RunDirectory(folder / "a").summary()["privacy"]["epsilon"] <= 3
        kernels.append(
            Checkpoints(folder / "a/checkpoints").arrays(12)[".params['Dense_0']['kernel']"]
        )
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
        if self._exchange.here == (0,) and item.data[2].any():
            steps_with_data.append(int(state.step))
            if steps_with_data == [0, 1, 2, 3, 4, 5]:
                raise RuntimeError("crash")
        return result

    monkeypatch.setattr(SiteStep, "__call__", crash_after_step_five)
    restart_after_a_crash(monkeypatch, loses_directory)
    real_sites.train(names, data, tmp_path, *flags)
    assert len(set(steps_with_data)) == len(steps_with_data) >= 9
    assert steps_with_data[-1] == 11


@pytest.mark.parametrize("shares", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_scores_leave_a_site_only_if_the_user_opts_in(shares, digits, tmp_path, sent):
    data, flags = digits("ab"), [*PRIVATE, GOSSIP, "--epochs=3", "--eval_every=1"]
    flags += [f"--dp_share_scores={shares}", f"--trust_peers={shares}"]
    real_sites.train("ab", data, tmp_path, *flags)
    a, b = (RunDirectory(tmp_path / name).summary() for name in "ab")
    assert a.keys() == b.keys() and a["consensus_distance"] == b["consensus_distance"] > 0
    for kind in ("local", "local_balanced", "consensus"):
        own = a[f"{kind}_accuracy_site_0"]
        assert own is not None and b[f"{kind}_accuracy_site_0"] == (own if shares else None)

    reports = [value for site, name, value in sent if (site, name) == (0, "final report")]
    assert reports and ("[[" in str(reports)) == shares  # A table of scores.
    assert ("test results" in {name for _, name, _ in sent}) == shares
    result = ending.read_result(SiteCheckpoints(tmp_path / "a/checkpoints"), 3)
    assert (result.metrics.keys() == {"consensus_distance"}) != shares
    assert compare.main(["compare", str(tmp_path / "a"), f"--output={tmp_path / 'a.csv'}"]) == 0
    assert predict.main(["predict", f"--run={tmp_path / 'a'}"]) == 0


def test_sharing_scores_needs_consent(digits, tmp_path):
    data, flags = digits("ab"), [*PRIVATE, "--dp_share_scores"]
    with pytest.raises(
        ValueError, match=r"send test scores .* --nodp_share_scores .* --trust_peers"
    ):
        real_sites.train("ab", data, tmp_path, *flags)


@pytest.mark.slow_except("gossip-0-False", "gossip-0-True", "gossip-5-True", "masked-5-True")
@pytest.mark.parametrize("crash_step, loses_directory", [(0, False), (0, True), (5, True)])
@pytest.mark.parametrize("setup", SETUPS)
def test_the_feature_mean_is_released_once(
    setup, crash_step, loses_directory, digits, tmp_path, monkeypatch
):
    names, flags = SETUPS[setup]
    take_step, total, crashed, released = SiteStep.__call__, description.total_of_all_sites, [], []

    def crash_once(self, state, item):
        if self._exchange.here == (1,) and int(state.step) == crash_step and not crashed:
            crashed.append(True)
            raise RuntimeError("crash")
        return take_step(self, state, item)

    def record(exchange, name, values, *protection):
        is_sent = isinstance(exchange, Neighbors)  # A site first rehearses alone.
        if is_sent and name == "feature mean" and 1 in values and values[1][1].any():
            released.append(values[1][1].tolist())
        return total(exchange, name, values, *protection)

    monkeypatch.setattr(SiteStep, "__call__", crash_once)
    monkeypatch.setattr(description, "total_of_all_sites", record)
    restart_after_a_crash(monkeypatch, loses_directory)
    data, model = digits(names), digits_of_sites.save_network(tmp_path / "network", seed=1)
    flags = [*flags, f"--model={model}", "--dp_centring=0.5", "--dp_epsilon=20"]
    real_sites.train(names, data, tmp_path, *flags)
    assert crashed and released == [[100]]
    a, b = (Checkpoints(tmp_path / x / "checkpoints").arrays(12)[".kept['centre']"] for x in "ab")
    assert a.any()
    np.testing.assert_array_equal(a, b)
    assert predict.main(["predict", f"--run={tmp_path / 'b'}"]) == 0


def test_every_agent_of_a_site_contributes_to_the_feature_mean(digits, tmp_path, monkeypatch):
    centre, counted = centring.centre, []

    def record(mechanism, total, images, agents):
        counted.append((images, agents))
        return centre(mechanism, total, images, agents)

    monkeypatch.setattr(centring, "centre", record)
    data, model = digits("ab"), digits_of_sites.save_network(tmp_path / "network", seed=1)
    flags = [*PRIVATE, f"--model={model}", "--dp_centring=0.5", "--dp_epsilon=20", "--agents=2"]
    real_sites.train("ab", data, tmp_path, *flags)
    # Before it connects, each site rehearses with its own 40 or 100 images and sends nothing.
    assert set(counted) == {(40, 2), (100, 2), (140, 4)} and counted[-1] == (140, 4)
    a, b = (Checkpoints(tmp_path / x / "checkpoints").arrays(12)[".kept['centre']"] for x in "ab")
    assert a.any()
    np.testing.assert_array_equal(a, b)


def test_a_site_that_missed_the_end_sees_only_its_own_scores(digits, tmp_path, monkeypatch):
    data, write_state = digits("ab"), SiteCheckpoints._write_state
    flags = {
        name: [*PRIVATE, GOSSIP, "--patience=60", *flags_of(name, data, tmp_path)] for name in "ab"
    }

    def fail_at_b(self, place, arrays):
        if self.path.parent.name == "b" and arrays[".step"] == 12:
            raise OSError(28, "No space left on device")
        write_state(self, place, arrays)

    real_sites.write_site_file(tmp_path, "ab")
    with monkeypatch.context() as patch, pytest.raises(OSError, match="No space left"):
        patch.setattr(SiteCheckpoints, "_write_state", fail_at_b)
        patch.setattr("ccl_jax.sites.driver.ending.Ending.stay.__defaults__", (True,))
        patch.setattr("ccl_jax.sites.driver.ending._FAREWELL_SECONDS", 0.2)
        real_sites.run_in_threads(list(flags.values()))
    real_sites.run_in_threads([[f"--workdir={tmp_path / 'a'}", "--resume", "--serve"], flags["b"]])

    served, fetched = (RunDirectory(tmp_path / name).summary() for name in "ab")
    assert fetched["result_from"] == "a" and fetched["privacy"] == served["privacy"]
    assert fetched["consensus_accuracy"] == fetched["consensus_accuracy_site_1"] > 0
    for kind in ("local", "consensus"):
        assert fetched[f"{kind}_accuracy_site_0"] is None
        assert served[f"{kind}_accuracy_site_1"] is None
