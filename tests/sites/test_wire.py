"""Frames and message formats: what is sent arrives unchanged, and anything else is refused."""

import struct
import tracemalloc
import zlib

import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax.network import compression
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.formats import Arrays, Json, Spec
from ccl_jax.sites._transport.frames import Kind, Refused
from ccl_jax.sites.driver import absences, call, points, run_identity
from tests.support.site_cables import CHANNEL, Process, Starved, new_link, send, starve, take_frame

VALUES = np.random.default_rng(0).normal(size=1000).astype(np.float32)
DENSE = Arrays((Spec.of(VALUES),))
PACKED = Arrays((Spec.of(VALUES),), is_compressed=True)


def compressed(name, values=VALUES):
    return np.asarray(compression.make(name).compress(jnp.asarray(values)))


@pytest.mark.parametrize("name", ["sign", "int8", "top-k:0.01", "top-k:0.3"])
def test_compressed_tensors_take_the_bytes_that_the_protocol_counts(name):
    for scale in 10.0 ** np.linspace(-8, 8, 50, dtype=np.float32):
        values = compressed(name, VALUES * scale)
        payload = PACKED.encode([values])
        np.testing.assert_array_equal(PACKED.decode(payload)[0], values, strict=True)
        assert len(payload) - compression.make(name).wire_bytes(1000) in (1, 5)


@pytest.mark.parametrize(
    "values",
    [
        compressed("sign", np.where(np.arange(1000) < 300, 0, VALUES)),
        np.zeros((3, 4), np.float32),
        VALUES,
        VALUES.astype(jnp.bfloat16),
        np.arange(6, dtype=np.int32).reshape(2, 3).T,
        np.array(True),
        np.zeros((0, 3), np.float32),
    ],
    ids=["signs with zeros", "zeros", "dense", "bfloat16", "transposed", "scalar", "empty"],
)
@pytest.mark.parametrize("is_compressed", [False, True])
def test_any_array_arrives_unchanged(values, is_compressed):
    format = Arrays((Spec.of(values),) * 2, is_compressed)
    payload = format.encode([values, values])
    assert format.accepts_length(len(payload))
    for found in format.decode(payload):
        np.testing.assert_array_equal(found, values, strict=True)


def receive(stream, format=DENSE):
    """The value that a link makes of some bytes, when it expects the message "params"."""
    link = new_link()
    with link.changed:
        link.ask()
        link.deliver(CHANNEL, 0, memoryview(stream))
    return link.receive("params", format, starve)


def message(name="params", format=DENSE, payload=None, length=None):
    """The bytes of a message, which may claim another length."""
    payload = format.encode([VALUES]) if payload is None else payload
    checksums = (zlib.crc32(text.encode()) for text in (name, format.layout))
    return struct.pack("<IIQ", *checksums, length or len(payload)) + payload


def test_a_link_sends_the_header_that_it_expects():
    link = new_link()
    send(link, "params", DENSE, [VALUES])
    link.note_ask(CHANNEL, 0, 1 << 20)
    assert frames.decode(link.next_frame(1 << 20)).body == message()
    np.testing.assert_array_equal(receive(message())[0], VALUES)


WRONG = {
    "another name": message(name="momentum"),
    "other shapes or dtypes": message(format=Arrays((Spec((1000,), np.dtype(np.int32)),))),
    "the unexpected length of 3,999 bytes": message(payload=bytes(3999)),
    "a non-finite value in 'params'": message(payload=(VALUES + np.inf).tobytes()),
    "a non-finite value": message(payload=(VALUES * np.nan).tobytes()),
}


@pytest.mark.parametrize("reason", WRONG)
def test_an_unexpected_message_is_refused(reason):
    with pytest.raises(Refused, match=reason):
        receive(WRONG[reason])


def test_a_claimed_size_allocates_nothing():
    terabyte = message(length=1 << 40)
    deflated = zlib.compress(bytes(3_000_000))
    bomb = message(format=PACKED, payload=struct.pack("<BI", 3, len(deflated)) + deflated)
    many = message(format=PACKED, payload=struct.pack("<BI", 1, 2**32 - 1))
    tracemalloc.start()
    for sent, format in ((terabyte, DENSE), (bomb, PACKED), (many, PACKED)):
        with pytest.raises(Refused):
            receive(sent, format)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1_000_000


def mutate(data, random):
    data = bytearray(data)
    for _ in range(random.integers(1, 4)):
        # Half of the changes go to the first bytes, where the structure is.
        at = int(random.integers(min(len(data), random.choice([50, len(data)])) + 1))
        data[at : at + random.choice([0, 1, 1, 1, 8])] = random.bytes(
            random.choice([0, 1, 1, 1, 8])
        )
    return bytes(data)


def mutate_json(value, random):
    """Replaces one part of a JSON value by a value of another type."""
    if isinstance(value, (dict, list)) and value and random.random() < 0.8:
        keys = list(value) if isinstance(value, dict) else range(len(value))
        key, value = keys[random.integers(len(keys))], value.copy()
        value[key] = mutate_json(value[key], random)
        return value
    others = [None, True, -1, 2**70, 0.5, "", "\x1b[2J", [], [[]], {}, {"0": None}]
    return others[random.integers(len(others))]


def test_fuzzed_messages_are_refused_or_have_the_expected_form():
    random, outcomes = np.random.default_rng(1), {"accepted": 0, "refused": 0}
    with_zeros = compressed("sign", np.where(VALUES > 1, 0, VALUES))
    tensors = [with_zeros, *map(compressed, ["sign", "int8", "top-k:0.05"]), VALUES]
    payloads = [PACKED.encode([tensor]) for tensor in tensors]
    for _ in range(4000):
        payload = payloads[random.integers(len(payloads))]
        if random.random() < 0.5:
            sent = message(format=PACKED, payload=mutate(payload, random))
        else:
            sent = mutate(message(format=PACKED, payload=payload), random)
        try:
            found = receive(sent, PACKED)
        except (Refused, Starved):
            outcomes["refused"] += 1
            continue
        assert Spec.of(found[0]) == Spec.of(VALUES) and np.isfinite(found[0]).all()
        outcomes["accepted"] += 1
    assert min(outcomes.values()) > 200


def test_fuzzed_frames_never_raise():
    entry = {"facts": {"examples": 5}, "salt": "", "keyed_digest": "", "certificate": ""}
    history = [{"step": 1, "sites": [2], "links": [[0, 1]]}]
    offer = points.Offer(points=[[2, 3]], history=history)._asdict()
    failure = ["b", "text", "final"]
    rows = [
        {"site": 1, "name": "b", "links": [5], "settings": {"lr": 1}, "entry": entry},
        {"token": 4, "offer": offer, "roster": [entry, entry], "saved": [2]},
        {"ended": {"x": [], "y": failure}, "expelled": {"5": failure}, "failure": failure},
    ]

    def row_frame(version, fields):
        return frames.encode(Kind.ROW, 9, version, body=[frames.encode_json(fields)])

    conversation = [
        frames.encode(Kind.HELLO, 9),
        *(row_frame(version, fields) for version, fields in enumerate(rows, 1)),
        frames.encode(Kind.ASK, CHANNEL, 0, 100, 1, 100),
        frames.encode(Kind.DATA, CHANNEL, 0, body=[b"data"]),
        *map(frames.encode, (Kind.PING, Kind.PONG, Kind.BUSY)),
    ]

    def warnings_of(sent):
        own = Process(0, [1], call._is_valid_row)
        send(own.links[1], "params", DENSE, [VALUES])
        session = own.session(1)
        for frame in sent:
            session.handle(frame)
            while take_frame(session):
                pass
        for row in own.board.rows.values():
            assert all(map(run_identity.is_valid_entry, row.roster))
            if row.token:
                points.choose({1: points.Offer(**row.offer)}, is_replaceable=False)
        return own.warnings

    assert not warnings_of(conversation)
    random, warnings = np.random.default_rng(2), []
    for _ in range(1000):
        sent = list(conversation)
        if random.random() < 0.5:
            chosen = random.integers(len(sent))
            sent[chosen] = mutate(sent[chosen], random)
        else:
            version = int(random.integers(len(rows))) + 1
            sent[version] = row_frame(version, mutate_json(rows[version - 1], random))
        warnings += warnings_of(sent)
    assert len(warnings) > 500
    assert all("b sent" in line and line.isprintable() for line in warnings)


def test_fuzzed_final_reports_are_refused_or_usable():
    report = {
        "complete": False,
        "absent_sites": {"a": [[2, 5]]},
        "broken_links": {"a - b": [[7, 9]]},
        "sites_without_result": ["a"],
        "restored_models": {"b": 2},
    }
    random, format, accepted = np.random.default_rng(3), Json(absences.is_valid_report), 0
    for _ in range(1000):
        try:
            value = format.decode(format.encode(mutate_json(report, random)))
        except Refused:
            continue
        assert all(map(str.isprintable, absences.describe(value | {"steps": 20}).split("\n")))
        accepted += 1
    assert 0 < accepted < 500


@pytest.mark.parametrize("text", [b"NaN", b"[1e999]", b"[" * 100_000, b"\xff", b"9" * 5000])
def test_json_without_a_finite_value_is_refused(text):
    with pytest.raises(Refused):
        frames.decode_json(text)
