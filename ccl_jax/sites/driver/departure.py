"""Keeps a failed site online until its neighbours have its last messages and know the cause."""

import contextlib
import time
from collections.abc import Iterator
from typing import NoReturn

from ccl_jax.sites._transport import failures
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites.driver.neighbors import Neighbors

# The longest time for which a failed site waits for a neighbour to connect, or to read its messages.
_DELIVERY_SECONDS = 60
_NOTE_SECONDS = 3


def send_remaining_messages(neighbors: Neighbors) -> None:
    """Waits until the log is sent, so that the neighbours can complete and save the same step."""
    links, deadline = neighbors.links.values(), time.monotonic() + _DELIVERY_SECONDS
    while any(link.has_unsent for link in links) and time.monotonic() < deadline:
        time.sleep(0.01)


@contextlib.contextmanager
def delivering_failure(neighbors: Neighbors) -> Iterator[None]:
    """Announces a `Refusal`, and after any failure waits until the neighbours know its cause."""
    try:
        yield
    except failures.Refusal as refusal:
        neighbors.process.depart(failures.of_refusal(neighbors.process.name, str(refusal)))
        raise refusal.at_this_site() from None
    finally:
        _wait_for_delivery(neighbors)


def refuse(node: Node, neighbors: Neighbors, refusal: failures.Refusal) -> NoReturn:
    """Opens a node only to tell the neighbours of a refusal, and raises it as a ValueError."""
    # This precedes the first connection, whose handshake must contain nothing else.
    node.process.depart(failures.of_refusal(node.process.name, str(refusal)))
    with node, delivering_failure(neighbors):
        raise refusal


def _wait_for_delivery(neighbors: Neighbors) -> None:
    process, began = neighbors.process, time.monotonic()
    while not neighbors.stop():
        seconds = time.monotonic() - began
        names = [x.name for x in process.links.values() if _needs_delivery(neighbors, x, seconds)]
        if not names:
            return
        if seconds > _NOTE_SECONDS and process.departure is not None:
            process.warn(
                f"{process.departure.message} Waiting to tell {', '.join(names)}; Ctrl-C ends the wait."
            )
        time.sleep(0.01)


def _needs_delivery(neighbors: Neighbors, link: Link, waited_seconds: float) -> bool:
    if (departure := neighbors.process.departure) is None or link.knows_failure:
        return False
    if link.connection is not None:  # However slow it is. A dead connection ends by itself.
        return True
    has_left = link.failure is not None or link.name in neighbors.process.farewells
    # A resumed site can refuse before it has met its neighbours.
    is_expected = link.outages.instance is not None or departure.is_refusal
    is_late = link.outages.exceed(neighbors.patience_seconds) or waited_seconds > _DELIVERY_SECONDS
    return is_expected and not (has_left or link.has_peer_finished or is_late)
