"""Chooses the state from which a group continues after a meeting.

Every member computes the same choice from the offers of all members.
"""

import itertools
from collections.abc import Mapping
from typing import Any, NamedTuple

from ccl_jax.sites._transport import frames
from ccl_jax.sites.driver.absences import History


class Point(NamedTuple):
    """Identifies the states that the members of one group have computed together.

    Attributes:
      step: The number of completed steps.
      view: The view of the group. It is negative in the checkpoints of releases that had no meetings.
    """

    step: int = 0
    view: int = 0


START = Point()
"""The initial state, which every site can compute."""


class Offer(NamedTuple):
    """Everything that a site brings to a meeting. In a sum, only the first two fields are used.

    Attributes:
      min_sites: The size of the smallest group that it accepts.
      colluders: The number of colluders that its shared noise allows for, or 0 if it adds all noise.
      counts: Whether it counts towards `min_sites`.
      points: The states that it has, in memory or on its disk.
      history: The changes of the group that have led to the newest of them.
      has_common: Whether it knows of a checkpoint that all members have saved.
      released: The last step that it may have begun, counted from 0.
      stop_at: The step after which a site has asked to end the run, or 0.
      checkpoint_steps: The number of steps between checkpoints that it wants, or 0.
    """

    min_sites: int = 0
    colluders: int = 0
    counts: bool = True
    points: list[Any] = []  # noqa: RUF012
    history: History = []  # noqa: RUF012
    has_common: bool = False
    released: int = -1
    stop_at: int = 0
    checkpoint_steps: int = 0

    def has(self, point: Point) -> bool:
        """Whether the site has its state at a point."""
        return point == START or list(point) in self.points


class Choice(NamedTuple):
    """The point from which a group continues.

    Attributes:
      point: The point.
      leader: A member that has it.
      lacking: The members that must copy the state of a neighbour.
    """

    point: Point
    leader: int
    lacking: list[int]


def choose(offers: Mapping[int, Offer], is_replaceable: bool, round_steps: int = 1) -> Choice:
    """Returns the newest point that the members have in common.

    Args:
      offers: The offer of each member.
      is_replaceable: Whether all sites have the same state. The newest one then serves all of them.
      round_steps: The length of a round of local steps. A site can copy a state without loss only at
        the end of a round.
    """
    proposals = {
        site: _proposal(offer, offers, is_replaceable, round_steps)
        for site, offer in sorted(offers.items())
        if offer.points
    }
    leader = max(proposals, key=proposals.__getitem__, default=min(offers))
    _, point = proposals.get(leader, (True, START))
    return Choice(point, leader, [site for site in sorted(offers) if not offers[site].has(point)])


def _proposal(
    own: Offer, offers: Mapping[int, Offer], is_replaceable: bool, round_steps: int
) -> tuple[bool, Point]:
    """Returns the best of one member's points, after whether it is common to all who should have it."""
    candidates = list(map(Point._make, own.points))
    if is_replaceable:
        return True, max(candidates)
    # A site that returns after it was dropped must not undo the steps that it has missed.
    changes = [change for change in own.history if change["step"] < max(candidates).step]
    absent = changes[-1]["sites"] if changes else []
    partners = [offer for site, offer in offers.items() if site not in absent]
    if not any(offer.has_common for offer in offers.values()):
        candidates.append(START)

    def rank(point: Point) -> tuple[int, bool, Point]:
        loses_nothing = point.step % round_steps == 0 or all(x.has(point) for x in offers.values())
        return sum(offer.has(point) for offer in partners), loses_nothing, point

    point = max(candidates, key=rank)
    return all(offer.has(point) for offer in partners if offer.points), point


def is_valid_offer(value: Any) -> bool:
    """Whether a value from another site has the fields of an `Offer`."""
    types = {name: type(default) for name, default in Offer()._asdict().items()}
    return (
        frames.has_fields(value, types)
        and all(map(is_valid_point, value["points"]))
        and all(map(_is_valid_change, value["history"]))
        and all(-1 <= value[name] < 2**31 for name in ("released", "stop_at", "colluders"))
    )


def is_valid_point(value: Any) -> bool:
    """Whether a value from another site has the fields of a `Point`."""
    return type(value) is list and list(map(type, value)) == [int, int] and 0 <= value[0] < 2**31


def _is_valid_change(value: Any) -> bool:
    return (
        frames.has_fields(value, {"step": int, "sites": list, "links": list})
        and all(type(link) is list and len(link) == 2 for link in value["links"])
        and all(type(site) is int for site in itertools.chain(value["sites"], *value["links"]))
    )
