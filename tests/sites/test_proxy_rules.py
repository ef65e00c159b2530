"""The hosts that a site dials through its proxy, and how often it tries a rejected login."""

import contextlib
import http.server
import threading
import time

import pytest

from ccl_jax.sites._transport import diagnosis, node, proxy
from tests.sites.test_connections import Sites, is_connected, wait_until
from tests.support import array_sites
from tests.support.array_sites import Crash, at_all_sites


@contextlib.contextmanager
def refusing_proxy(status):
    """Yields the URL of a proxy that opens no tunnel, and the list of the requested targets."""
    targets = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_CONNECT(self):
            targets.append(self.path)
            self.send_error(status)

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://anna:mistyped@127.0.0.1:{server.server_port}", targets
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def no_exceptions_and_quick_redial(monkeypatch):
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("no_grpc_proxy", raising=False)
    monkeypatch.setattr(node, "_REDIAL_SECONDS", 0.02)


@pytest.mark.parametrize(
    ("variable", "listed", "host", "is_direct"),
    [
        ("no_proxy", "example.org, LOCALHOST", "localhost", True),
        ("no_proxy", "host", "localhost", True),
        ("no_proxy", "127.0.0.0/8", "127.0.0.1", True),
        ("no_grpc_proxy", "127.0.0.1", "127.0.0.1", True),
        ("no_proxy", "localhost,,10.0.0.0/8", "127.0.0.1", False),
    ],
)
def test_the_check_and_the_connection_take_the_same_route(
    variable, listed, host, is_direct, monkeypatch
):
    monkeypatch.setenv(variable, listed)
    sites = Sites()
    address = sites.entries[1].address.replace("127.0.0.1", host)
    with refusing_proxy(403) as (url, targets):
        first = sites.node(0, sites.changed(1, address=address), proxy=proxy.parse(url))
        assert ("status 403" not in diagnosis.explain(first, 1)) == is_direct
        with contextlib.nullcontext() if is_direct else pytest.raises(ValueError, match="403"):
            diagnosis.check_proxy(first)
        with sites.node(1), first:
            wait_until(lambda: is_connected(first) if is_direct else len(targets) > 2)
    assert set(targets) == (set() if is_direct else {address})


def test_a_login_that_is_rejected_during_a_run_is_not_repeated():
    with refusing_proxy(407) as (url, targets), Sites().node(0, proxy=proxy.parse(url)) as site:
        wait_until(lambda: site.login_error)
        time.sleep(10 * node._REDIAL_SECONDS)
        assert "rejects the user name and password" in str(site.login_error)
        assert diagnosis.explain(site, 1) == str(site.login_error)
    assert len(targets) == 1


def test_a_resumed_run_tries_a_mistyped_password_once(folder):
    program = array_sites.classifier()

    def interrupt(site):
        with pytest.raises(Crash):
            array_sites.train(program, folder, site, on_step=array_sites.crash_at(2), patience=1)

    at_all_sites(interrupt)
    with refusing_proxy(407) as (url, targets), pytest.raises(ValueError, match="rejects the user"):
        array_sites.train(program, folder, "a", proxy=url)
    assert len(targets) == 1
