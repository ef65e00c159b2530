"""A schedule in which a site returns, and only one end of a link learns of that in time.

It waits for events instead of times, so the order does not depend on the timing of the threads.
"""

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.session import Session
from ccl_jax.sites.driver.group import Group
from tests.sites.schedules.machine import Life
from tests.sites.schedules.plan import PATIENCE_SECONDS, Plan
from tests.sites.schedules.schedule import Schedule

_TIMEOUT_SECONDS = 60


class UnevenReturn(Schedule):
    """On a ring of three, c is cut off in step 2 and returns in step 8.

    The frames from a to c are then delayed until c has gathered all offers through b.

    Attributes:
      neighbors_in_offers: The neighbours that a, b and c have listed in these offers.
    """

    def __init__(self, method: str, folder: Path, patch: pytest.MonkeyPatch) -> None:
        plan = Plan("abc", "ring", method, False, PATIENCE_SECONDS, 0, [0, 0, 0], [], True, 2)
        super().__init__(plan, folder)
        self.neighbors_in_offers: list[list[int]] = []
        self._has_left = self._has_returned = False
        self._has_all_offers = threading.Event()
        on_ready, flood = Session._on_ready, Group.flood

        def delay_ready(session: Session, **fields: Any) -> None:
            if self._has_returned and session._link is self._link("c", "a"):
                assert self._has_all_offers.wait(_TIMEOUT_SECONDS)
            on_ready(session, **fields)

        def observe_offers(group: Group, *arguments: Any) -> dict[int, Any]:
            offers = flood(group, *arguments)
            is_awaited = self._has_returned and not self._has_all_offers.is_set()
            if is_awaited and group.process.name == "c" and len(offers) == 3:
                self.neighbors_in_offers = [offer["neighbors"] for offer in offers.values()]
                self._has_all_offers.set()
            return offers

        patch.setattr(Session, "_on_ready", delay_ready)
        patch.setattr(Group, "flood", observe_offers)

    def happen(self, life: Life, event: str) -> None:
        if (life.name, event) == ("c", "step 2"):
            self._has_left = True
        if (life.name, event) == ("a", "step 8") and not self._has_returned:
            # This holds back the frames from a to b, so neither site can run ahead.
            _wait_until(lambda: self._link("c", "a").is_dropped)
            self._has_returned = True
            _wait_until(lambda: not self._link("a", "c").is_dropped)

    def is_cut(self, one: str, other: str) -> bool:
        return "c" in (one, other) and self._has_left and not self._has_returned

    def _link(self, name: str, neighbor: str) -> Link:
        node = self.lives[name].node
        assert node is not None
        return node.process.links[self.plan.names.index(neighbor)]


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)
