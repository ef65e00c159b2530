"""Runs that earlier releases began with --coordinator continue with a site file."""

import shutil

import pytest

import ccl_jax
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport.site_file import Entry
from ccl_jax.sites.driver import run_identity
from ccl_jax.sites.driver.connection import Connection
from experiments import predict, site
from tests.support import real_sites


def unpack(archive, tmp_path):
    real_sites.unpack(archive, tmp_path)
    return tmp_path / "sites"


def resume(names, data, folder, *flags):
    real_sites.train(names, data, folder, *flags, "--trust_peers")
    return [real_sites.summary_of(folder / name) for name in names]


@pytest.mark.parametrize("is_one_behind", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_stored_runs_of_a927f09_continue(is_one_behind, digits, tmp_path):
    """They were interrupted after step 32 of 50, and their checkpoints lack copies and logs."""
    folder, data = unpack("a927f09/sites", tmp_path), digits("abc")
    if is_one_behind:
        shutil.rmtree(folder / "c/checkpoints/32")
    else:
        assert predict.main(["predict", f"--run={folder / 'a'}", f"--data_dir={data}/a.npz"]) == 0
    for summary in resume("abc", data, folder):
        assert summary["consensus_loss"] == pytest.approx(0.9552746, abs=1e-4)
        assert summary["bytes_sent_per_agent"] == 107_200


def test_sites_keep_their_different_numbers_of_agents(digits, tmp_path):
    """Site a has one agent, and b has two. The losses are those of a second epoch in a31f5fa8."""
    folder = unpack("a31f5fa8/coordinator", tmp_path)
    assert ccl_jax.load_run(folder / "b").model_name() == "consensus model"
    for summary in resume("ab", digits("abc"), folder, "--epochs=2"):
        assert summary["consensus_loss"] == pytest.approx(0.9523858, abs=1e-4)
        assert summary["local_loss_mean"] == pytest.approx(0.9188603, abs=1e-4)
    assert [RunDirectory(folder / name).own_agents() for name in "ab"] == [[0], [1, 2]]


def test_resuming_asks_for_a_site_file(tmp_path, capsys):
    folder = unpack("a31f5fa8/coordinator", tmp_path)
    assert site.main(["site", f"--workdir={folder / 'a'}", "--resume"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "does not record a site file. Pass --sites and --name" in line


@pytest.mark.parametrize("agents", [[1, 2], [2, 2]], ids=["resumed", "joined"])
def test_a_changed_number_of_agents_is_reported_for_this_site(agents):
    connection = Connection(
        [Entry(name, None, None) for name in "ab"], agents, site=1, key=b"", ledger=None
    )
    with pytest.raises(ValueError, match=r"--agents=1 at b, but it is now 2. Pass --agents=1"):
        run_identity.check_agents([{"facts": {"agents": 1}}] * 2, connection)
