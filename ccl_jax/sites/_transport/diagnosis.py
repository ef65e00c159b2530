"""Tests the connections of a site, and explains why one fails.

gRPC reports every failure as "unavailable", so the TLS handshake is repeated here with `ssl`.
"""

import contextlib
import socket
import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path

from cryptography import x509

from ccl_jax.sites._transport import identity, node, site_file
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.proxy import LoginError, Proxy, ProxyError, reason_of
from ccl_jax.sites._transport.site_file import Entry

_TIMEOUT_SECONDS = 5

# An HTTP/2 client starts with this preface and its settings. The server answers with a SETTINGS frame.
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


def explain(site: Node, neighbor: int) -> str:
    """Returns the likely reason why there is no connection to a neighbour, and the remedy."""
    own, other = site.entries[site.site], site.entries[neighbor]
    if problem := identity.validity_problem(other.name, other.certificate):
        return problem
    if other.name in site.busy_times:
        return (
            f"This site was started twice: {other.name} is already connected to another process with "
            "the same name. Stop one of them, or check --name."
        )
    dials = node.dials(site.entries, site.site, neighbor)
    if site.login_error is not None and site.proxy_for(other) is not None:
        return str(site.login_error)
    if other.address is not None:
        try:
            if problem := _handshake_problem(own, site.key, other, site.proxy_for(other)):
                return problem
        except ProxyError as error:
            if dials:
                return str(error)
        except OSError as error:
            if dials:
                return (
                    f"{other.name} is unreachable at {other.address} ({_reason(error)}). Check that it "
                    "is running, and that its firewall allows this port from here."
                )
    if dials:
        return (
            f"{other.name} is reachable, but has not completed the handshake. Check that it uses the "
            "same version of ccl_jax and the same site file."
        )
    return (
        f"{other.name} has not connected to {own.address}. Check that it is running with the same "
        "site file, and that the firewall here allows this port from there."
    )


def check_proxy(site: Node, has_begun: bool = False) -> None:
    """Raises ValueError if the site's proxy is unreachable, or refuses to connect it to a neighbour.

    Work that `has_begun` waits for its proxy, as for a neighbour, unless the login is rejected.
    """
    if site.proxy is None:
        return
    dialed = [site.entries[x] for x in site.board.links if node.dials(site.entries, site.site, x)]
    if not dialed and not has_begun:
        raise ValueError(
            "--proxy has no effect, because the neighbours dial this site. If it cannot accept "
            "connections, remove its address from the site file at all sites. Otherwise remove --proxy."
        )
    for other in filter(site.proxy_for, dialed):
        try:
            site.proxy.tunnel(other.address or "", _TIMEOUT_SECONDS).close()
        except ProxyError as error:
            if isinstance(error, LoginError) or not has_begun:
                raise ValueError(str(error)) from None
        except OSError:  # The neighbour may start later.
            continue


@contextlib.contextmanager
def _key_file(key: bytes, certificate: x509.Certificate) -> Iterator[Path]:
    """Writes a key and its certificate to a private temporary file, because `ssl` only reads files."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "identity.pem"
        path.write_bytes(key + b"\n" + identity.to_pem(certificate))
        yield path


def second_process(site: Node) -> str | None:
    """Returns a problem if another process answers at this site's own address.

    Many routers do not allow such a call, so no answer is no problem.
    """
    own = site.entries[site.site]
    if own.address is None:
        return None
    session = site.dial(own, Link(own.name), _TIMEOUT_SECONDS)
    if session.instance in (0, site.board.instance):
        return None
    return (
        f"This site was started twice: another process named {own.name} answers at {own.address}. "
        "Stop one of them, or check --name."
    )


def _handshake_problem(own: Entry, key: bytes, other: Entry, proxy: Proxy | None) -> str | None:
    """Returns what is wrong with the certificates; raises OSError if nothing answers."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # The certificate is compared below, and this connection carries no data.
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with _key_file(key, own.certificate) as path:
        context.load_cert_chain(path)
    with _connect(other.address or "", proxy) as connection:
        try:
            stream = context.wrap_socket(connection)
        except TimeoutError:
            return (
                f"{other.name} does not answer at {other.address}, although that port is open. Check "
                "whether its process or machine is frozen, and that the address is correct."
            )
        except OSError as error:
            return (
                f"The program at {other.address} is not a site ({_reason(error)}). Check the address "
                f"of {other.name} in the site file."
            )
        with stream:
            presented = x509.load_der_x509_certificate(stream.getpeercert(binary_form=True) or b"")
            if presented != other.certificate:
                return (
                    f"{other.address} presents the wrong certificate: its fingerprint is "
                    f"{identity.fingerprint(presented)}, but the site file has "
                    f"{identity.fingerprint(other.certificate)} for {other.name}. Check the address, "
                    "and use the current site file at all sites."
                )
            with contextlib.suppress(OSError):
                stream.sendall(_PREFACE)
                if stream.recv(1):
                    return None
    return (
        f"{other.name} rejects the certificate of {own.name}. Use the current site file and the same "
        "graph at all sites."
    )


def _connect(address: str, proxy: Proxy | None) -> socket.socket:
    if proxy is not None:
        return proxy.tunnel(address, _TIMEOUT_SECONDS)
    return socket.create_connection(site_file.split_address(address), _TIMEOUT_SECONDS)


def _reason(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {_TIMEOUT_SECONDS} seconds"
    return reason_of(error)
