"""Relates neighbours that are at different stages of their program, and hands over what one lacks.

A site's program can compute several sums and runs, in one directory or in several, and opens a new node
for each of these stages. Neighbours therefore meet at different stages, if one is slow or was restarted.
Each HELLO names the sender's `Stage`. Both ends of a connection decide by the same two HELLOs, so they
draw the same conclusion. Only sites at the same stage use their link, so a handover does not disturb
training.

A site that has passed its neighbour's stage waits for it. If the neighbour lacks the result of that
stage, the site offers it; see `driver.history`. If the site has no result either, the neighbour learns
that it has left.
"""

import enum
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from ccl_jax.sites._transport import failures, frames
from ccl_jax.sites._transport.frames import Refused
from ccl_jax.sites._transport.link import Link

# The stage is sent among the settings, because other versions refuse a HELLO with a further field.
_SETTINGS_KEY = "stage"


class Activity(enum.StrEnum):
    """The purpose for which a site has opened its node."""

    TRAINING = "training"
    SUMMING = "summing"
    WAITING = "waiting"  # For the neighbours to store a sum that this site has stored.


class Stage(NamedTuple):
    """The position of a site in its program.

    Attributes:
      activity: A value of `Activity`.
      label: The label of the sum that the site computes or waits for; "" in training.
      checksums: The checksum of each sum that it has stored, by label.
      has_trained: Whether it has finished a run, which its neighbours may still be ending.
      call: The name of its call within the run directory.
      id: The identifier that all sites have for this call; "" if the site does not know it yet.
      has_result: Whether it has stored the result of this call.
      is_leaving: Whether it only stays to announce a failure.
      confirmed: The neighbours that have told it that they have stored this result too.
      past: By the identifier of each earlier call, whether it can offer the result.
      finished_here: The identifiers of the earlier calls with a result in the same directory, by name.
    """

    activity: str
    label: str
    checksums: dict[str, str]
    has_trained: bool
    call: str
    id: str
    has_result: bool
    is_leaving: bool
    confirmed: list[str]
    past: dict[str, bool]
    finished_here: dict[str, str]

    def earlier_call(self, other: "Stage") -> str | None:
        """Returns the identifier of the other site's call, if this site has been through it."""
        id = other.id
        if not id and other.activity == Activity.TRAINING:  # It may have lost its directory.
            id = self.finished_here.get(other.call, "")
        return id if id in self.past and id not in other.past else None

    def has_passed(self, other: "Stage", name: str) -> bool:
        """Whether this site, which has the given name, has nothing more to do at the other's stage."""
        if self.earlier_call(other) is not None:
            return True
        # A new process may have no history, but it must not join a run that is over.
        if name in other.confirmed:
            return self.id != other.id or not self.has_result
        return other.is_leaving and self.id != other.id

    def lacks_sum_of(self, other: "Stage") -> bool:
        """Whether this site computes a sum that the other has stored."""
        return self.activity == Activity.SUMMING and self.label in other.checksums

    def works_with(self, other: "Stage") -> bool:
        """Whether both sites train, or compute the same sum."""
        is_same = (self.activity, self.label) == (other.activity, other.label)
        return is_same and self.activity != Activity.WAITING

    def will_move_on(self, other: "Stage") -> bool:
        """Whether this site may yet reach the stage of the other."""
        is_behind = not other.finished_here or any(
            id not in self.past for id in other.finished_here.values()
        )
        is_ending_run = self.activity == Activity.TRAINING and other.has_trained and is_behind
        return is_ending_run or self.activity == Activity.WAITING


_FIRST = Stage("training", "", {}, False, "", "", False, False, [], {}, {})
_STAGE_TYPES: dict[str, type] = {name: type(value) for name, value in _FIRST._asdict().items()}


class HandedOver(Exception):
    """A neighbour has sent the sum, so this site should stop computing it."""

    def __init__(self, neighbor: str, text: str) -> None:
        super().__init__(neighbor)
        self.neighbor, self.text = neighbor, text


class Handover:
    """The stage of a site, the sums that it offers, and the stages of its neighbours.

    Args:
      texts: The stored sums, by label.
      activity: See `Stage`.
      label: See `Stage`.
      has_trained: See `Stage`.
      max_characters: The greatest length of the sum that this site computes.

    Attributes:
      call, id, has_result, confirmed, past, finished_here: See `Stage`.
      offer: Starts to offer an earlier result, given a neighbour's name and the call's identifier.
      peers: The last known stage of each neighbour, by name.
      transfers: By name, an event that is set when the last handover to a neighbour has ended.
    """

    def __init__(
        self,
        texts: Mapping[str, str] | None = None,
        activity: Activity = Activity.TRAINING,
        label: str = "",
        has_trained: bool = False,
        max_characters: int = 0,
    ) -> None:
        self.texts, self.max_characters = texts or {}, max_characters
        checksums = {label: frames.checksum(text) for label, text in self.texts.items()}
        self._first = _FIRST._replace(
            activity=activity, label=label, checksums=checksums, has_trained=has_trained
        )
        self.call = self.id = ""
        self.has_result = activity == Activity.WAITING
        self.confirmed: set[str] = set()
        self.past: dict[str, bool] = {}
        self.finished_here: dict[str, str] = {}
        self.offer: Callable[[str, str], None] = lambda neighbor, id: None
        self.peers: dict[str, Stage] = {}
        self.transfers: dict[str, threading.Event] = {}

    def stage(self, is_leaving: bool) -> Stage:
        """Returns the present stage of this site."""
        return self._first._replace(
            call=self.call,
            id=self.id,
            has_result=self.has_result,
            is_leaving=is_leaving,
            confirmed=sorted(self.confirmed),
            past=self.past.copy(),
            finished_here=self.finished_here,
        )

    @property
    def is_sending(self) -> bool:
        """Whether a neighbour is receiving a sum."""
        return not all(ended.is_set() for ended in list(self.transfers.values()))

    def meet_in_other_call(self, name: str, own: Stage, link: Link, peer: Stage) -> None:
        """Acts on a neighbour in an earlier or a later call; `name` and `own` describe this site."""
        self.peers[link.name] = peer
        if (id := own.earlier_call(peer)) is not None:
            if peer.has_result:  # It is only slow, which does not count towards the patience.
                link.outages.reset()
            elif own.past[id] and not peer.is_leaving:
                self.offer(link.name, id)
        if not peer.has_passed(own, link.name):
            return
        link.knows_failure = True
        if (id := peer.earlier_call(own)) is None:
            return
        if not peer.past[id]:
            # If each site has been through the other's call, one of them is trying it again.
            is_final = not own.has_passed(peer, name)
            failure = link.failure or failures.of_moving_on(link.name)
            link.failure = failure._replace(is_final=is_final)
        elif own.has_result:
            link.has_peer_finished = link.has_peer_heard = True
            self.confirmed.add(link.name)
        else:  # The neighbour is going to offer its result.
            link.outages.reset()

    def unconfirmed(self, neighbors: Iterable[str]) -> list[str]:
        """Returns the neighbours for which a site at the stage `WAITING` must still wait."""
        label, checksums = self._first.label, self._first.checksums
        holders = [
            x for x in list(self.peers.values()) if x.checksums.get(label) == checksums[label]
        ]
        # The program continues with training, during which this site offers the sum as well.
        if any(stage.activity == Activity.TRAINING for stage in holders):
            return []
        return [name for name in neighbors if name not in self.confirmed]


def to_settings(stage: Stage) -> dict[str, Any]:
    """Returns the entries that a HELLO adds to the settings."""
    return {} if stage == _FIRST else {_SETTINGS_KEY: stage._asdict()}


def stage_in(settings: Mapping[str, Any]) -> Stage:
    """Returns the stage of the neighbour that has sent these settings."""
    fields = settings.get(_SETTINGS_KEY, _FIRST._asdict())
    is_valid = frames.has_fields(fields, _STAGE_TYPES)
    if not is_valid or not all(type(id) is str for id in fields["finished_here"].values()):
        raise Refused("a HELLO frame with unexpected fields")
    return Stage(**fields)


def describe_other_sum(here: str, own: Stage, there: str, other: Stage) -> str | None:
    """Returns an error message if two sites have stored different sums with the same label."""
    for label, checksum in own.checksums.items():
        if other.checksums.get(label, checksum) != checksum:
            return (
                f"{here} and {there} have stored different sums with the label {label!r}, so their "
                "directories belong to different runs. Pass the --workdir of the same run at both "
                "sites, or start a new run with a new --workdir at every site."
            )
    return None


def describe_other_stage(here: str, own: Stage, there: str, other: Stage) -> str:
    """Returns the error message for two sites that would wait for each other forever."""

    def action(stage: Stage) -> str:
        if stage.activity == Activity.TRAINING:
            return "trains without that sum"
        return f"calls sum_over_sites with the label {frames.printable(stage.label, 200)!r}"

    sites = [(here, own), (there, other)]
    if own.activity == Activity.TRAINING:
        sites.reverse()
    listed = ", but ".join(f"{name} {action(stage)}" for name, stage in sites)
    return (
        f"The sites differ: {listed}. Make the same calls in the same order at all sites, and pass "
        "the same --workdir to all calls of a site."
    )
