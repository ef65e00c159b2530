"""Frames, the units that are sent on a connection, and their validation.

The first byte of a frame is its kind. A control frame continues with a JSON object. A data frame
continues with a fixed header and one chunk of a message. Nothing that a peer sends is trusted.
"""

import enum
import hashlib
import json
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from ccl_jax.sites._transport import failures, payloads
from ccl_jax.sites._transport.protection import Protection

CHUNK_BYTES = 1 << 20
"""The largest chunk of a message. `Session` uses smaller ones on slow links."""

MAX_FRAME_BYTES = 4 << 20

# Kind, step, slot, checksum of the name, checksum of the shapes and dtypes, length, offset.
_HEADER = struct.Struct("<BqiIIQQ")
HEADER_BYTES = _HEADER.size


class Refused(Exception):
    """A peer has sent something invalid. The message is a noun phrase, such as "an empty frame"."""


class Kind(enum.IntEnum):
    """The kinds of frames. `session` describes when each is sent."""

    DATA = 0
    HELLO = 1
    ROSTER = 2
    READY = 3
    SAVED = 4
    REFUSE = 5
    BYE = 6
    CREDIT = 7
    FINISHED = 8
    LIMIT = 9
    STOP = 10
    FAILED = 11
    PING = 12
    PONG = 13
    TIMES = 14
    ALIVE = 15
    SUM = 16
    NOTED = 17
    LINKS = 18


# The fields of control frames and their types.
_FIELDS: dict[Kind, dict[str, type]] = {
    Kind.HELLO: {
        "instance": str,
        "uptime_ms": int,
        "is_check": bool,
        "settings": dict,
        "roster": dict,
    },
    Kind.ROSTER: {"statuses": dict, "agreed": list},
    Kind.READY: {
        "view": int,
        "step": int,
        "slot": int,
        "offset": int,
        "crc": int,
        "heard": int,
        "run": dict,
    },
    Kind.SAVED: {"step": int},
    Kind.REFUSE: {"reason": str, "is_duplicate": bool},
    Kind.BYE: {"signal": int},
    Kind.CREDIT: {"size": int},
    Kind.FINISHED: {"step": int, "slot": int, "has_heard": bool},
    Kind.LIMIT: {"size": int},
    Kind.STOP: {"attempt": int, "step": int},
    Kind.FAILED: {"site": str, "message": str, "is_final": bool, "is_refusal": bool},
    Kind.NOTED: {},
    Kind.LINKS: {"site": str, "version": int, "neighbors": list, "min_sites": int},
    Kind.ALIVE: {"size": int},
    Kind.SUM: {"text": str, "is_last": bool},
    Kind.PING: {},
    Kind.PONG: {},
    Kind.TIMES: {
        "site": str,
        "step": int,
        "batch_size": int,
        "reading": float,
        "computing": float,
        "other": float,
        "blocked": float,
        "links": dict,
    },
}


class Key(NamedTuple):
    """The position of a message: its training step, and its number within that step."""

    step: int
    slot: int


class Label(NamedTuple):
    """Checksums of a message's name, and of the shapes and dtypes of its content."""

    name: int
    layout: int

    @classmethod
    def of(cls, name: str, layout: str) -> "Label":
        """Computes the checksums."""
        return cls(zlib.crc32(name.encode()), zlib.crc32(layout.encode()))


class Message(NamedTuple):
    """A complete message to one neighbour. Its `protection` and `name` stay at this site."""

    key: Key
    label: Label
    payload: payloads.Payload
    protection: Protection = Protection.NONE
    name: str = ""


class Chunk(NamedTuple):
    """A part of a message, which has `length` bytes in total."""

    key: Key
    label: Label
    length: int
    offset: int
    data: memoryview


class Control(NamedTuple):
    """A control frame, whose fields have the expected names and types."""

    kind: Kind
    fields: dict[str, Any]


def encode_control(kind: Kind, **fields: Any) -> bytes:
    """Returns a control frame."""
    return bytes([kind]) + encode_json(fields)


def encode_message(
    message: Message, start: int = 0, chunk_bytes: Callable[[], int] = lambda: CHUNK_BYTES
) -> Iterator[bytes]:
    """Yields the data frames of a message from the byte `start` on; an empty message has one.

    `chunk_bytes` is called for the size of each chunk.
    """
    payload = message.payload
    while start < max(1, len(payload)):
        end = start + chunk_bytes()
        header = _HEADER.pack(Kind.DATA, *message.key, *message.label, len(payload), start)
        yield b"".join([header, *payloads.between(payload, start, end)])
        start = end


def decode(frame: bytes) -> Chunk | Control:
    """Decodes a frame. Raises `Refused` if it is malformed."""
    if not frame:
        raise Refused("an empty frame")
    if len(frame) > MAX_FRAME_BYTES:
        raise Refused(f"a frame of {len(frame):,} bytes, above the limit of {MAX_FRAME_BYTES:,}")
    if frame[0] == Kind.DATA:
        return _decode_chunk(frame)
    if frame[0] not in _FIELDS:
        raise Refused(f"a frame of the unknown kind {frame[0]}")
    kind = Kind(frame[0])
    fields = decode_json(frame[1:])
    if not has_fields(fields, _FIELDS[kind]):
        raise Refused(f"a {kind.name} frame with unexpected fields")
    return Control(kind, fields)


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


def _decode_chunk(frame: bytes) -> Chunk:
    if len(frame) < _HEADER.size:
        raise Refused("a truncated header")
    _, step, slot, name, layout, length, offset = _HEADER.unpack_from(frame)
    data = memoryview(frame)[_HEADER.size :]
    if not min(1, length) <= len(data) <= min(CHUNK_BYTES, length - offset):
        raise Refused("a chunk that does not fit its message")
    return Chunk(Key(step, slot), Label(name, layout), length, offset, data)
