"""Large messages on failing connections, the patience, and the spacing of checkpoints."""

import types
from unittest import mock

import numpy as np
import pytest

from ccl_jax.sites._transport import frames, outages
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites._transport.frames import Refused
from ccl_jax.sites.arrays import _states
from ccl_jax.sites.driver.points import Point
from tests.sites.test_connections import Sites, wait_until
from tests.support.site_cables import CHANNEL, new_link, send


@pytest.fixture
def clock(monkeypatch):
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(outages, "time", clock)
    monkeypatch.setattr(_states, "time", clock)
    return clock


@pytest.mark.parametrize(
    ("restarts", "completes_steps", "overdue_in"),
    [(True, False, 3), (False, False, 7), (True, True, None)],
    ids=["restart loop", "flapping link", "useful work"],
)
def test_only_completed_steps_reset_the_patience(restarts, completes_steps, overdue_in, clock):
    """The neighbour is connected for 20 seconds and away for 10, and the patience is 60."""
    away, overdue = outages.Outages(), []
    for cycle in range(1, 20):
        away.connect(cycle if restarts else 1)
        clock.now += 20
        if completes_steps:
            away.reset()
        assert not away.exceed(0)
        away.disconnect()
        clock.now += 10
        overdue += [cycle] * away.exceed(60)
    assert min(overdue, default=None) == overdue_in


def test_a_sender_that_ignores_the_window_is_refused():
    link, chunk = new_link(), memoryview(bytes(frames.CHUNK_BYTES))
    with link.changed:
        link.ask()
        for number in range(64):
            link.deliver(CHANNEL, number * len(chunk), chunk)
        with pytest.raises(Refused, match="not asked for"):
            link.deliver(CHANNEL, 64 * len(chunk), chunk)


def test_a_site_with_a_full_inbox_notices_a_restart(monkeypatch, quick_redial):
    monkeypatch.setattr("ccl_jax.sites._transport.session._FIRST_CHUNK_BYTES", frames.CHUNK_BYTES)
    sites, values = Sites(), np.zeros(88_000_000, np.uint8)
    with sites.node(0) as dialer:
        link = dialer.board.links[1]
        with sites.node(1) as first:
            send(first.board.links[0], "x", Arrays((Spec.of(values),)), [values])
            wait_until(lambda: link.bytes_received > 64 << 20)
        assert link.bytes_received < 65 << 20
        with sites.node(1) as second:
            wait_until(lambda: link.outages.instance == second.board.instance)


def saving_times(clock, step_seconds, save_seconds):
    """Trains with a checkpoint every minute, and yields the seconds of all saves after each step."""

    def save_with(*_):
        clock.now += save_seconds

    saved = types.SimpleNamespace(
        intact_steps=list, steps=list, last_released=int, save_with=save_with
    )
    task = mock.Mock(planned_steps=300, is_private=False, is_replaceable=True)
    states = _states.States(task, mock.MagicMock(), saved)
    for step in range(1, 300):
        clock.now += step_seconds
        states.advance(Point(step, 1), (), None)
        if states.is_due(minutes=1):
            states.save()
        yield clock.now - step * step_seconds


@pytest.mark.parametrize("step_seconds", [1, 10, 200])
def test_checkpoints_of_a_large_model_take_at_most_a_tenth_of_the_time(step_seconds, clock):
    for seconds in saving_times(clock, step_seconds, save_seconds=4):
        assert seconds <= 0.1 * clock.now
    assert seconds >= 4 * 4  # The shortest run takes five minutes.


def test_slow_checkpoints_are_put_off(clock):
    *_, seconds = saving_times(clock, step_seconds=10, save_seconds=30)
    assert 0.05 * clock.now < seconds <= 0.1 * clock.now
