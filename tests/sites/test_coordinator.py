"""Sites that find each other with --coordinator instead of a site file, and their stored runs."""

import concurrent.futures
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from ccl_jax.runs.directory import RunDirectory
from ccl_jax.sites._transport import authority
from ccl_jax.sites._transport.rendezvous import Rendezvous
from ccl_jax.sites._transport.site_file import Entry
from ccl_jax.sites.driver import connection as _connection
from ccl_jax.sites.driver import run_identity
from experiments import predict, site
from tests.support import real_sites
from tests.support.digits_of_sites import COMMON, MANY_STEPS, assert_same_run, simulate
from tests.support.real_sites import Processes, free_addresses

ROOT = Path(__file__).parents[2]
CCL = ("--lambda_m=0.1", "--lambda_d=0.1")


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """Folders a, b and c, made by the example script; in `others`, of another authority."""
    command = ["sh", ROOT / "examples/certificates.sh", *"abc"]
    found = tmp_path_factory.mktemp("certificates")
    (found / "others").mkdir()
    for place in (found, found / "others"):
        subprocess.run(command, cwd=place, check=True, capture_output=True)
    return found


def flags_by_site(names, data, folder):
    (coordinator,) = free_addresses(1)
    joining = [f"--coordinator={coordinator}", f"--num_processes={len(names)}"]
    return {
        name: [
            *joining,
            f"--process_id={k}",
            f"--data_dir={data / name}.npz",
            f"--workdir={folder / name}",
        ]
        for k, name in enumerate(names)
    }


def test_only_sites_with_certificates_of_one_authority_join(certificates):
    (coordinator,) = free_addresses(1)

    def join(number, folder):
        own = folder and authority.read(certificates / folder)
        with Rendezvous(coordinator, 2, number, 30, own) as rendezvous:
            return [entry.name for entry in rendezvous.entries()]

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        first = pool.submit(join, 0, "a")
        with pytest.raises(ValueError, match="If site 0 uses --certificates, pass it here too"):
            join(1, None)
        with pytest.raises(ValueError, match="The TLS handshake with the coordinator failed"):
            join(1, "others/b")
        with pytest.raises(ValueError, match="refused --process_id=2"):
            join(2, "b")
        assert join(1, "b") == first.result() == ["site 0 (127.0.0.1)", "site 1 (127.0.0.1)"]


def test_files_that_others_would_refuse_are_reported_at_once(certificates, tmp_path, capsys):
    folder = shutil.copytree(certificates / "c", tmp_path / "c")
    flags = ["site", "--coordinator=127.0.0.1:1", f"--certificates={folder}"]
    shutil.copy(certificates / "a/key.pem", folder)
    assert site.main(flags) == 2
    assert "cannot be used: key values mismatch" in capsys.readouterr().err
    (folder / "key.pem").unlink()
    assert site.main(flags) == 2
    assert "does not contain key.pem. Set --certificates" in capsys.readouterr().err


def test_a_site_with_other_settings_is_named(digits, tmp_path):
    flags = flags_by_site("abc", digits("abc"), tmp_path)
    flags["b"].append("--lr=0.5")
    with pytest.raises(ValueError, match=r"lr is 0.5 at site 1 \(127.0.0.1\) and 0.05 elsewhere"):
        real_sites.run_in_threads([[*COMMON, *own] for own in flags.values()])


@pytest.mark.parametrize("is_one_behind", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_stored_runs_of_a927f09_end_as_they_did_there(is_one_behind, digits, tmp_path):
    """They were interrupted after step 32 of 50, and their checkpoints lack copies and logs."""
    with tarfile.open(ROOT / "tests/released/a927f09/sites.tar.xz") as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", lambda member, _: member)
        tar.extractall(tmp_path)
    folder, data = tmp_path / "sites", digits("abc")
    if is_one_behind:
        shutil.rmtree(folder / "c/checkpoints/32")
    else:
        assert predict.main(["predict", f"--run={folder / 'a'}", f"--data_dir={data}/a.npz"]) == 0
    flags = flags_by_site("abc", data, folder)
    real_sites.run_in_threads([[*own, "--resume"] for own in flags.values()])
    for name in "abc":
        summary = RunDirectory(folder / name).summary()
        assert summary["consensus_loss"] == pytest.approx(0.9823759, abs=1e-4)
        assert summary["local_loss_mean"] == pytest.approx(0.9810841, abs=1e-4)
        assert summary["bytes_sent_per_agent"] == 107_200


@pytest.mark.slow
def test_sites_may_have_different_numbers_of_agents(digits, tmp_path):
    flags = flags_by_site("ab", digits("ab"), tmp_path)
    flags["b"].append("--agents=3")
    real_sites.run_in_threads([[*COMMON, *CCL, "--epochs=3", *own] for own in flags.values()])
    assert [RunDirectory(tmp_path / name).own_agents() for name in "ab"] == [[0], [1, 2, 3]]
    first, second = (RunDirectory(tmp_path / name).summary() for name in "ab")
    assert first["consensus_loss"] == second["consensus_loss"] < 1


@pytest.mark.slow
def test_all_sites_stop_together_and_resume_exactly(certificates, digits, tmp_path):
    data, settings = digits("abc"), [*CCL, MANY_STEPS, "--epochs=20"]
    flags = flags_by_site("abc", data, tmp_path)
    with Processes(tmp_path) as sites:

        def resume():
            for name in "abc":
                sites.start(name, [f"--workdir={tmp_path / name}", "--resume"])

        for name in "abc":
            own = [*flags[name], f"--certificates={certificates / name}", "--patience=3"]
            sites.start(name, [*COMMON, *settings, *own])
        sites.wait_until(lambda: sites.step("a") >= 50)
        sites.running["b"].terminate()
        sites.wait(code=143)
        resume()
        sites.wait_until(lambda: sites.step("a") >= 200)
        sites.kill("a")
        del sites.running["a"]
        sites.wait(code=1)
        assert "error: site 0 (127.0.0.1) has disconnected" in sites.log("b") + sites.log("c")
        resume()
        sites.wait()
        assert all("not proved their identity" not in sites.log(name) for name in "abc")
    assert simulate(data, tmp_path / "simulated", *settings) == 0
    assert_same_run(tmp_path / "simulated", tmp_path, "abc")


@pytest.mark.parametrize("agents", [[1, 2], [2, 2]], ids=["coordinator", "site file"])
def test_a_changed_number_of_agents_is_reported_for_this_site(agents):
    entries = [Entry(name, None, None) for name in "ab"]
    connection = _connection.Connection(entries, agents, site=1, key=b"")
    with pytest.raises(ValueError, match=r"--agents=1 at b, but it is now 2. Pass --agents=1"):
        run_identity.check_agents([{"facts": {"agents": 1}}] * 2, connection)
