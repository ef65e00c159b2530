"""A link delivers each byte once across connections, and a session ends if its peer breaks the rules."""

import numpy as np
import pytest

from ccl_jax.sites._transport import failures, frames
from ccl_jax.sites._transport import link as links
from ccl_jax.sites._transport.formats import Arrays, Json, Spec
from ccl_jax.sites._transport.frames import Kind
from ccl_jax.sites._transport.protection import Protection
from tests.support.site_cables import (
    CHANNEL,
    Cable,
    Process,
    Starved,
    chain,
    send,
    settle,
    starve,
    take_frame,
)

ANY = Json(lambda value: True)
VALUES = np.arange(25_000, dtype=np.int32)
LARGE = Arrays((Spec.of(VALUES),))
FIRST_CHUNK = 16 << 10


def data_in(carried):
    """Returns the offset and the length of each DATA frame."""
    return [(x.fields[1], len(x.body)) for x in carried if x.kind == Kind.DATA]


def test_a_message_continues_after_the_last_byte_that_has_arrived():
    (a, b), (cable,) = chain(2)
    send(a.links[1], "large", LARGE, [VALUES])
    send(a.links[1], "next", ANY, 1)
    assert cable.carry(0) and cable.carry(0)
    while take_frame(cable.ends[0]):  # The rest is lost with the connection.
        pass
    cable.cut()
    settle(again := Cable(a, b))
    assert data_in(again.carried[0])[0] == (2 * FIRST_CHUNK, FIRST_CHUNK)
    np.testing.assert_array_equal(b.links[0].receive("large", LARGE, starve)[0], VALUES)
    assert b.links[0].receive("next", ANY, starve) == 1
    assert not b.links[0].has_unread and not a.warnings + b.warnings


@pytest.mark.parametrize("seed", range(5))
def test_random_cuts_neither_lose_nor_repeat_a_message(seed, monkeypatch):
    monkeypatch.setattr(links, "_WINDOW_BYTES", 40_000)
    (a, b), cables = chain(2)
    random = np.random.default_rng(seed)
    sent = [VALUES[:size] + size for size in random.choice([0, 1, 4092, 25_000], 20).tolist()]
    for values in sent:
        send(a.links[1], "x", Arrays((Spec.of(values),)), [values])

    def advance():
        if random.random() < 0.1:
            take_frame(cables[-1].ends[random.integers(2)])
            cables[-1].cut()
            cables.append(Cable(a, b))
        cables[-1].carry(random.integers(2))

    for values in sent:
        (found,) = b.links[0].receive("x", Arrays((Spec.of(values),)), advance)
        np.testing.assert_array_equal(found, values)
    assert len(cables) > 1 and not a.warnings + b.warnings


def test_a_sender_stops_at_the_window_while_the_board_still_passes(monkeypatch):
    monkeypatch.setattr(links, "_WINDOW_BYTES", 40_000)
    (a, b), (cable,) = chain(2)
    send(a.links[1], "large", LARGE, [VALUES])
    settle(cable)
    assert sum(length for _, length in data_in(cable.carried[0])) == 40_000
    a.board.publish(token=1)
    settle(cable)
    assert b.row_of(a).token == 1 and a.links[1].has_unsent
    (found,) = b.links[0].receive("large", LARGE, lambda: settle(cable))
    np.testing.assert_array_equal(found, VALUES)


def test_a_message_is_kept_only_until_the_neighbour_confirms_it():
    (a, _), (cable,) = chain(2)
    send(a.links[1], "x", ANY, 1)
    settle(cable)
    assert a.links[1]._unconfirmed
    cable.ends[1].beat()
    settle(cable)
    assert not a.links[1]._unconfirmed


@pytest.mark.parametrize("first", [0, 1])
def test_no_byte_of_an_abandoned_channel_reaches_the_next_one(first):
    (a, b), (cable,) = chain(2)
    ends = a.links[1], b.links[0]
    send(ends[0], "old", LARGE, [VALUES])
    cable.carry(0)
    late = take_frame(cable.ends[0])
    for end in (first, 1 - first):
        ends[end].open(CHANNEL + 1)
        if end == 0:
            send(ends[0], "new", ANY, 1)
        else:
            cable.ends[1].handle(late)
        settle(cable)
    assert ends[1].receive("new", ANY, starve) == 1
    assert not ends[1].has_unread and not a.warnings + b.warnings


def test_a_restarted_process_receives_nothing_of_the_old_channel():
    (a, _), (cable,) = chain(2)
    cable.cut()
    send(a.links[1], "x", ANY, 1)
    restarted = Process(1, [0])
    restarted.links[0].open(0)
    settle(cable := Cable(a, restarted))
    assert not data_in(cable.carried[0])
    assert a.links[1].outages.instance == restarted.board.instance


def test_a_message_without_protection_or_consent_is_not_queued():
    (a, b), (cable,) = chain(2)
    with pytest.raises(failures.Refusal, match="does not cover a message to b"):
        a.links[1].send("secret", ANY, 1, Protection.NONE, consents=False)
    settle(cable)
    with pytest.raises(Starved):
        b.links[0].receive("secret", ANY, starve)
    a.links[1].send("agreed", ANY, 1, Protection.NONE, consents=True)
    settle(cable)
    assert a.links[1].names_sent == {"agreed"}


HELLO = frames.encode(Kind.HELLO, 9)
INVALID = {
    "an empty frame": [b""],
    "a frame of the unknown kind 99": [bytes([99])],
    "a truncated header": [HELLO[:-1]],
    "a HELLO without a process": [frames.encode(Kind.HELLO, 0)],
    "frames in the wrong order": [frames.encode(Kind.PING)],
    "frames in the wrong": [HELLO, HELLO],
    "malformed JSON": [HELLO, frames.encode(Kind.ROW, 9, 1, body=[b"{"])],
    "an invalid description": [HELLO, frames.encode(Kind.ROW, 9, 1, body=[b"1"])],
    "a request for bytes that do not exist": [HELLO, frames.encode(Kind.ASK, CHANNEL, 1, 9, 0, 0)],
    "data that this site has not asked for": [
        HELLO,
        frames.encode(Kind.DATA, CHANNEL, 0, body=[b"x"]),
    ],
}


@pytest.mark.parametrize("reason", INVALID)
def test_an_invalid_frame_ends_the_connection_and_its_sender_is_named(reason):
    a = Process(0, [1])
    session = a.session(1)
    for frame in [*INVALID[reason], b""]:  # Later frames are ignored.
        session.handle(frame)
    (warning,) = a.warnings
    assert f"b sent {reason}" in warning
    assert a.links[1].connection is None and not a.board.own.links
    assert Kind.DATA not in [frame[0] for frame in session.outgoing()]  # It ends.


def test_a_second_process_of_a_site_is_turned_away():
    (a, b), (cable,) = chain(2)
    second = Process(1, [0])
    settle(refused := Cable(a, second))
    assert refused.ends[1].is_duplicate and second.links[0].connection is None
    assert a.links[1].connection is cable.ends[0] and a.board.own.links == [b.board.instance]


def test_a_new_connection_of_the_same_process_replaces_one_that_seems_alive():
    (a, b), (old,) = chain(2)
    settle(new := Cable(a, b))
    old.cut()
    assert (a.links[1].connection, b.links[0].connection) == new.ends
    assert a.board.own.links == [b.board.instance]


def test_a_failure_is_not_told_again_to_a_neighbour_that_has_restarted():
    (a, _), (cable,) = chain(2)
    a.board.publish(failure=list(failures.of_refusal("a", "no")))
    settle(cable)
    cable.cut()
    restarted = Process(1, [0])
    settle(Cable(a, restarted))
    assert restarted.row_of(a) is None


def test_a_connection_is_dead_after_twelve_beats_without_a_frame():
    _, (cable,) = chain(2)
    own, other = cable.ends
    for _ in range(20):
        assert own.beat() and other.beat() and not own.is_silent
        settle(cable)
    assert [own.beat() for _ in range(13)] == [True] * 12 + [False]
    assert own.is_silent


def test_chunks_grow_to_the_bytes_that_have_arrived_between_two_beats():
    (a, _), (cable,) = chain(2)
    for _ in range(2):
        send(a.links[1], "large", LARGE, [VALUES])
        settle(cable)
        cable.ends[1].beat()
        settle(cable)
    *first, second = (length for _, length in data_in(cable.carried[0]))
    assert max(first) == FIRST_CHUNK and second == sum(first) > VALUES.nbytes
