"""Large messages on failing connections, the patience, and the spacing of checkpoints."""

import types

import numpy as np
import pytest

from ccl_jax.sites._transport import frames, outages
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites._transport.frames import Key, Label, Message, Refused
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites.driver import checkpoints
from tests.sites.test_connections import Sites, wait_until


@pytest.fixture
def clock(monkeypatch):
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(outages, "time", clock)
    monkeypatch.setattr(checkpoints, "time", clock)
    return clock


def connection(instance):
    return types.SimpleNamespace(peer_instance=instance, send=lambda *_, **__: None)


def chunk_of(step):
    (frame,) = frames.encode_message(Message(Key(step, 0), Label(0, 0), b""))
    return frames.decode(frame)


@pytest.mark.parametrize(
    ("restarts", "completes_steps", "overdue_in"),
    [(True, False, 3), (False, False, 7), (True, True, None)],
    ids=["restart loop", "flapping link", "useful work"],
)
def test_only_completed_steps_reset_the_patience(restarts, completes_steps, overdue_in, clock):
    """The neighbour is connected for 20 seconds and away for 10, and the patience is 60."""
    link, overdue = Link("peer"), []
    for cycle in range(1, 20):
        link.connect(current := connection(str(cycle) if restarts else "same"))
        clock.now += 20
        link.deliver(chunk_of(cycle if completes_steps else 0), current)
        assert not link.outages.exceed(0)
        link.disconnect(current)
        clock.now += 10
        overdue += [cycle] * link.outages.exceed(60)
    assert min(overdue, default=None) == overdue_in


@pytest.mark.parametrize("has_changed", [False, True])
def test_a_message_continues_after_a_reconnection_unless_it_has_changed(has_changed):
    old = np.arange(5 * frames.CHUNK_BYTES // 4, dtype=np.int32)
    new, format = old + has_changed, Arrays((Spec.of(old),))
    receiver, offsets = Link("sender"), []

    def transfer(values, chunks):
        sender, current = Link("receiver", is_trusted=True), connection("x")
        sender.send(Message(Key(0, 0), Label.of("x", format.layout), format.encode([values])))
        receiver.connect(current)
        sender.resume_at(**receiver.position())
        while chunks and (frame := sender.next_frame()):
            offsets.append(frames.decode(frame).offset // frames.CHUNK_BYTES)
            receiver.deliver(frames.decode(frame), current)
            chunks -= 1

    transfer(old, chunks=3)
    (found,) = receiver.receive(Key(0, 0), "x", format, lambda: transfer(new, chunks=9))
    np.testing.assert_array_equal(found, new)
    assert offsets == [0, 1, 2, *range(0 if has_changed else 3, 5)]


def test_a_sender_that_ignores_the_window_is_refused():
    link = Link("peer")
    message = Message(Key(0, 0), Label(0, 0), bytes(frames.CHUNK_BYTES))
    chunk = frames.decode(next(frames.encode_message(message)))
    for _ in range(64):
        link.deliver(chunk, None)
    with pytest.raises(Refused, match="more data"):
        link.deliver(chunk, None)


def test_a_site_with_a_full_inbox_notices_a_restart(monkeypatch):
    # The window also counts an overhead per chunk, so its payload depends on their size.
    monkeypatch.setattr("ccl_jax.sites._transport.session._FIRST_CHUNK_BYTES", frames.CHUNK_BYTES)
    sites = Sites()
    with sites.node(0) as dialer:
        sites.neighbors(dialer)
        with sites.node(1) as first:
            sites.neighbors(first)
            first.process.links[0].send(Message(Key(0, 0), Label(0, 0), bytes(88_000_000)))
            wait_until(lambda: dialer.process.links[1].bytes_received > 64 << 20)
        assert dialer.process.links[1].bytes_received < 65 << 20
        with sites.node(1) as second:
            wait_until(second.process.connections)


@pytest.mark.parametrize("step_seconds", [1, 10, 200])
def test_checkpoints_of_a_large_model_take_at_most_a_tenth_of_the_time(step_seconds, clock):
    timer = checkpoints.CheckpointTimer(minutes=1, size_bytes=352_000_000)
    timer._max_bytes, saving_seconds = 16e9, 0
    for step in range(1, 300):
        clock.now += step_seconds
        if timer.is_due(received := step * 2 * 88_000_000):
            clock.now += 4
            saving_seconds += 4
            timer.record(4, received)
        assert saving_seconds <= 0.1 * clock.now
    assert saving_seconds >= 4 * 6


@pytest.mark.parametrize(("megabytes", "first_step"), [(1, 0), (88, 4)])
def test_only_the_last_exchange_of_a_long_log_is_written(megabytes, first_step):
    payload = bytes(megabytes << 20)
    messages = [Message(Key(step, 0), Label(0, 0), payload) for step in (0, 2, 4)]
    start, kept = checkpoints.shorten((Key(0, -1), messages), step=6)
    assert (start.step, kept[0].key.step, kept[-1].key.step) == (first_step, first_step, 4)


def test_a_checkpoint_is_not_put_off_until_the_memory_is_full(clock):
    timer = checkpoints.CheckpointTimer(minutes=0, size_bytes=10**12)
    assert not timer.is_due(200 << 20) and timer.is_due(1 << 50)
