"""Certificates of sites: only their holders can join JAX's coordinator (mutual TLS, since JAX 0.11.2).

Sites connect to it through a port of their own host (`watch.relay`), so certificates are not
checked against host names. They must be signed by the sites' own authority, and have a URI that begins
with `URI`.

A site that is refused would try again until JAX ends it with a stack trace. So this is found out before.
"""

import contextlib
import inspect
import socket
import ssl
import time
from pathlib import Path
from typing import Any, NamedTuple

import jax

URI = "ccl-jax://sites/"

# What a client of HTTP/2 says first; a server answers with its settings, which are of type 4.
_GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
_SETTINGS = b"\4"

# How often in a row: a coordinator that is about to start may close a connection, too.
_REFUSALS = 3


class Certificates(NamedTuple):
    """Files in PEM format.

    Attributes:
      cert: The certificate of this site.
      key: Its private key.
      ca: The certificate of the authority of all sites.
    """

    cert: Path
    key: Path
    ca: Path

    def for_jax(self) -> dict[str, str]:
        """Arguments of `jax.distributed.initialize`."""
        files = {f"mtls_{name}_file": str(file) for name, file in self._asdict().items()}
        return files | {"mtls_peer_uri_prefix": URI}

    def context(self, protocol: int = ssl.PROTOCOL_TLS_CLIENT) -> ssl.SSLContext:
        """The same for Python."""
        context = ssl.SSLContext(protocol)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain(self.cert, self.key)
        context.load_verify_locations(self.ca)
        context.set_alpn_protocols(["h2"])
        return context


def read(folder: Path) -> Certificates:
    """The certificates in a folder: cert.pem, key.pem and ca.pem.

    Raises:
      ValueError: JAX has no mutual TLS, or other sites would refuse them.
    """
    if "mtls_cert_file" not in inspect.signature(jax.distributed.initialize).parameters:
        raise ValueError(
            f"JAX {jax.__version__} does not support certificates. Install JAX 0.11.2 or later at all "
            "sites (it requires Python 3.12 or later), or remove --certificates."
        )
    found = Certificates(*(folder / f"{name}.pem" for name in Certificates._fields))
    if missing := [file.name for file in found if not file.is_file()]:
        raise ValueError(
            f"{folder} does not contain {', '.join(missing)}. Set --certificates to a folder with "
            "cert.pem, key.pem and ca.pem."
        )
    try:
        names = _own_names(found)
    except (ssl.SSLError, OSError) as error:
        raise ValueError(
            f"The certificates in {folder} cannot be used: {_reason(error)}. Check that cert.pem is "
            "valid, matches key.pem and is signed by ca.pem."
        ) from error
    if not any(name.startswith(URI) for name in names):
        raise ValueError(
            f"{found.cert} is not a site certificate. Create one with subjectAltName=URI:{URI}NAME."
        )
    return found


def _own_names(certificates: Certificates) -> list[str]:
    """The URIs in this site's certificate, as another site sees it: by a connection to itself."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certificates.context(ssl.PROTOCOL_TLS_SERVER).wrap_bio(there, back, server_side=True)
    client = certificates.context().wrap_bio(back, there)
    for side in (client, server, client):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    seen: Any = client.getpeercert()
    return [name for kind, name in seen.get("subjectAltName", ()) if kind == "URI"]


def meet(coordinator: str, certificates: Certificates | None) -> None:
    """Waits until the coordinator has started, and makes sure that it accepts this site.

    Args:
      coordinator: Its HOST:PORT.
      certificates: Those of this site, if it has any.

    Raises:
      ValueError: It does not, or this site does not accept it.
    """
    host, _, port = coordinator.rpartition(":")
    context = certificates and certificates.context()
    refusals: list[str] = []
    while len(refusals) < _REFUSALS:
        with contextlib.suppress(OSError):  # It has not started yet.
            with socket.create_connection((host.strip("[]"), int(port)), timeout=10) as connection:
                why = _refusal(connection, context)
            if why is None:
                return
            refusals.append(why)
        time.sleep(1)
    if certificates is None:
        raise ValueError("The coordinator requires a certificate. Pass --certificates=FOLDER.")
    raise ValueError(
        f"The TLS handshake with the coordinator failed ({refusals[-1]}). Start all sites with "
        "--certificates, using certificates signed by the same authority."
    )


def _refusal(connection: socket.socket, context: ssl.SSLContext | None) -> str | None:
    """Why a coordinator and this site do not accept each other; None if they do."""
    try:
        with context.wrap_socket(connection) if context else connection as stream:
            stream.sendall(_GREETING)
            accepted = stream.recv(9)[3:4] == _SETTINGS
    except TimeoutError:
        raise
    except OSError as error:
        return _reason(error)
    return None if accepted else "connection closed"


def _reason(error: OSError) -> str:
    """What OpenSSL or the system says, without its numbers."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    return str(getattr(error, "reason", None) or error.strerror).lower().replace("_", " ")
