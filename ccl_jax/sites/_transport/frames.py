"""Frames, the units that are sent on a connection. Nothing that a peer sends is trusted.

The first byte of a frame is its kind. The fields of its `_HEADERS` follow, and then its body.
"""

import enum
import hashlib
import json
import struct
from collections.abc import Iterable
from typing import Any, NamedTuple

from ccl_jax.sites._transport import failures

CHUNK_BYTES = 1 << 20
"""The largest chunk of a message. `Session` uses smaller ones on slow links."""

MAX_FRAME_BYTES = 4 << 20


class Refused(Exception):
    """A peer has sent something invalid. The message is a noun phrase, such as "an empty frame"."""


class Kind(enum.IntEnum):
    """The kinds of frames. `session` describes when each is sent."""

    HELLO = 0
    BUSY = 1
    ROW = 2
    ASK = 3
    DATA = 4
    PING = 5
    PONG = 6


_HEADERS = dict.fromkeys(Kind, struct.Struct("<B")) | {
    Kind.HELLO: struct.Struct("<BQ"),  # The sender's process.
    Kind.ROW: struct.Struct("<BQI"),  # The process that has written the row, and its version.
    Kind.ASK: struct.Struct("<BQQQII"),  # Channel, offset, limit, version and bytes per beat.
    Kind.DATA: struct.Struct("<BQQ"),  # Channel and offset.
}


class Frame(NamedTuple):
    """A decoded frame."""

    kind: Kind
    fields: list[int]
    body: memoryview


def encode(kind: Kind, *fields: int, body: Iterable[bytes | memoryview] = ()) -> bytes:
    """Returns a frame, whose body consists of some pieces."""
    return b"".join([_HEADERS[kind].pack(kind, *fields), *body])


def decode(frame: bytes) -> Frame:
    """Decodes a frame. Raises `Refused` if it is malformed."""
    if not frame:
        raise Refused("an empty frame")
    if len(frame) > MAX_FRAME_BYTES:
        raise Refused(f"a frame of {len(frame):,} bytes, above the limit of {MAX_FRAME_BYTES:,}")
    if frame[0] not in _HEADERS:
        raise Refused(f"a frame of the unknown kind {frame[0]}")
    kind = Kind(frame[0])
    header = _HEADERS[kind]
    if len(frame) < header.size:
        raise Refused("a truncated header")
    _, *fields = header.unpack_from(frame)
    return Frame(kind, fields, memoryview(frame)[header.size :])


def has_fields(value: Any, types: dict[str, type]) -> bool:
    """Whether `value` is a dictionary with exactly these keys, and values of exactly these types."""
    return isinstance(value, dict) and {key: type(x) for key, x in value.items()} == types


def encode_json(value: Any) -> bytes:
    """Encodes a value without non-finite numbers."""
    return json.dumps(value, separators=(",", ":"), allow_nan=False).encode()


def checksum(value: Any) -> str:
    """Returns a short digest of a JSON value."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def decode_json(data: bytes | bytearray) -> Any:
    """Decodes JSON. Raises `Refused` if it is malformed or contains a non-finite number."""

    def finite(text: str) -> float:
        if not abs(number := float(text)) < float("inf"):
            raise Refused(failures.NON_FINITE)
        return number

    try:
        return json.loads(data, parse_float=finite, parse_constant=finite)
    except (ValueError, RecursionError):
        raise Refused("malformed JSON") from None


def printable(text: str, limit: int = 1000) -> str:
    """Shortens a peer's text and removes control characters, so that it is safe for a terminal."""
    return "".join(letter if _is_printable(letter) else " " for letter in text[:limit])


def _is_printable(letter: str) -> bool:
    return letter.isprintable() or letter in "\u200c\u200d"  # Some scripts need these joiners.
