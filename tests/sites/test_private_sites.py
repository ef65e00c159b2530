"""Differential privacy at real sites: secret noise, and no step that spends its budget twice."""

import shutil

import numpy as np
import pytest

from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.sites._step import SiteStep
from tests.support import real_sites
from tests.support.digits_of_sites import COMMON
from tests.support.real_sites import flags_of

pytest.importorskip("dp_accounting")

PRIVATE = (*COMMON, "--dp_epsilon=3", "--dp_sample_rate=1", "--epochs=12")


@pytest.mark.guarantee
def test_the_noise_of_real_sites_does_not_follow_from_the_seed(digits, tmp_path):
    data, kernels = digits("ab"), []
    for folder in (tmp_path / "first", tmp_path / "second"):
        folder.mkdir()
        real_sites.write_site_file(folder, "ab")
        real_sites.run_in_threads([[*PRIVATE, *flags_of(name, data, folder)] for name in "ab"])
        assert RunDirectory(folder / "a").summary()["privacy"]["epsilon"] <= 3
        kernels.append(
            Checkpoints(folder / "a/checkpoints").arrays(12)[".params['Dense_0']['kernel']"]
        )
    assert not np.isclose(*kernels, rtol=0, atol=1e-7).any()


@pytest.mark.parametrize("loses_directory", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_no_step_reads_the_images_twice(loses_directory, digits, tmp_path, monkeypatch):
    data, take_step, steps_with_data = digits("ab"), SiteStep.__call__, []

    def crash_after_step_five(self, state, item):
        result = take_step(self, state, item)
        if self._exchange.here == (0,) and item.data[2].any():
            steps_with_data.append(int(state.step))
            if steps_with_data == [0, 1, 2, 3, 4, 5]:
                raise RuntimeError("crash")
        return result

    run = real_sites.site._run

    def run_and_restart(given, connecting, simulate):
        try:
            run(dict(given), dict(connecting), simulate)
        except RuntimeError:
            if loses_directory:
                shutil.rmtree(given["workdir"])
            run(given, connecting, simulate)

    monkeypatch.setattr(SiteStep, "__call__", crash_after_step_five)
    monkeypatch.setattr(real_sites.site, "_run", run_and_restart)
    real_sites.write_site_file(tmp_path, "ab")
    real_sites.run_in_threads([[*PRIVATE, *flags_of(name, data, tmp_path)] for name in "ab"])
    assert len(set(steps_with_data)) == len(steps_with_data) >= 9
    assert steps_with_data[-1] == 11
