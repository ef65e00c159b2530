"""The private key and self-signed certificate of a site.

There is no certificate authority. As with SSH, a site trusts exactly the certificates that the site
file lists.
"""

import datetime
import secrets
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

# gRPC checks a server's certificate against a host name. All certificates have the same one, so that
# sites can use IP addresses and change them. The certificate itself identifies the site.
TLS_NAME = "site.invalid"

_EXPIRY_WARNING = datetime.timedelta(days=30)

# X.509 limits the length of a common name.
_MAX_COMMON_NAME_BYTES = 64

_PEM = serialization.Encoding.PEM


def create(name: str, days: float) -> tuple[bytes, x509.Certificate]:
    """Returns a new private key in PEM format, and its certificate, which expires after `days`."""
    key = ec.generate_private_key(ec.SECP256R1())
    common_name = name.encode()[:_MAX_COMMON_NAME_BYTES].decode(errors="ignore")
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
            # TLS cannot tell certificates with equal subjects apart, and sites may choose equal names.
            x509.NameAttribute(NameOID.SERIAL_NUMBER, secrets.token_hex(8)),
        ]
    )
    expiry = _now() + datetime.timedelta(days=days)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        # A day early, because the clocks of other sites may be behind.
        .not_valid_before(min(_now(), expiry) - datetime.timedelta(days=1))
        .not_valid_after(expiry)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(TLS_NAME)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(
        _PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return private, certificate


def secret_of(key: bytes) -> bytes:
    """Returns the bytes of a private key in a form that does not depend on how its file is laid out."""
    return serialization.load_pem_private_key(key, password=None).private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def to_pem(certificate: x509.Certificate) -> bytes:
    """Encodes a certificate as text."""
    return certificate.public_bytes(_PEM)


def from_pem(text: str) -> x509.Certificate:
    """Decodes a certificate whose lines may be indented. Raises ValueError if it is damaged."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return x509.load_pem_x509_certificate("\n".join(lines).encode())


def fingerprint(certificate: x509.Certificate) -> str:
    """Returns the start of a certificate's SHA-256 digest, for comparing it by telephone."""
    return certificate.fingerprint(hashes.SHA256())[:16].hex(" ", 2)


def validity_problem(name: str, certificate: x509.Certificate) -> str | None:
    """Returns why the certificate of the site `name` is not valid today, or None."""
    if certificate.not_valid_after_utc < _now():
        return (
            f"The certificate of {name} expired on {certificate.not_valid_after_utc:%Y-%m-%d}. Create "
            "a new key at that site with experiments.site_key, and replace its entry in the site file."
        )
    if certificate.not_valid_before_utc > _now():
        return (
            f"The certificate of {name} is not valid before "
            f"{certificate.not_valid_before_utc:%Y-%m-%d}. Check the clocks of both machines."
        )
    return None


def expiry_warning(name: str, certificate: x509.Certificate) -> str | None:
    """Returns a warning if the certificate of the site `name` expires within 30 days."""
    expiry = certificate.not_valid_after_utc
    if not _now() <= expiry <= _now() + _EXPIRY_WARNING:
        return None
    return (
        f"warning: The certificate of {name} expires on {expiry:%Y-%m-%d}. Create a new key at that "
        "site with experiments.site_key, and replace its entry in the site file at all sites."
    )


def read_key(path: Path, name: str, certificate: x509.Certificate) -> bytes:
    """Reads the private key of the site `name`, and checks that it matches its certificate."""
    try:
        content = path.read_bytes()
        key = serialization.load_pem_private_key(content, password=None)
    except OSError as error:
        raise ValueError(
            f"The private key {path} cannot be read ({error.strerror}). Pass the file that "
            "experiments.site_key created at this site as --key."
        ) from None
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise ValueError(
            f"{path} is not an unencrypted private key in PEM format. Pass the file that "
            "experiments.site_key created at this site as --key."
        ) from None
    if key.public_key() != certificate.public_key():
        raise ValueError(
            f"The private key {path} does not match the certificate of {name} in the site file. Check "
            "--name and --key. If the key is new, replace the site's entry in the site file."
        )
    return content


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)
