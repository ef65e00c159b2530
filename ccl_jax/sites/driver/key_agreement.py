"""The members of an exchange agree on the keys of their masks.

Each member signs a public X25519 key with its site key, and these keys travel to all members along the
edges of the graph. A site that forwards a key therefore cannot replace it. The signature also covers
the number of colluders, so all members that agree on keys add shares of the noise for the same number.
"""

import contextlib
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.step import collectives, masks
from ccl_jax.sites.driver.step.exchange import Exchange

_SIGNATURE = ec.ECDSA(hashes.SHA256())
_CONTEXT = b"ccl_jax public key for masks "
_KEY_BYTES = 32


def with_new_keys(exchange: Exchange, connection: Connection) -> masks.Masks:
    """Returns masks from a random key, which no other group and no other process knows."""
    key = X25519PrivateKey.generate()
    site_key = serialization.load_pem_private_key(connection.key, password=None)
    assert isinstance(site_key, ec.EllipticCurvePrivateKey)
    public = key.public_key().public_bytes_raw()
    context = _CONTEXT + str(exchange.colluders or "").encode()
    own = {"key": public.hex(), "signature": site_key.sign(context + public, _SIGNATURE).hex()}
    signed = collectives.gather(exchange, "public keys", own, _is_valid, Protection.PUBLIC)
    keys = {}
    for site in exchange.members:
        if not _is_signed_by(connection, site, signed[site], context):
            raise Refusal(
                f"The key for secure sums of {connection.entries[site].name} has no valid signature. "
                "Use the same site file at all sites. If they do, a site has altered that key."
            )
        keys[site] = bytes.fromhex(signed[site]["key"])
    return masks.Masks(connection.site, key, keys)


def _is_signed_by(connection: Connection, site: int, entry: dict[str, str], context: bytes) -> bool:
    site_key = connection.entries[site].certificate.public_key()
    assert isinstance(site_key, ec.EllipticCurvePublicKey)
    with contextlib.suppress(InvalidSignature, ValueError):
        public = bytes.fromhex(entry["key"])
        site_key.verify(bytes.fromhex(entry["signature"]), context + public, _SIGNATURE)
        return len(public) == _KEY_BYTES
    return False


def _is_valid(value: Any) -> bool:
    return frames.has_fields(value, {"key": str, "signature": str})
