"""Certificates keep others than the sites from joining a run; made by the commands of docs/sites.md."""

import inspect
import re
import socket
import subprocess
from pathlib import Path

import jax
import pytest

from experiments import site
from tests.devices.test_hosts import free_port, start

SUPPORTED = "mtls_cert_file" in inspect.signature(jax.distributed.initialize).parameters
PAGE = (Path(__file__).parents[2] / "docs/sites.md").read_text()

JOIN = """
import sys
from pathlib import Path

from ccl_jax.devices import certificates, hosts

port, me, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
own = certificates.read(Path(folder)) if folder else None
try:
    hosts.join(f"127.0.0.1:{port}", 2, me, sites=True, secured_by=own, timeout_seconds=60)
    print(hosts.exchange(me))
except ValueError as error:
    print(error)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder for each of the sites a, b and c; and in `others` the same of another authority."""
    (commands,) = re.findall(r"((?:^    .*openssl.*\n)(?:^    .*\n)+)", PAGE, re.MULTILINE)
    found = tmp_path_factory.mktemp("certificates")
    (found / "others").mkdir()
    for place in (found, found / "others"):
        subprocess.run(["bash", "-ec", commands], cwd=place, check=True, capture_output=True)
    return found


@pytest.fixture
def coordinator():
    """An address at which nobody but the test listens."""
    with socket.create_server(("127.0.0.1", 0)) as own:
        yield f"--coordinator=127.0.0.1:{own.getsockname()[1]}"


@pytest.mark.slow
@pytest.mark.skipif(not SUPPORTED, reason="needs JAX 0.11.2, which has mutual TLS")
def test_only_sites_with_certificates_of_one_authority_join(folder):
    port = free_port()
    join = lambda me, own: start("-c", JOIN, str(port), str(me), own and str(folder / own))
    first = join(0, "a")
    refused = [join(1, own).communicate(timeout=90)[0] for own in ("", "others/b")]
    assert refused[0].endswith(
        "The coordinator requires a certificate. Pass --certificates=FOLDER.\n"
    )
    assert "with the coordinator failed (unable to get local issuer certificate)" in refused[1]
    ends = [process.communicate(timeout=90) for process in (join(1, "b"), first)]
    assert all(out.endswith("[0, 1]\n") for out, _ in ends), ends


@pytest.mark.skipif(not SUPPORTED, reason="needs JAX 0.11.2, which has mutual TLS")
def test_files_that_others_would_refuse_are_said_at_once(folder, coordinator, capsys):
    key = folder / "c/key.pem"
    key.write_text((folder / "a/key.pem").read_text())
    assert site.main(["site", coordinator, f"--certificates={folder}/c"]) == 2
    assert "cannot be used: key values mismatch" in capsys.readouterr().err
    key.unlink()
    assert site.main(["site", coordinator, f"--certificates={folder}/c"]) == 2
    assert (
        "does not contain key.pem. Set --certificates to a folder with cert.pem, key.pem"
        in capsys.readouterr().err
    )


@pytest.mark.skipif(SUPPORTED, reason="this JAX has mutual TLS")
def test_jax_without_certificates_is_refused_in_one_line(coordinator, capsys):
    assert site.main(["site", coordinator, "--certificates=."]) == 2
    assert capsys.readouterr().err == (
        f"error: JAX {jax.__version__} does not support certificates. Install JAX 0.11.2 or later at "
        "all sites (it requires Python 3.12 or later), or remove --certificates.\n"
    )
