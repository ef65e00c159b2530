"""Frames and message formats: what is sent arrives unchanged, and anything else is refused."""

import struct
import tracemalloc
import zlib

import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

from ccl_jax.network import compression
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.formats import Arrays, Json, Spec
from ccl_jax.sites._transport.frames import Key, Kind, Label, Message, Refused
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.roster import Roster, Status
from ccl_jax.sites._transport.session import Process, Session
from ccl_jax.sites.driver import absences, final_report, run_identity
from ccl_jax.sites.images import description
from ccl_jax.sites.images.scoring import is_valid_scores

VALUES = np.random.default_rng(0).normal(size=1000).astype(np.float32)
DENSE = Arrays((Spec.of(VALUES),))
PACKED = Arrays((Spec.of(VALUES),), is_compressed=True)
FACTS = {"classes": ["x", "y"], "images": 5, "tests": 2, "agents": 1, "class_counts": []}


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


class Starved(Exception):
    """The link has read all frames and waits for more."""


def receive(sent_frames, format=DENSE):
    """The value that a link makes of frames, when it expects the message "params" of step 8."""

    def starve():
        raise Starved

    link = Link("peer")
    link._has_arrived.wait = lambda timeout: None
    for frame in sent_frames:
        if isinstance(chunk := frames.decode(frame), frames.Chunk):
            link.deliver(chunk, None)
    return link.receive(Key(7, 0), "params", format, starve)


def message(key=Key(7, 0), name="params", format=DENSE, payload=None):  # noqa: B008
    payload = format.encode([VALUES]) if payload is None else payload
    return list(frames.encode_message(Message(key, Label.of(name, format.layout), payload)))


def test_repeated_and_restarted_messages_are_harmless():
    large = np.arange(600_000, dtype=np.float32)
    format = Arrays((Spec.of(large),))
    chunks = message(format=format, payload=format.encode([large]))
    assert len(chunks) == 3
    (found,) = receive([*message(Key(6, 0)), *chunks[:2], *chunks], format)
    np.testing.assert_array_equal(found, large)
    with pytest.raises(Refused, match="out of order"):
        receive([chunks[0], chunks[2]], format)


WRONG = {
    "message 0 of step 9 instead of 'params' at step 8": message(Key(8, 0)),
    "message 1 of step 8": message(Key(7, 1)),
    "an invalid request to skip to step 10": message(Key(9, -1)),
    "another name": message(name="momentum"),
    "other shapes or dtypes": message(format=Arrays((Spec((1000,), np.dtype(np.int32)),))),
    "the unexpected length of 3,999 bytes": message(payload=bytes(3999)),
    "a non-finite value in 'params' at step 8": message(payload=(VALUES + np.inf).tobytes()),
    "a non-finite value": message(payload=(VALUES * np.nan).tobytes()),
}


@pytest.mark.parametrize("reason", WRONG)
def test_an_unexpected_message_is_refused(reason):
    with pytest.raises(Refused, match=reason):
        receive(WRONG[reason])


def test_a_claimed_size_allocates_nothing():
    label = Label.of("params", DENSE.layout)
    terabyte = struct.pack("<BqiIIQQ", 0, 7, 0, *label, 1 << 40, 0) + bytes(frames.CHUNK_BYTES)
    deflated = zlib.compress(bytes(3_000_000))
    bomb = message(format=PACKED, payload=struct.pack("<BI", 3, len(deflated)) + deflated)
    many = message(format=PACKED, payload=struct.pack("<BI", 1, 2**32 - 1))
    tracemalloc.start()
    for sent, format in (([terabyte], DENSE), (bomb, PACKED), (many, PACKED)):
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
            sent = [mutate(message(format=PACKED, payload=payload)[0], random)]
        try:
            found = receive(sent, PACKED)
        except (Refused, Starved):
            outcomes["refused"] += 1
            continue
        assert Spec.of(found[0]) == Spec.of(VALUES) and np.isfinite(found[0]).all()
        outcomes["accepted"] += 1
    assert min(outcomes.values()) > 200


def test_fuzzed_control_frames_never_raise():
    entry = {
        "facts": FACTS,
        "old_checkpoints": [3],
        "salt": "",
        "keyed_digest": "",
        "certificate": "",
    }
    status = Status(entry, "x", 1, ["y"], "", {}, "", "")._asdict()
    hello = {"instance": "x", "uptime_ms": 1, "is_check": False, "settings": {"lr": 1}}
    position = {"step": 0, "slot": -1, "offset": 0, "crc": 0, "heard": -1}
    conversation = [
        (Kind.HELLO, hello | {"roster": {"statuses": {}, "agreed": []}}),
        (Kind.ROSTER, {"statuses": {"1": [5, status]}, "agreed": []}),
        (Kind.ROSTER, {"statuses": {}, "agreed": [entry, entry]}),
        (Kind.READY, position | {"view": 0, "run": {"epochs": 2}}),
        (Kind.CREDIT, {"size": 8}),
        (Kind.FINISHED, {"step": 3, "slot": 1, "has_heard": True}),
        (Kind.SAVED, {"step": 3}),
        (Kind.LINKS, {"site": "peer", "version": 1, "neighbors": ["own"], "min_sites": 2}),
        (Kind.BYE, {"signal": 15}),
    ]
    random, warnings = np.random.default_rng(2), []
    for _ in range(3000):
        sent = [frames.encode_control(kind, **fields) for kind, fields in conversation]
        chosen = random.integers(len(sent))
        kind, fields = conversation[chosen]
        if random.random() < 0.5:
            sent[chosen] = mutate(sent[chosen], random)
        else:
            sent[chosen] = bytes([kind]) + frames.encode_json(mutate_json(fields, random))
        link, roster = (
            Link("peer"),
            Roster(2, lambda x: run_identity.is_valid_entry(x, description.is_valid_facts)),
        )
        process = Process("own", {"lr": 1}, roster, {1: link}, warnings.append, run={"epochs": 2})
        session = Session(process, link)
        for frame in sent:
            session.handle(frame)
        for known in (*roster.agreed, *(x.entry for x in roster.statuses().values())):
            assert description.is_valid_facts(known["facts"])
    assert len(warnings) > 1000
    assert all("peer" in line and line.isprintable() for line in warnings)


def test_fuzzed_final_reports_are_refused_or_usable():
    report = {
        "absences": {"missed": {"0": [[2, 5]]}, "skipped": [[7, 9]]},
        "scores": {"10": [[0.5, 1.25, 0.5]]},
        "consensus": "digest",
    }
    random, format, accepted = (
        np.random.default_rng(3),
        Json(lambda x: final_report.is_valid(x, is_valid_scores)),
        0,
    )
    for _ in range(1000):
        try:
            value = format.decode(format.encode(mutate_json(report, random)))
        except Refused:
            continue
        records = {0: absences.Record(), 1: absences.Record(**value["absences"])}
        assert "complete" in absences.report(records, nx.path_graph(2), "ab", 20)
        accepted += 1
    assert 0 < accepted < 500


@pytest.mark.parametrize("text", [b"NaN", b"[1e999]", b"[" * 100_000, b"\xff", b"9" * 5000])
def test_json_without_a_finite_value_is_refused(text):
    with pytest.raises(Refused):
        frames.decode_json(text)
