"""Connections through buffering relays and HTTP proxies."""

import base64
import contextlib
import math
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest

from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import diagnosis, node, proxy
from experiments import site as site_command
from experiments.benchmark import separate_hosts
from tests.sites.test_connections import Sites, in_threads, is_connected, swap, wait_until
from tests.support import digits_of_sites, real_sites
from tests.support.real_sites import Proxy, free_addresses

PASSWORD, ENCODED_PASSWORD = "s3cret@x/y", "s3cret%40x%2Fy"
PASSWORD_HASH = "$apr1$cclsalt$DsQRGc/aNePGq9DtK7qxW/"  # From `openssl passwd -apr1`.
AUTHENTICATOR = Path("/usr/lib/squid/basic_ncsa_auth")


@contextlib.contextmanager
def relayed(bytes_per_second):
    sites = Sites()
    with Proxy(sites.entries[1].address, bytes_per_second) as relay:
        entries = sites.changed(1, address=relay.address)
        second = sites.node(1, entries, listen=sites.entries[1].address)
        with second, sites.node(0, entries) as first:
            yield relay, (first, second)


def exchange(nodes, size):
    values = np.random.default_rng(0).integers(256, size=size, dtype=np.uint8)
    for received in in_threads(*(lambda x=x: swap(x, values) for x in nodes)):
        np.testing.assert_array_equal(received, values)


def test_a_slow_link_behind_a_relay_stays_connected(monkeypatch):
    # The message takes twice as long as the silence after which a connection is dead.
    monkeypatch.setattr(node, "BEAT_SECONDS", 0.2)
    with relayed(100_000) as (relay, nodes):
        exchange(nodes, 500_000)
        assert relay.connections == 1


@pytest.mark.slow
def test_a_link_stays_connected_at_a_few_kilobytes_per_second():
    with relayed(4_000) as (relay, nodes):
        exchange(nodes, 300_000)
        assert relay.connections == 1


@pytest.mark.slow_except("0.2")
@pytest.mark.parametrize("beat_seconds", [0.2, node.BEAT_SECONDS])
def test_both_ends_notice_a_cut_behind_a_relay_in_the_middle_of_a_message(
    beat_seconds, monkeypatch
):
    monkeypatch.setattr(node, "BEAT_SECONDS", beat_seconds)
    with relayed(math.inf) as (relay, nodes):

        def cut_and_mend():
            wait_until(lambda: len(relay.recorded) > 1_000_000)
            relay.is_cut, began = True, time.monotonic()
            while any(map(is_connected, nodes)):
                time.sleep(0.05)
            relay.is_cut = False
            return time.monotonic() - began

        # The message is larger than the buffers of the sockets, so both ends are blocked in a write.
        seconds, _ = in_threads(cut_and_mend, lambda: exchange(nodes, 30_000_000))
    assert relay.connections > 1 and seconds < 13 * beat_seconds + 3


@contextlib.contextmanager
def running_squid(address, destination, prefix=()):
    """Yields the access log of Squid, which requires a password and refuses the port 9."""
    if shutil.which("squid") is None or not AUTHENTICATOR.exists():
        pytest.skip("needs Debian's squid")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o777)  # Squid drops the privileges of root.
        (folder / "passwords").write_text(f"anna:{PASSWORD_HASH}\n")
        (folder / "squid.conf").write_text(
            f"""
            http_port {address}
            auth_param basic program {AUTHENTICATOR} {folder}/passwords
            acl known proxy_auth REQUIRED
            acl discard port 9
            acl local dst {destination}
            http_access deny discard
            http_access allow known local
            pid_filename none
            access_log stdio:{folder}/access.log
            cache_log {folder}/cache.log
            cache deny all
            pinger_enable off
            visible_hostname localhost
            dns_nameservers 127.0.0.1
            shutdown_lifetime 0 seconds
            """
        )
        log = folder / "cache.log"
        with subprocess.Popen([*prefix, "squid", "-N", "-f", folder / "squid.conf"]) as process:
            try:
                wait_until(lambda: log.exists() and "Accepting HTTP" in log.read_text())
                yield folder / "access.log"
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def squid():
    (address,) = free_addresses(1)
    with running_squid(address, "127.0.0.1") as log:
        yield address, log


@pytest.mark.slow
@pytest.mark.skipif(not separate_hosts.is_supported(), reason="needs network namespaces")
def test_a_site_without_a_direct_route_trains_through_squid_and_survives_a_cut(digits, tmp_path):
    data = digits("ab")
    with (
        separate_hosts.Network(3, round_trip_ms=20) as network,
        real_sites.Processes(tmp_path) as sites,
    ):
        a, b, gateway = network.hosts
        a.allowed, gateway.allowed = {(gateway.address, 9911)}, {(b.address, 3128)}
        real_sites.write_site_file(tmp_path, "ab", [f"{a.address}:9911", None])
        flags = {"a": [], "b": [f"--proxy=http://anna:{ENCODED_PASSWORD}@{gateway.address}:3128"]}
        # Squid refuses to run as root, and the host's namespace has no other user.
        as_nobody = [*gateway.prefix, "unshare", "--map-user=65534", "--map-group=65534"]
        with running_squid(f"{gateway.address}:3128", a.address, as_nobody) as access_log:
            for name, host in (("a", a), ("b", b)):
                own = [
                    *real_sites.trusting_flags_of(name, data, tmp_path),
                    *flags[name],
                    "--epochs=30",
                ]
                sites.start(
                    name, [*digits_of_sites.COMMON, digits_of_sites.GOSSIP, *own], host.prefix
                )
            sites.wait_until(lambda: b.bytes_sent > 100_000, 300)
            log = tmp_path / "b/site.log"
            before, b.is_cut, began = log.read_text().count("Disconnected"), True, time.monotonic()
            sites.wait_until(lambda: log.read_text().count("Disconnected") > before, 60)
            seconds, b.is_cut = time.monotonic() - began, False
            sites.wait(300)
            assert largest_tunnel(access_log, f"{a.address}:9911") > 50_000
    assert seconds < 30
    assert all(RunDirectory(tmp_path / name).summary()["complete"] for name in "ab")
    assert not [x for x in tmp_path.rglob("*") if x.is_file() and b"s3cret" in x.read_bytes()]


def test_a_site_trains_through_squid_and_its_password_is_written_nowhere(
    squid, digits, tmp_path, monkeypatch, capsys
):
    monkeypatch.delenv("no_proxy", raising=False)
    data, (address,) = digits("ab"), free_addresses(1)
    real_sites.write_site_file(tmp_path, "ab", [address, None])
    a, b = (
        [
            *digits_of_sites.COMMON,
            digits_of_sites.GOSSIP,
            "--epochs=1",
            *real_sites.trusting_flags_of(x, data, tmp_path),
        ]
        for x in "ab"
    )
    flag = f"--proxy=http://anna:{ENCODED_PASSWORD}@{squid[0]}"
    # If the second site failed, the first one would wait for it forever.
    diagnosis.check_proxy(Sites().node(0, proxy=proxy.parse(flag.partition("=")[2])))
    monkeypatch.setattr(sys, "argv", ["site", *b, flag])
    real_sites.run_in_threads([a, [*b, flag]])
    # The tunnel has carried the models, so the site has not dialled directly.
    wait_until(lambda: largest_tunnel(squid[1], address) > 10_000)

    secrets = [b"s3cret", base64.b64encode(f"anna:{PASSWORD}".encode())]
    texts = [file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()]
    texts += [text.encode() for text in capsys.readouterr()]
    assert any(b"anna:***@" in text for text in texts)
    assert not [text for text in texts for secret in secrets if secret in text]
    assert site_command.main(["site", *b]) == 2
    assert "Pass --proxy again with the password" in capsys.readouterr().err


def largest_tunnel(log, address):
    lines = [line.split() for line in log.read_text().splitlines() if f"CONNECT {address}" in line]
    return max((int(words[4]) for words in lines), default=0)


@pytest.mark.parametrize(
    ("credentials", "target", "message"),
    [
        ("", None, "requires a user name and password"),
        ("anna:wrong@", None, "rejects the user name and password"),
        (f"anna:{ENCODED_PASSWORD}@", "127.0.0.1:9", r"refuses a connection .* status 403"),
    ],
)
def test_a_refusing_proxy_is_explained(credentials, target, message, squid):
    sites = Sites()
    entries = sites.changed(1, address=target or sites.entries[1].address)
    site = sites.node(0, entries, proxy=proxy.parse(f"http://{credentials}{squid[0]}"))
    with pytest.raises(ValueError, match=message) as error:
        diagnosis.check_proxy(site)
    assert diagnosis.explain(site, 1) == str(error.value)


def test_a_neighbour_that_has_not_started_is_no_fault_of_the_proxy(squid):
    site = Sites().node(0, proxy=proxy.parse(f"http://anna:{ENCODED_PASSWORD}@{squid[0]}/"))
    diagnosis.check_proxy(site)
    assert "b is unreachable" in diagnosis.explain(site, 1)


@pytest.mark.parametrize("flag", ["--proxy=", "--key=", ""])
def test_the_command_accepts_a_url_and_no_error_repeats_its_password(flag, tmp_path, capsys):
    words = [f"{flag}http://anna:{ENCODED_PASSWORD}@127.0.0.1:3128", f"--workdir={tmp_path}"]
    assert site_command.main(["site", *words]) == 2
    error = capsys.readouterr().err
    assert "s3cret" not in error and ("--proxy requires --sites" in error) == (flag == "--proxy=")


def test_an_unreachable_or_unused_proxy_is_refused():
    sites, (address,) = Sites(), free_addresses(1)
    closed = proxy.parse(f"http://{address}")
    with pytest.raises(ValueError, match=f"The proxy at {address} is unreachable"):
        diagnosis.check_proxy(sites.node(0, proxy=closed))
    with pytest.raises(ValueError, match="has no effect, because the neighbours dial this site"):
        diagnosis.check_proxy(sites.node(1, proxy=closed))


@pytest.mark.parametrize(
    "url",
    [
        "a:s3cret@h:1",
        "https://a:s3cret@h",
        "http://a:s3cret/x@h:1",
        "http://a:s3cret@h:x",
        "",
        3128,
    ],
)
def test_the_error_for_an_invalid_url_does_not_repeat_it(url):
    with pytest.raises(ValueError, match="not the URL of an HTTP proxy") as error:
        proxy.parse(url)
    assert "s3cret" not in str(error.value) and error.value.__context__ is None
