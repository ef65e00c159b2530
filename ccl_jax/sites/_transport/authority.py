"""Certificates signed by the sites' own authority, for --certificates with --coordinator.

They protect the `rendezvous`. Certificates are not checked against host names; they must be signed by
the authority and contain a URI that begins with `URI`.
"""

import contextlib
import ssl
from pathlib import Path
from typing import Any, NamedTuple

URI = "ccl-jax://sites/"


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

    def context(self, protocol: int = ssl.PROTOCOL_TLS_CLIENT) -> ssl.SSLContext:
        """Returns a TLS context that presents this certificate and requires one from the peer."""
        context = ssl.SSLContext(protocol)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain(self.cert, self.key)
        context.load_verify_locations(self.ca)
        return context


def read(folder: Path) -> Certificates:
    """Returns the files cert.pem, key.pem and ca.pem in a folder.

    Raises:
      ValueError: If one is missing, or if other sites would refuse them.
    """
    found = Certificates(*(folder / f"{name}.pem" for name in Certificates._fields))
    if missing := [file.name for file in found if not file.is_file()]:
        raise ValueError(
            f"{folder} does not contain {', '.join(missing)}. Set --certificates to a folder with "
            "cert.pem, key.pem and ca.pem."
        )
    try:
        certificate = _as_seen_by_peers(found)
    except OSError as error:
        raise ValueError(
            f"The certificates in {folder} cannot be used: {reason(error)}. Check that cert.pem is "
            "valid, matches key.pem and is signed by ca.pem."
        ) from error
    if not is_of_site(certificate):
        raise ValueError(
            f"{found.cert} is not a site certificate. Create one with subjectAltName=URI:{URI}NAME."
        )
    return found


def is_of_site(certificate: Any) -> bool:
    """Whether the result of `getpeercert` belongs to a site."""
    names = certificate.get("subjectAltName", ())
    return any(kind == "URI" and name.startswith(URI) for kind, name in names)


def reason(error: OSError) -> str:
    """Returns the explanation of OpenSSL or of the system, without error numbers."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    text = getattr(error, "reason", None) or error.strerror or "connection closed"
    return str(text).lower().replace("_", " ")


def _as_seen_by_peers(certificates: Certificates) -> Any:
    """Verifies this site's certificate with a handshake in memory."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certificates.context(ssl.PROTOCOL_TLS_SERVER).wrap_bio(there, back, server_side=True)
    client = certificates.context().wrap_bio(back, there)
    for side in (client, server, client):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client.getpeercert()
