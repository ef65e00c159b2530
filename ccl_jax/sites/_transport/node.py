"""One site's gRPC server and clients, which keep a connection to each neighbour.

Each edge has one bidirectional stream of raw frames, protected by mutual TLS. There is no code path
without TLS. Of two neighbours, the one that comes first in the site file dials, unless the other one has
no address.
"""

import concurrent.futures
import contextlib
import ipaddress
import itertools
import os
import socket
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Self

# gRPC would print a line for every failed handshake. `diagnosis` explains failures instead.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

import grpc

from ccl_jax.sites._transport import identity, site_file
from ccl_jax.sites._transport.board import Board
from ccl_jax.sites._transport.frames import MAX_FRAME_BYTES, Refused
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.proxy import LoginError, Proxy
from ccl_jax.sites._transport.session import BEAT_SECONDS, Log, Session
from ccl_jax.sites._transport.site_file import Entry

_SERVICE, _METHOD = "ccl_jax.Sites2", "Link"

_REDIAL_SECONDS = 1.0

_OPTIONS = (
    # `Session.beat` detects a dead connection. These limits only release a socket that is stuck, and
    # the answer to a ping may take any time.
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 60_000),
    ("grpc.http2.ping_timeout_ms", 2**31 - 1),
    ("grpc.max_connection_idle_ms", 60_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    # Without this, a second process could listen on the same port.
    ("grpc.so_reuseport", 0),
    ("grpc.enable_retries", 0),
    # gRPC does not tell a server why it dropped a call, so `frames` enforces the lower, real limit.
    ("grpc.max_receive_message_length", 16 * MAX_FRAME_BYTES),
    ("grpc.service_config_disable_resolution", 1),
    # Each attempt opens a new connection, instead of sharing the backoff of the failed one.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.ssl_target_name_override", identity.TLS_NAME),
)


def dials(entries: Sequence[Entry], site: int, neighbor: int) -> bool:
    """Whether `site` opens the connection to `neighbor`."""
    if entries[neighbor].address is None:
        return False
    return site < neighbor or entries[site].address is None


class Node(contextlib.AbstractContextManager["Node"]):
    """Listens and dials while the context is open.

    Args:
      entries: All sites.
      site: The number of this site.
      key: Its private key in PEM format.
      board: Its board, with a link for each neighbour.
      log: Receives the notes on connections.
      listen: The HOST:PORT to listen on. The default is the port of its address, on all interfaces.
      proxy: The proxy through which it dials. Proxies in environment variables are ignored.

    Attributes:
      login_error: Set once the proxy has rejected the login, which is then never repeated.
      busy_times: By neighbour, the first and the last `time.monotonic` at which it has refused this
        process, because it is connected to another one of this site.

    Raises:
      ValueError: If neither end of an edge has an address, if TLS cannot tell two certificates apart,
        or if the port is in use.
    """

    def __init__(
        self,
        entries: Sequence[Entry],
        site: int,
        key: bytes,
        board: Board,
        log: Log,
        listen: str | None = None,
        proxy: Proxy | None = None,
    ) -> None:
        self.entries, self.site, self.key, self.board = entries, site, key, board
        self._log, self._listen, self.proxy = log, listen, proxy
        self.login_error: LoginError | None = None
        self.busy_times: dict[str, tuple[float, float]] = {}
        self._server: grpc.Server | None = None
        self._is_closing = threading.Event()
        self._sessions: set[Session] = set()
        self._channels: set[grpc.Channel] = set()
        for neighbor in board.links:
            if entries[site].address is None and entries[neighbor].address is None:
                raise ValueError(
                    f"The neighbours {entries[site].name} and {entries[neighbor].name} both have no "
                    "address, so neither can connect to the other. Add an address for one of them to "
                    "the site file, or change the graph."
                )
        if entries[site].address is not None:
            _check_subjects(self._trusted())

    def __enter__(self) -> Self:
        if self.entries[self.site].address is not None:
            self._server = self._serve()
        for neighbor in self.board.links:
            if dials(self.entries, self.site, neighbor):
                threading.Thread(target=self._keep_dialing, args=(neighbor,), daemon=True).start()
        return self

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        self._is_closing.set()
        sessions = list(self._sessions)
        for session in sessions:
            session.end()
        deadline = time.monotonic() + 3  # For the last control frames.
        for session in sessions:
            session.closed.wait(max(0.0, deadline - time.monotonic()))
        for channel in list(self._channels):
            channel.close()
        if self._server is not None:
            # A write to a dead connection cannot be cancelled, and ends only with its socket.
            self._server.stop(grace=1).wait(timeout=5)

    def proxy_for(self, entry: Entry) -> Proxy | None:
        """Returns the proxy through which a site is dialled, or None if it is dialled directly."""
        is_used = self.proxy and entry.address and self.proxy.is_used_for(entry.address)
        return self.proxy if is_used else None

    def dial(self, entry: Entry, link: Link, timeout_seconds: float | None = None) -> Session:
        """Opens one connection to a site, and returns its session when it has ended or failed."""
        credentials = grpc.ssl_channel_credentials(
            root_certificates=identity.to_pem(entry.certificate),
            private_key=self.key,
            certificate_chain=identity.to_pem(self.entries[self.site].certificate),
        )
        session = self._new_session(link, entry, entry.address or "")
        proxy = self.proxy_for(entry)
        route = proxy.grpc_options if proxy else [("grpc.enable_http_proxy", 0)]
        options = [*_OPTIONS, *route]
        with grpc.secure_channel(f"dns:///{entry.address}", credentials, options) as channel:
            self._channels.add(channel)
            method = channel.stream_stream(f"/{_SERVICE}/{_METHOD}")
            with contextlib.suppress(ValueError):  # The channel was closed by `__exit__`.
                call = method(session.outgoing(), timeout=timeout_seconds)
                self._read(session, link, call, call.cancel)
            self._channels.discard(channel)
        return session

    def _keep_dialing(self, neighbor: int) -> None:
        entry = self.entries[neighbor]
        while not self._is_closing.is_set() and not (self.login_error and self.proxy_for(entry)):
            self.dial(entry, self.board.links[neighbor])
            self._is_closing.wait(_REDIAL_SECONDS)

    def _trusted(self) -> list[Entry]:
        # A site accepts its own certificate, so that a check can find a second process with its name.
        return [self.entries[site] for site in (self.site, *self.board.links)]

    def _serve(self) -> grpc.Server:
        own, trusted = self.entries[self.site], self._trusted()
        credentials = grpc.ssl_server_credentials(
            [(self.key, identity.to_pem(own.certificate))],
            root_certificates=b"".join(identity.to_pem(entry.certificate) for entry in trusted),
            require_client_auth=True,
        )
        methods = {_METHOD: grpc.stream_stream_rpc_method_handler(self._accept)}
        streams = 4 * len(trusted)  # Dead connections may linger next to new ones.
        server = grpc.server(
            concurrent.futures.ThreadPoolExecutor(streams),
            [grpc.method_handlers_generic_handler(_SERVICE, methods)],
            options=_OPTIONS,
            maximum_concurrent_rpcs=streams,
        )
        address = self._listen or _listening_address(own.address or "")
        try:
            server.add_secure_port(address, credentials)
        except RuntimeError:
            raise ValueError(
                f"{own.name} cannot listen on {address}. If this site was started twice, stop the other "
                "process. Otherwise free the port, or change this site's address in the site file at "
                "all sites. If that address is forwarded to another local port, pass the local one as "
                "--listen=HOST:PORT."
            ) from None
        server.start()
        return server

    def _accept(self, frames: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        (pem,) = context.auth_context()["x509_pem_cert"]
        certificate = identity.from_pem(pem.decode())
        # TLS also accepts any certificate that was signed with the key of a trusted one.
        callers = [entry for entry in self._trusted() if entry.certificate == certificate]
        if not callers:
            self._log.warn(
                "warning: Refused a caller whose certificate is not in the site file "
                f"(fingerprint {identity.fingerprint(certificate)})."
            )
            context.abort(
                grpc.StatusCode.PERMISSION_DENIED, "The certificate is not in the site file."
            )
        caller = self.entries.index(callers[0])
        link = self.board.links.get(caller) or Link(callers[0].name)
        session = self._new_session(link, callers[0], urllib.parse.unquote(context.peer()))
        if not context.add_callback(session.close):
            session.close()
        arguments = (session, link, frames, context.cancel)
        threading.Thread(target=self._read, args=arguments, daemon=True).start()
        yield from session.outgoing()

    def _new_session(self, link: Link, entry: Entry, address: str) -> Session:
        peer = f"{address}, fingerprint {identity.fingerprint(entry.certificate)}"
        session = Session(self.board, link, self._log, peer)
        self._sessions.add(session)
        if self._is_closing.is_set():
            session.end()
        return session

    def _read(
        self, session: Session, link: Link, frames: Iterable[bytes], cancel: Callable[[], Any]
    ) -> None:
        threading.Thread(target=_watch, args=(session, cancel), daemon=True).start()
        try:
            for frame in frames:
                session.handle(frame)
                if self.busy_times and session.is_accepted:
                    self.busy_times.pop(link.name, None)
        except grpc.RpcError as error:
            details = (error.details() or "") if isinstance(error, grpc.Call) else ""
            if "larger than max" in details:
                session.reject(Refused(f"a frame above the limit of {MAX_FRAME_BYTES:,} bytes"))
            elif self.proxy is not None and "proxy returned response code 407" in details:
                self.login_error = self.proxy.login_error()
        finally:
            session.close()
            self._sessions.discard(session)
            if session.is_duplicate:
                now = time.monotonic()
                self.busy_times[link.name] = (self.busy_times.get(link.name, (now,))[0], now)


def _watch(session: Session, cancel: Callable[[], Any]) -> None:
    """Cancels the call of a session if its connection is dead."""
    while not session.closed.wait(BEAT_SECONDS):
        if not session.beat():
            session.close()
            cancel()


def _check_subjects(entries: Sequence[Entry]) -> None:
    """TLS finds a trusted certificate by its subject, and would try only one of two equal ones."""
    for one, other in itertools.combinations(entries, 2):
        if one.certificate.subject == other.certificate.subject:
            raise ValueError(
                f"The certificates of {one.name} and {other.name} were created with the same --name, "
                "so TLS cannot tell them apart. Create a new key at one of these sites with "
                "experiments.site_key, and replace its entry in the site file."
            )


def _listening_address(address: str) -> str:
    """All interfaces, because a public address often belongs to a router; only loopback is kept."""
    host, port = site_file.split_address(address)
    with contextlib.suppress(ValueError):
        if host == "localhost" or ipaddress.ip_address(host).is_loopback:
            return address
    return f"[::]:{port}" if socket.has_dualstack_ipv6() else f"0.0.0.0:{port}"
