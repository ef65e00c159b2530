"""Hands a finished sum to a neighbour that lacks it, at whatever stage this site is by then.

A site's program can compute several sums and train, and opens a new node for each of these stages.
Neighbours therefore meet at different stages, above all after a restart. Each HELLO names the sender's
`Stage`, which never changes while its node is open, so both ends of a connection draw the same
conclusion. Only sites at the same stage use their link. A handover thus does not disturb training.
"""

import enum
import threading
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.frames import Refused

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
    """

    activity: str
    label: str
    checksums: dict[str, str]
    has_trained: bool

    def lacks_sum_of(self, other: "Stage") -> bool:
        """Whether this site computes a sum that the other has stored."""
        return self.activity == Activity.SUMMING and self.label in other.checksums

    def works_with(self, other: "Stage") -> bool:
        """Whether both sites train, or compute the same sum."""
        is_same = (self.activity, self.label) == (other.activity, other.label)
        return is_same and self.activity != Activity.WAITING

    def will_move_on(self, other: "Stage") -> bool:
        """Whether this site may yet reach the stage of the other."""
        is_ending_run = self.activity == Activity.TRAINING and other.has_trained
        return is_ending_run or self.activity == Activity.WAITING


_WITHOUT_SUMS = Stage(Activity.TRAINING, "", {}, False)
_STAGE_TYPES: dict[str, type] = dict(zip(Stage._fields, (str, str, dict, bool), strict=True))


class HandedOver(Exception):
    """A neighbour has sent the sum, so this site should stop computing it."""

    def __init__(self, neighbor: str, text: str) -> None:
        super().__init__(neighbor)
        self.neighbor, self.text = neighbor, text


class Handover:
    """The sums that a site offers, and its knowledge of those of its neighbours.

    Args:
      texts: The stored sums, by label.
      activity: See `Stage`.
      label: See `Stage`.
      has_trained: See `Stage`.
      max_characters: The greatest length of the sum that this site computes.

    Attributes:
      stage: The stage of this site.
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
        self.stage = Stage(activity, label, checksums, has_trained)
        self.peers: dict[str, Stage] = {}
        self.transfers: dict[str, threading.Event] = {}

    def to_settings(self) -> dict[str, Any]:
        """Returns the entries that a HELLO adds to the settings."""
        return {} if self.stage == _WITHOUT_SUMS else {_SETTINGS_KEY: self.stage._asdict()}

    @property
    def is_sending(self) -> bool:
        """Whether a neighbour is receiving a sum."""
        return not all(ended.is_set() for ended in list(self.transfers.values()))

    def unconfirmed(self, neighbors: Iterable[str]) -> list[str]:
        """Returns the neighbours for which a site at the stage `WAITING` must still wait."""
        peers = self.peers.copy()
        holders = {name: x for name, x in peers.items() if self.stage.label in x.checksums}
        # The program continues with training, during which this site offers the sum as well.
        if any(stage.activity == Activity.TRAINING for stage in holders.values()):
            return []
        return [name for name in neighbors if name not in holders]


def stage_in(settings: Mapping[str, Any]) -> Stage:
    """Returns the stage of the neighbour that has sent these settings."""
    if _SETTINGS_KEY not in settings:
        return _WITHOUT_SUMS
    if not frames.has_fields(settings[_SETTINGS_KEY], _STAGE_TYPES):
        raise Refused("a HELLO frame with unexpected fields")
    return Stage(**settings[_SETTINGS_KEY])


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
