"""Runs of `train_at_site` from earlier releases.

An interrupted run continues from a common step. Without one, it is refused and stays unchanged.
A finished run returns its result, and can be served and extended.
"""

import concurrent.futures
import functools
import shutil
from unittest import mock

import numpy as np
import pytest

from ccl_jax.sites.driver.run_identity import OwnData
from tests.released import compressed_program, recommended_program, site_program
from tests.support import real_sites

pytestmark = pytest.mark.filterwarnings("ignore:Package versions have changed")

# The results of these releases without the interruption.
HEADS = {
    "tree-all-reduce": [0.2712646, -0.3039298, 0.1760718],
    "diloco": [0.7198256, -0.8318239, 0.3118567],
    "qg-dsgdm-n": [1.3119875, -1.3381457, -0.0063741],
    "dsgd": [0.4431207, -0.4569086, 0.0874495],
}
BEST_LOSSES = {
    "tree-all-reduce": 1.165256,
    "diloco": 1.205863,
    "qg-dsgdm-n": 1.633484,
    "dsgd": 1.263212,
}


@pytest.fixture
def folder(tmp_path, request):
    release = getattr(request, "param", "753723fb")
    for name in ("compressed_sites", "whole_sums") if release == "689b4683" else ("train_at_site",):
        real_sites.unpack(f"{release}/{name}", tmp_path)
    real_sites.write_site_file(tmp_path, "ab")
    return tmp_path


def at_both_sites(function):
    return real_sites.map_in_threads(function, "ab")


def files_in(folder):
    paths = (x for x in folder.rglob("*") if x.is_file() and x.name != "site.log")
    return {path: path.read_bytes() for path in paths}


def assert_refused_and_unchanged(train, folder):
    def refuse(name):
        with pytest.raises(ValueError, match=r"cannot continue exactly.*init_from"):
            train(name)

    before = files_in(folder)
    at_both_sites(refuse)
    assert files_in(folder) == before


def test_exact_averages_of_753723fb_continue_from_the_newest_state(folder):
    method = "tree-all-reduce"
    results = at_both_sites(lambda x: site_program.train(method, folder, x, passes_state=x == "a"))
    for (params, _), _, summary in results:
        np.testing.assert_allclose(params["head"], HEADS[method], atol=1e-5)
        assert summary["complete"] and not summary["restored_models"]
    assert "after step 8" in (folder / method / "b/site.log").read_text()


@pytest.mark.parametrize(
    ("folder", "method", "arguments"),
    [
        ("753723fb", "diloco", {}),
        ("753723fb", "qg-dsgdm-n", {}),
        ("f8f7ed5c", "qg-dsgdm-n", site_program.VALIDATION),
    ],
    indirect=["folder"],
)
def test_a_run_without_a_common_step_is_refused_and_stays_unchanged(folder, method, arguments):
    train = functools.partial(site_program.train, method, folder, passes_state=False, **arguments)
    assert_refused_and_unchanged(train, folder / method)


def train_of_01d0b0fe(method, folder, name, **arguments):
    arguments = site_program.CHECKPOINTS | {"devices": 1} | arguments
    return site_program.train(method, folder, name, passes_state=False, **arguments)


def restore_finished(folder, method, names):
    for name in names:
        shutil.rmtree(folder / method / name)
        (folder / "finished" / method / name).rename(folder / method / name)


def assert_result_of_release(result, method):
    np.testing.assert_allclose(result.consensus[0]["head"], HEADS[method], atol=1e-5)
    assert result.summary["complete"] and result.summary["steps"] == site_program.STEPS
    assert result.summary["best_validation"]["pooled"]["loss"] == pytest.approx(BEST_LOSSES[method])


@pytest.mark.parametrize("folder", ["01d0b0fe"], indirect=True)
@pytest.mark.parametrize("method", HEADS)
def test_a_run_of_01d0b0fe_continues_exactly_from_a_common_step(method, folder):
    for result in at_both_sites(functools.partial(train_of_01d0b0fe, method, folder)):
        assert_result_of_release(result, method)
    step = 8 if method == "tree-all-reduce" else 4
    assert f"all sites after step {step}." in (folder / method / "b/site.log").read_text()


@pytest.mark.slow_except("qg-dsgdm-n-01d0b0fe")
@pytest.mark.parametrize("folder", ["01d0b0fe"], indirect=True)
@pytest.mark.parametrize("method", HEADS)
def test_a_finished_run_of_01d0b0fe_is_returned_and_extended(method, folder):
    train = functools.partial(train_of_01d0b0fe, method, folder)
    restore_finished(folder, method, "ab")
    before = files_in(folder / method)
    assert_result_of_release(train("a"), method)  # No other site is running.
    assert files_in(folder / method) == before

    extended = at_both_sites(functools.partial(train, steps=20))
    (new := folder / "new").mkdir()
    real_sites.write_site_file(new, "ab")
    wanted, _ = at_both_sites(functools.partial(train_of_01d0b0fe, method, new, steps=20))
    for (params, _), _, summary in extended:
        np.testing.assert_allclose(params["head"], wanted.consensus[0]["head"], atol=1e-5)
        assert summary["complete"] and summary["steps"] == 20
    assert_result_of_release(train("a"), method)


@pytest.mark.parametrize("folder", ["01d0b0fe"], indirect=True)
@pytest.mark.parametrize(
    "method", ["tree-all-reduce", pytest.param("dsgd", marks=pytest.mark.slow)]
)
def test_a_finished_run_of_01d0b0fe_is_served_to_a_site_that_missed_its_end(method, folder):
    restore_finished(folder, method, "a")
    served, fetched = at_both_sites(lambda x: train_of_01d0b0fe(method, folder, x, serve=x == "a"))
    assert_result_of_release(fetched, method)
    np.testing.assert_array_equal(fetched.consensus[0]["head"], served.consensus[0]["head"])
    assert fetched.summary["result_from"] == "a" and not served.summary["unconfirmed_neighbors"]


def test_a_stored_run_without_masks_needs_consent_only_until_it_has_finished(folder):
    train = functools.partial(site_program.train, "tree-all-reduce", folder, passes_state=False)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        calls = [pool.submit(train, name, trust_peers=name == "a") for name in "ab"]
        assert all("could recover" in str(call.exception()) for call in calls)
        assert all(result.summary["complete"] for result in pool.map(train, "ab"))
    head = train("b", trust_peers=False).consensus[0]["head"]
    np.testing.assert_allclose(head, HEADS["tree-all-reduce"], atol=1e-5)


def test_other_initial_parameters_are_still_refused(folder, monkeypatch):
    monkeypatch.setitem(site_program.PARAMS, "base", np.eye(3, dtype=np.float32))
    with pytest.raises(ValueError, match="the initial parameter base is not the same"):
        site_program.train("diloco", folder, "a", passes_state=False)


@pytest.mark.parametrize("folder", ["f8f7ed5c"], indirect=True)
def test_a_validated_run_of_f8f7ed5c_keeps_its_best_model(folder):
    method = "tree-all-reduce"

    def train(name):
        return site_program.train(method, folder, name, False, **site_program.VALIDATION)

    for (params, _), _, summary in at_both_sites(train):
        np.testing.assert_allclose(params["head"], HEADS[method], atol=0.1)
        assert summary["best_validation"]["pooled"]["loss"] == pytest.approx(BEST_LOSSES[method])
        assert summary["validation"]["sites"] == 2 and not summary["sites_without_result"]


@pytest.mark.parametrize("folder", ["f8f7ed5c"], indirect=True)
def test_a_site_without_its_directory_rejoins_a_validated_gossip_run_of_f8f7ed5c(folder):
    def train(name):
        return site_program.train("qg-dsgdm-n", folder, name, False, **site_program.VALIDATION)

    shutil.rmtree(folder / "qg-dsgdm-n/b")
    # The archive has no keys, and with a new key a site cannot verify that its data are unchanged.
    with (
        mock.patch.object(OwnData, "check_joined"),
        concurrent.futures.ThreadPoolExecutor(2) as pool,
    ):
        results = list(pool.map(train, "ab"))
    for _, _, summary in results:
        assert summary["validation"]["sites"] == 2 and not summary["result_from"]
        assert not summary["sites_without_result"] and not summary["sites_with_other_consensus"]


@pytest.mark.filterwarnings("ignore:all-reduce weights all agents equally")
@pytest.mark.parametrize("folder", ["689b4683"], indirect=True)
def test_exact_averages_of_689b4683_with_stacked_layers_resume(folder):
    results = at_both_sites(functools.partial(compressed_program.train, "all-reduce", folder))
    for (layers, _), _, summary in results:
        np.testing.assert_allclose(layers[1, :2, 0], [0.7795626, 0.2469587], atol=1e-5)
        np.testing.assert_array_equal(layers, results[0].consensus[0])
        assert summary["steps"] == compressed_program.STEPS


@pytest.mark.parametrize("folder", ["689b4683"], indirect=True)
@pytest.mark.parametrize("method", ["tree-all-reduce", "diloco", "fedavg"])
def test_compressed_sums_and_local_steps_of_689b4683_have_no_common_step(method, folder):
    train = functools.partial(compressed_program.train, method, folder)
    assert_refused_and_unchanged(train, folder / method)


@pytest.mark.parametrize("folder", ["ad3ce27e"], indirect=True)
def test_a_run_of_ad3ce27e_is_resumed_and_extended(folder):
    errors = []
    for steps in (16, 32):
        train = functools.partial(recommended_program.train, folder, steps=steps)
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            results = list(pool.map(train, "ab"))
        assert all(x.summary["complete"] and x.summary["steps"] == steps for x in results)
        errors.append(np.abs(np.asarray(results[0].consensus[0]) - np.diag([1, 2, 3])[::-1]).max())
    assert errors[1] < errors[0] < 3  # The initial model has the error 3.
