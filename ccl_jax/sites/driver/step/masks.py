"""Pairwise masks, which hide each site's values and cancel in the sum over all members.

Every pair of members shares a secret from X25519. AES in counter mode expands it to 64-bit words, which
the site with the lower number adds and the other one subtracts, modulo 2^64. This is the masking of
Bonawitz et al. (arXiv:1611.04482) without its recovery of lost sites: the members repeat a failed sum.

The keys exist only in memory. docs/secure_sums.md states the protocol and its assumptions.
"""

import itertools
import struct
from collections.abc import Callable, Mapping

import numpy as np
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

PIECE_WORDS = 1 << 15
"""The largest number of words that are masked at once. They stay in the processor's cache."""

_ZEROS = memoryview(bytes(8 * PIECE_WORDS))

# The first counter block of a stream holds the numbers of the sum and the part, and 2^48 blocks follow.
_COUNTER = struct.Struct(">QH6x")

AddMasks = Callable[[np.ndarray], None]
"""Adds the next masks of a stream to at most `PIECE_WORDS` words, in place."""


def derive(secret: bytes, context: bytes) -> bytes:
    """Derives a key of 32 bytes from a secret, which is unrelated to those of other contexts."""
    return HKDF(hashes.SHA256(), length=32, salt=None, info=context).derive(secret)


class Masks:
    """The masks of one site in one group.

    Args:
      site: The number of this site.
      private_key: Its key, which no other group may use for other values.
      public_keys: The keys of all members, including this site.
    """

    def __init__(
        self, site: int, private_key: X25519PrivateKey, public_keys: Mapping[int, bytes]
    ) -> None:
        # Sites that disagreed about the members would get noise, and not the sum of some of them.
        members = b"".join(public_keys[member] for member in sorted(public_keys))
        self._peers = []
        for peer in sorted(public_keys.keys() - {site}):
            secret = private_key.exchange(X25519PublicKey.from_public_bytes(public_keys[peer]))
            cipher = algorithms.AES(derive(secret, b"ccl_jax masks " + members))
            self._peers.append((cipher, np.add if site < peer else np.subtract))
        self._sums = itertools.count()
        # Older versions of `cryptography` need room for one more block.
        self._stream = np.empty(PIECE_WORDS + 2, "<u8")

    def next_sum(self) -> Callable[[int], AddMasks]:
        """Returns a function from the number of a part to its stream. No two sums share a stream."""
        number = next(self._sums)
        return lambda part: self._make_stream(_COUNTER.pack(number, part))

    def _make_stream(self, counter: bytes) -> AddMasks:
        streams = [(Cipher(x, modes.CTR(counter)).encryptor(), sign) for x, sign in self._peers]
        buffer = self._stream.view(np.uint8).data

        def add_masks(words: np.ndarray) -> None:
            for encryptor, add_or_subtract in streams:
                encryptor.update_into(_ZEROS[: words.nbytes], buffer)
                add_or_subtract(words, self._stream[: len(words)], out=words)

        return add_masks
