"""Interrupted runs of `train_at_site` from an earlier release resume."""

import concurrent.futures
import functools
import shutil
from unittest import mock

import numpy as np
import pytest

from ccl_jax.sites.driver.run_identity import OwnData
from tests.released import compressed_program, recommended_program, site_program
from tests.support import real_sites

# The results of that release without the interruption.
HEADS = {
    "tree-all-reduce": [0.2712646, -0.3039298, 0.1760718],
    "diloco": [0.7198256, -0.8318239, 0.3118567],
    "qg-dsgdm-n": [1.3119875, -1.3381457, -0.0063741],
}


@pytest.fixture
def folder(tmp_path, request):
    release = getattr(request, "param", "753723fb")
    for name in ("compressed_sites", "whole_sums") if release == "689b4683" else ("train_at_site",):
        real_sites.unpack(f"{release}/{name}", tmp_path)
    real_sites.write_site_file(tmp_path, "ab")
    return tmp_path


@pytest.mark.filterwarnings("ignore:Package versions have changed")
@pytest.mark.parametrize("method", HEADS)
def test_a_run_of_753723fb_resumes(method, folder):
    def train(name):
        return site_program.train(method, folder, name, passes_state=name == "a")

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        results = list(pool.map(train, "ab"))
    for (params, _), _, summary in results:
        # Site b copies the state of site a, which includes the inner optimizer of diloco.
        tolerance = 0.02 if method == "diloco" else 1e-5
        np.testing.assert_allclose(params["head"], HEADS[method], atol=tolerance)
        assert summary["complete"] and not summary["restored_models"]
    assert "after step 5" in (folder / method / "b/site.log").read_text()


@pytest.mark.filterwarnings("ignore:Package versions have changed")
def test_a_stored_run_without_masks_needs_consent_only_until_it_has_finished(folder):
    train = functools.partial(site_program.train, "tree-all-reduce", folder, passes_state=False)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        calls = [pool.submit(train, name, trust_peers=name == "a") for name in "ab"]
        assert all("could recover" in str(call.exception()) for call in calls)
        assert all(result.summary["complete"] for result in pool.map(train, "ab"))
    head = train("b", trust_peers=False).consensus[0]["head"]
    np.testing.assert_allclose(head, HEADS["tree-all-reduce"], atol=1e-5)


@pytest.mark.filterwarnings("ignore:Package versions have changed")
def test_other_initial_parameters_are_still_refused(folder, monkeypatch):
    monkeypatch.setitem(site_program.PARAMS, "base", np.eye(3, dtype=np.float32))
    with pytest.raises(ValueError, match="the initial parameter base is not the same"):
        site_program.train("diloco", folder, "a", passes_state=False)


@pytest.mark.filterwarnings("ignore:Package versions have changed")
@pytest.mark.parametrize("folder", ["f8f7ed5c"], indirect=True)
@pytest.mark.parametrize(
    ("method", "best_loss"),
    [("tree-all-reduce", 1.165256), ("diloco", 1.205863), ("qg-dsgdm-n", 1.633484)],
)
def test_a_validated_run_of_f8f7ed5c_keeps_its_best_model(method, best_loss, folder):
    def train(name):
        return site_program.train(method, folder, name, False, **site_program.VALIDATION)

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        results = list(pool.map(train, "ab"))
    for (params, _), _, summary in results:
        np.testing.assert_allclose(params["head"], HEADS[method], atol=0.1)
        assert summary["best_validation"]["pooled"]["loss"] == pytest.approx(best_loss)
        assert summary["validation"]["sites"] == 2 and not summary["sites_without_result"]


@pytest.mark.filterwarnings("ignore:Package versions have changed")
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


@pytest.mark.filterwarnings("ignore:Package versions have changed")
@pytest.mark.filterwarnings("ignore:all-reduce weights all agents equally")
@pytest.mark.parametrize("folder", ["689b4683"], indirect=True)
@pytest.mark.parametrize(
    ("method", "weights", "tolerance"),
    [
        # With sums, site b copies the state of site a, including the inner optimizer of diloco. The
        # remaining sums are compressed layer by layer.
        ("tree-all-reduce", [0.7795606, 0.2470298], 0.001),
        ("diloco", [0.9205359, 0.0846139], 0.005),
        ("all-reduce", [0.7795626, 0.2469587], 1e-5),
        # Site b repeats its steps with the logged messages.
        ("fedavg", [0.9480928, 0.0516437], 1e-5),
    ],
)
def test_a_run_of_689b4683_with_stacked_layers_resumes(method, weights, tolerance, folder):
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        results = list(pool.map(lambda name: compressed_program.train(method, folder, name), "ab"))
    for (layers, _), _, summary in results:
        np.testing.assert_allclose(layers[1, :2, 0], weights, atol=tolerance)
        np.testing.assert_array_equal(layers, results[0].consensus[0])
        assert summary["steps"] == compressed_program.STEPS


@pytest.mark.filterwarnings("ignore:Package versions have changed")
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
