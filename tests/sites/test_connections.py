"""Nodes on 127.0.0.1: authentication, reconnection, and the diagnosis of failures."""

import concurrent.futures
import contextlib
import threading
import time

import grpc
import networkx as nx
import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames, identity
from ccl_jax.sites._transport.board import Board
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites._transport.session import Log
from ccl_jax.sites._transport.site_file import Entry
from ccl_jax.sites.driver import call as calls
from ccl_jax.sites.driver import rehearsal
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.points import Offer
from ccl_jax.sites.driver.run_identity import OwnData
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step import sums
from tests.support.real_sites import Proxy, free_addresses

pytestmark = pytest.mark.usefixtures("quick_redial")

METHOD = "/ccl_jax.Sites2/Link"
PUBLIC_ONLY = Disclosure("sum", [], [])


class Sites:
    """The keys and entries of the sites a, b, ... on a chain. Calls need a `folder`."""

    def __init__(self, count=2, folder=None):
        names = "abcdefgh"[:count]
        self.keys, certificates = zip(*(identity.create(name, 1) for name in names), strict=True)
        self.entries = list(map(Entry, names, free_addresses(count), certificates))
        self.graph, self.notes, self.folder = nx.path_graph(count), [], folder

    def changed(self, site, **fields):
        return [x._replace(**fields) if k == site else x for k, x in enumerate(self.entries)]

    def node(self, site, entries=None, key=None, listen=None, proxy=None):
        """Returns a node whose links have opened the same channel as those of all others."""
        links = {other: Link(self.entries[other].name) for other in self.graph[site]}
        for link in links.values():
            link.open(1)
        board, log = Board(site, links, lambda row: True), Log(lambda _: None, self.notes.append)
        return Node(
            entries or self.entries, site, key or self.keys[site], board, log, listen, proxy
        )

    def call(self, site, settings=None, **options):
        connection, directory = self._place(site, **options)
        own = OwnData("", {"site": site}, connection, directory)
        described = ("sum x", settings or {}, own, PUBLIC_ONLY)
        return calls.Call(connection, directory.path, SiteLog(None), self.graph, *described)

    def check(self, site, seconds=0.3, settings=None, **options):
        """Returns the findings of --check without data."""
        place = self._place(site, patience_seconds=seconds, **options)
        return rehearsal.check(*place, self.graph, settings or {}, None, PUBLIC_ONLY, None)

    def _place(self, site, entries=None, key=None, **options):
        ledger = self.folder / f"{site}.jsonl"
        connection = Connection(
            entries or self.entries, site, key or self.keys[site], ledger, **options
        )
        return connection, RunDirectory(self.folder / str(site))


def swap(node, values):
    """Sends an array to the only neighbour, and returns that of the neighbour."""
    (link,), format = node.board.links.values(), Arrays((Spec.of(values),))
    deadline = time.monotonic() + 200

    def wait():
        assert time.monotonic() < deadline

    link.send("x", format, [values], Protection.PUBLIC, consents=False)
    return link.receive("x", format, wait)[0]


def is_connected(node):
    return bool(node.board.own.links)


def meet(call):
    """Returns the roster of a call's first meeting."""
    group = Group(call)
    with call.connected():
        group.meet(Offer())
    return group.entries()


def in_threads(*functions):
    with concurrent.futures.ThreadPoolExecutor(len(functions)) as pool:
        futures = [pool.submit(function) for function in functions]
        return [future.result() for future in futures]


def wait_until(condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_dropped_connections_lose_nothing_and_the_cable_shows_no_content():
    sites, secret = Sites(), np.frombuffer(b"patient record 1" * 200, np.uint8)
    with Proxy(sites.entries[1].address) as proxy:
        entries = sites.changed(1, address=proxy.address)
        first, second = (
            sites.node(0, entries),
            sites.node(1, entries, listen=sites.entries[1].address),
        )

        def talk(node):
            for step in range(40):
                if node is first and step in (10, 25):
                    proxy.drop_connections()
                assert swap(node, np.append(secret, np.uint8(step)))[-1] == step

        with first, second:
            in_threads(lambda: talk(first), lambda: talk(second))
    assert proxy.connections >= 3
    assert len(proxy.recorded) > 80 * len(secret)
    assert b"patient record" not in proxy.recorded


def test_a_site_that_only_dials_out_forwards_the_roster(tmp_path):
    sites = Sites(3, tmp_path)
    entries = sites.changed(1, address=None)
    rosters = in_threads(*(lambda k=k: meet(sites.call(k, entries=entries)) for k in range(3)))
    assert [entry["facts"] for entry in rosters[0]] == [{"site": k} for k in range(3)]
    assert rosters == [rosters[0]] * 3


def test_neighbours_without_any_address_are_refused():
    sites = Sites()
    with pytest.raises(ValueError, match="a and b both have no address"):
        sites.node(0, [entry._replace(address=None) for entry in sites.entries])


def test_only_neighbours_with_their_certificates_are_answered():
    sites = Sites(3)
    server, options = sites.entries[2], [("grpc.ssl_target_name_override", identity.TLS_NAME)]
    root = identity.to_pem(server.certificate)

    def first_frame(channel):
        with channel, contextlib.suppress(grpc.RpcError):
            return next(channel.stream_stream(METHOD)(iter([]), timeout=10))

    def with_tls(key=None, certificate=None):
        chain = certificate and identity.to_pem(certificate)
        credentials = grpc.ssl_channel_credentials(root, key, chain)
        return first_frame(grpc.secure_channel(server.address, credentials, options))

    with sites.node(2) as node:
        hello = frames.encode(frames.Kind.HELLO, node.board.instance)
        assert with_tls(sites.keys[1], sites.entries[1].certificate) == hello
        assert first_frame(grpc.insecure_channel(server.address)) is None
        assert with_tls() is None
        assert with_tls(*identity.create("b", 1)) is None  # The right name with another key.
        assert with_tls(sites.keys[0], sites.entries[0].certificate) is None  # Not a neighbour.


def certificate_for(key, subject, issuer, issuer_key):
    """A certificate like those of `identity.create`, with any subject and issuer."""
    _, model = identity.create("model", 1)
    key, issuer_key = (serialization.load_pem_private_key(x, None) for x in (key, issuer_key))
    times = (model.not_valid_before_utc, model.not_valid_after_utc)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, *times)
    for extension in model.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    return builder.sign(issuer_key, hashes.SHA256())


def call(server, key, certificate, sent):
    """Sends frames to a site, and returns its answers."""
    credentials = grpc.ssl_channel_credentials(
        identity.to_pem(server.certificate), key, identity.to_pem(certificate)
    )
    options = [("grpc.ssl_target_name_override", identity.TLS_NAME)]
    with grpc.secure_channel(server.address, credentials, options) as channel:
        return list(channel.stream_stream(METHOD)(iter(sent), timeout=10))


def test_a_certificate_that_a_listed_site_has_signed_is_refused():
    sites, (key, own) = Sites(), identity.create("guest", 1)
    issuer = sites.entries[0].certificate.subject
    signed = certificate_for(key, own.subject, issuer, sites.keys[0])
    with sites.node(1) as node, pytest.raises(grpc.RpcError) as refusal:
        call(sites.entries[1], key, signed, [])
    assert refusal.value.code() == grpc.StatusCode.PERMISSION_DENIED
    (warning,) = sites.notes
    assert "not in the site file" in warning and identity.fingerprint(signed) in warning
    assert node.board.links[0].bytes_sent == 0


def test_the_sender_of_an_oversized_frame_is_named():
    sites = Sites()
    with sites.node(1):
        call(sites.entries[1], sites.keys[0], sites.entries[0].certificate, [bytes(5 << 20)])
    assert "a sent a frame of 5,242,880 bytes" in sites.notes[0]


def test_keys_that_were_created_with_one_name_work_unless_their_subjects_are_equal():
    sites = Sites()
    key, certificate = identity.create("a", 1)
    entries = sites.changed(1, certificate=certificate)
    with sites.node(1, entries, key), sites.node(0, entries) as first:
        wait_until(lambda: is_connected(first))
    subject = entries[0].certificate.subject  # As in the certificates of earlier releases.
    entries = sites.changed(1, certificate=certificate_for(key, subject, subject, key))
    with pytest.raises(ValueError, match="b and a were created with the same --name"):
        sites.node(1, entries, key)


def test_checks_at_all_sites_pass(tmp_path):
    sites = Sites(folder=tmp_path)
    for findings in in_threads(*(lambda k=k: sites.check(k, 20) for k in range(2))):
        assert findings.problems == {"a": None, "b": None} and findings.refusal is None


def test_a_check_names_an_unreachable_site(tmp_path):
    sites = Sites(folder=tmp_path)
    assert "b is unreachable at 127.0.0.1" in sites.check(0).problems["b"]
    assert "a has not connected to 127.0.0.1" in sites.check(1).problems["a"]


def test_a_check_names_a_wrong_certificate_at_both_ends(tmp_path):
    sites = Sites(folder=tmp_path)
    key, certificate = identity.create("b", 1)
    renewed = sites.changed(1, certificate=certificate)
    with sites.node(1, renewed, key):
        assert "presents the wrong certificate" in sites.check(0).problems["b"]
    with sites.node(0):
        problem = sites.check(1, entries=renewed, key=key).problems["a"]
    assert problem.startswith("a rejects the certificate of b")


def test_an_expired_certificate_is_refused_and_named(tmp_path):
    sites = Sites(folder=tmp_path)
    key, certificate = identity.create("b", -1)
    entries = sites.changed(1, certificate=certificate)
    with sites.node(1, entries, key):
        assert "The certificate of b expired on" in sites.check(0, entries=entries).problems["b"]


def test_a_check_names_different_settings_and_does_not_disturb_the_other_site(tmp_path):
    sites = Sites(folder=tmp_path)

    def check_and_start():
        findings = sites.check(0, 20, {"lr": 0.2})
        meet(sites.call(0, {"lr": 0.1}))
        return findings

    findings, roster = in_threads(check_and_start, lambda: meet(sites.call(1, {"lr": 0.1})))
    assert "lr is 0.2 at a and 0.1 at b" in findings.refusal and len(roster) == 2


def test_all_sites_report_all_differences_at_their_first_meeting(tmp_path):
    sites = Sites(3, tmp_path)
    settings = [{"lr": 0.2, "epochs": 3}, {"lr": 0.1, "epochs": 3}, {"lr": 0.1, "epochs": 4}]

    def refuse(site):
        expected = r"lr is 0.2 at a and 0.1 at b, c; epochs is 3 at a, b and 4 at c"
        with pytest.raises(ValueError, match=expected):
            meet(sites.call(site, settings[site]))

    in_threads(*(lambda k=k: refuse(k) for k in range(3)))


def test_a_site_that_is_started_twice_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr(calls, "_DUPLICATE_SECONDS", 0)
    sites = Sites(folder=tmp_path)
    with sites.node(1), sites.node(0) as first:
        wait_until(lambda: len(first.board.reachable()) == 2)
        connection = first.board.links[1].connection
        with pytest.raises(ValueError, match=r"a cannot listen on .* started twice"):
            sites.check(0)
        (elsewhere,) = free_addresses(1)  # As if on another machine.
        problems = sites.check(0, 20, listen=elsewhere).problems
        assert all("This site was started twice" in problem for problem in problems.values())
        with pytest.raises(ValueError, match="twice"):
            meet(sites.call(0, listen=elsewhere))
        assert first.board.links[1].connection is connection


def work_together(sites, work, **options):
    """Repeats `work(group)` after each meeting; returns each site's result or connection error."""
    have_ended = threading.Barrier(len(sites.graph), timeout=30)

    def run(site):
        group = Group(call := sites.call(site, **options))

        def begin_and_work(offers):
            call.begin(call.roster or group.entries())
            return work(group)

        try:
            with call.connected():
                result, _ = group.complete(Offer, begin_and_work, [])
                have_ended.wait()  # The others may still need this site's messages.
                return result
        except (ConnectionError, calls.Unfit) as error:
            have_ended.wait()
            return error

    return in_threads(*(lambda k=k: run(k) for k in sites.graph))


def count_members(group, own=1.0):
    return int(sums.total(group, "x", [np.float32([own])], Protection.PUBLIC)[0][0])


@pytest.mark.parametrize("min_sites", [None, 2])
def test_the_sender_of_a_non_finite_value_is_named(min_sites, tmp_path):
    sites = Sites(3, tmp_path)

    def work(group):
        return count_members(group, np.nan if group.site == 2 else 1)

    results = work_together(sites, work, min_sites=min_sites)
    if min_sites:
        assert results[:2] == [2, 2]
    for error in results[2 if min_sites else 0 :]:
        assert isinstance(error, ConnectionError)
        assert "c sent a non-finite value in 'x'" in str(error)


def test_a_sum_is_repeated_if_a_site_is_lost_during_it(tmp_path):
    sites = Sites(5, tmp_path)
    sites.graph = nx.cycle_graph(5)

    def work(group):
        if group.site == 1:
            raise calls.Unfit  # Like a crash, this tells nobody.
        return count_members(group)

    results = work_together(sites, work, min_sites=3, patience_seconds=0.2)
    assert results[:1] + results[2:] == [4] * 4


def test_a_refusing_site_does_not_wait_for_a_neighbor_that_another_has_told(tmp_path):
    sites = Sites(3, tmp_path)
    sites.graph = nx.cycle_graph(3)
    (unreachable,) = free_addresses(1)

    def refuse():
        call = sites.call(0, entries=sites.changed(2, address=unreachable))
        with pytest.raises(ValueError, match="No"), call.connected():
            wait_until(lambda: len(call.board.reachable()) == 3)
            raise Refusal("No.")

    def hear(site):
        with pytest.raises(ValueError, match="a has refused to continue: No"):
            meet(sites.call(site, entries=sites.changed(0, address=unreachable)))

    began = time.monotonic()
    in_threads(refuse, lambda: hear(1), lambda: hear(2))
    assert time.monotonic() - began < calls.FAREWELL_SECONDS / 2


def test_the_patience_begins_when_a_site_connects(tmp_path):
    call = Sites(2, tmp_path).call(0)
    time.sleep(2)  # The site compiles its step.
    with call.connected():
        assert not call.links[1].outages.exceed(2)


@pytest.mark.parametrize("megabytes", [10, pytest.param(500, marks=pytest.mark.slow)])
def test_large_messages_arrive(megabytes):
    sites = Sites()
    values = np.arange(megabytes * 250_000, dtype=np.int32)
    with sites.node(0) as first, sites.node(1) as second:
        one, other = in_threads(lambda: swap(first, values), lambda: swap(second, -values))
    assert (one == -values).all() and (other == values).all()
