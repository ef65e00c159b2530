"""Builds the entries of a site file for a run that is started with --coordinator.

Every site creates a key for this run, and sends its certificate and address to process 0, which returns
those of all sites. Process 0 has no special role afterwards. These connections use TLS, but they are
authenticated only if the sites have certificates from an `authority`.
"""

import contextlib
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any, Self

from ccl_jax.sites._transport import authority, diagnosis, frames, identity, site_file
from ccl_jax.sites._transport.site_file import Entry

_MAX_LINE_BYTES = 16 << 20
_HANDSHAKE_SECONDS = 10
_KEY_DAYS = 365


class Rendezvous(contextlib.AbstractContextManager["Rendezvous"]):
    """The connections between process 0 and all other processes.

    Args:
      coordinator: The HOST:PORT of process 0.
      count: The number of processes.
      number: The number of this process.
      timeout_seconds: How long to wait until all processes have connected.
      certificates: This site's certificates, if the sites have an authority.

    Attributes:
      key: The private key that this site has created for the run.
    """

    def __init__(
        self,
        coordinator: str,
        count: int,
        number: int,
        timeout_seconds: float,
        certificates: authority.Certificates | None,
    ) -> None:
        self._coordinator, self._count, self._number = coordinator, count, number
        self._timeout_seconds, self._certificates = timeout_seconds, certificates
        self._deadline = time.monotonic() + timeout_seconds
        self._peers: dict[int, ssl.SSLSocket] = {}
        self.key, self._certificate = identity.create(f"site {number}", _KEY_DAYS)

    def __enter__(self) -> Self:
        try:
            if self._number == 0:
                self._accept_all()
            else:
                self._connect()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for stream in self._peers.values():
            stream.close()

    def entries(self) -> list[Entry]:
        """Returns the names, addresses and certificates of all sites, which must all call this."""
        host = next((stream.getsockname()[0] for stream in self._peers.values()), "127.0.0.1")
        host = host.removeprefix("::ffff:")
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.create_server((host, 0), family=family) as free:
            port = free.getsockname()[1]
        own = {
            "address": f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
            "certificate": identity.to_pem(self._certificate).decode(),
        }
        types: dict[str, type] = {"address": str, "certificate": str}
        entries = []
        for number, site in enumerate(self.exchange(own, lambda x: frames.has_fields(x, types))):
            name = f"site {number} ({site_file.split_address(site['address'])[0]})"
            entries.append(Entry(name, site["address"], identity.from_pem(site["certificate"])))
        return entries

    def exchange(self, value: Any, is_valid: Callable[[Any], bool]) -> list[Any]:
        """Returns the JSON value of every site, which must all call this."""
        if self._number == 0:
            values = [value, *(self._read(number) for number in range(1, self._count))]
            for stream in self._peers.values():
                _write(stream, values)
        else:
            _write(self._peers[0], value)
            values = self._read(0)
        is_complete = isinstance(values, list) and len(values) == self._count
        if not is_complete or not all(map(is_valid, values)):
            raise ValueError(
                "A site sent an invalid description. Use the same version at all sites."
            )
        return values

    def _read(self, number: int) -> Any:
        try:
            return _read(self._peers[number])
        except (OSError, frames.Refused):
            who = f"site {number}" if number else "site 0 or another site"
            raise ValueError(f"{who} has failed. See its error message for the cause.") from None

    def _accept_all(self) -> None:
        port = site_file.split_address(self._coordinator)[1]
        is_dual = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual else socket.AF_INET
        try:
            server = socket.create_server(("", port), family=family, dualstack_ipv6=is_dual)
        except OSError as error:
            raise ConnectionError(
                f"The coordinator cannot be started at {self._coordinator} "
                f"({authority.reason(error)}). Pass another port in --coordinator to all processes, "
                "and check that only one process has --process_id=0."
            ) from None
        context = self._context(ssl.PROTOCOL_TLS_SERVER)
        with server:
            server.settimeout(0.5)
            while len(self._peers) < self._count - 1:
                self._check_deadline()
                # A caller that is refused reports the reason itself.
                with contextlib.suppress(OSError, frames.Refused):
                    connection = server.accept()[0]
                    connection.settimeout(_HANDSHAKE_SECONDS)
                    self._admit(context.wrap_socket(connection, server_side=True))

    def _admit(self, stream: ssl.SSLSocket) -> None:
        with contextlib.ExitStack() as unless_admitted:
            unless_admitted.enter_context(stream)
            caller = _read(stream)
            is_site = self._certificates is None or authority.is_of_site(stream.getpeercert())
            free = [[number, self._count] for number in range(1, self._count)]
            is_admitted = is_site and caller in free and caller[0] not in self._peers
            _write(stream, is_admitted)
            if is_admitted:
                stream.settimeout(None)
                self._peers[caller[0]] = stream
                unless_admitted.pop_all()

    def _connect(self) -> None:
        place = site_file.split_address(self._coordinator)
        while True:
            self._check_deadline()
            try:
                connection = socket.create_connection(place, _HANDSHAKE_SECONDS)
                break
            except OSError:  # Process 0 has not started yet.
                time.sleep(0.2)
        connection.settimeout(self._timeout_seconds)
        try:
            stream = self._context(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection)
            self._peers[0] = stream
            _write(stream, [self._number, self._count])
            is_admitted = _read(stream)
        except (OSError, frames.Refused) as error:
            raise ValueError(self._explain_refusal(error)) from None
        if self._certificates is not None and not authority.is_of_site(stream.getpeercert()):
            raise ValueError("The coordinator has no site certificate. Check --coordinator.")
        if is_admitted is not True:
            raise ValueError(
                f"The coordinator refused --process_id={self._number}. Pass the same --num_processes "
                "and a different --process_id at every site."
            )
        stream.settimeout(None)

    def _explain_refusal(self, error: Exception) -> str:
        reason = authority.reason(error) if isinstance(error, OSError) else "connection closed"
        if self._certificates is None:
            return (
                f"The handshake with the coordinator failed ({reason}). Check --coordinator. If site 0 "
                "uses --certificates, pass it here too."
            )
        return (
            f"The TLS handshake with the coordinator failed ({reason}). Start all sites with "
            "--certificates, using certificates signed by the same authority."
        )

    def _context(self, protocol: int) -> ssl.SSLContext:
        if self._certificates is not None:
            return self._certificates.context(protocol)
        context = ssl.SSLContext(protocol)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with diagnosis.key_file(self.key, self._certificate) as path:
            context.load_cert_chain(path)
        return context

    def _check_deadline(self) -> None:
        if time.monotonic() > self._deadline:
            raise ConnectionError(
                f"Not all processes connected to {self._coordinator} within {self._timeout_seconds} "
                "seconds. Check that all processes were started with the same --coordinator and can "
                "reach it, or increase --join_seconds."
            )


def _write(stream: ssl.SSLSocket, value: Any) -> None:
    stream.sendall(frames.encode_json(value) + b"\n")


def _read(stream: ssl.SSLSocket) -> Any:
    """Reads one line. The peers take turns, so at most one line is under way."""
    with stream.makefile("rb") as file:
        return frames.decode_json(file.readline(_MAX_LINE_BYTES))
