"""The sites that compute exact averages together, and how that group changes after a failure.

A restarted site normally repeats its steps from its neighbours' logs. The sites regroup instead if a log
does not suffice, if an absent site returns, or, with --min_sites, if a member is overdue:

1. A site abandons its step, and enters a new view, which is a numbered attempt to form a group. Its
   neighbours follow.
2. The connected sites exchange `Offer`s over the links that are up. If they are too few, they wait.
3. All continue from the most advanced state, which `replicas` passes to those that lack it.

With secure sums, a new process always regroups, and every group agrees on new keys. A restarted site
could otherwise send other values under a mask that it has used before.

Any failure during these steps starts another view. A sum needs a message of every member in the same
view, and a site is in one view at a time. Two majorities share a site, so only one group can advance.
"""

import dataclasses
import itertools
import math
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, NoReturn

import networkx as nx

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.failures import Failure
from ccl_jax.sites._transport.link import NEW_VIEW, Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites.driver import key_agreement
from ccl_jax.sites.driver.absences import History
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.neighbors import START, Neighbors

_POLL_SECONDS = 0.05

# The number of an example in such a late epoch still fits into 64 bits.
_EPOCH_OFFSETS = 1 << 28


class Regroup(Exception):
    """The current group cannot continue, or can be enlarged. This site should call `Group.form`."""


@dataclasses.dataclass(frozen=True)
class Membership:
    """The group that has computed a site's state.

    Attributes:
      view: The number of its view.
      first_step: The number of steps that were done when it was formed.
      history: The sites and links that this and the earlier groups lacked.
    """

    view: int = 0
    first_step: int = START
    history: History = dataclasses.field(default_factory=list)


class Offer(NamedTuple):
    """Everything that a site tells the others when they regroup.

    Attributes:
      step: The number of steps up to its last exchange, or `START` if it has no state.
      checksum: The checksum of the state's common part.
      released: The last step that it has begun, which matters for privacy.
      view: The view of its `Membership`.
      history: The history of its `Membership`.
      neighbors: The sites to which it is connected.
      min_sites: The size of the smallest group that it accepts.
      colluders: The number of colluders that its shared noise allows for, or 0 if it adds all noise.
    """

    step: int
    checksum: str
    released: int
    view: int
    history: History
    neighbors: list[int]
    min_sites: int
    colluders: int = 0


class Group(Neighbors):
    """The exchange of a site whose method keeps the same state at all sites.

    `Neighbors` documents the arguments, some of which are taken from the `connection`.

    Attributes:
      membership: The last group that this site has joined.
      is_formed: Whether that group is still in use.
    """

    def __init__(
        self, node: Node, graph: nx.Graph, connection: Connection, note: Callable[[str], None]
    ) -> None:
        super().__init__(node, graph, connection.patience_seconds, note, connection.min_sites)
        self._connection, self.is_secure = connection, connection.secure_sums
        self.membership, self.is_formed = Membership(), not self.is_secure
        self._view, self._has_changed_view = 0, False
        self._colluders: int | None = None

    @property
    def has_all_members(self) -> bool:
        """A group regroups if a member is absent."""
        return True

    @property
    def colluders(self) -> int | None:
        """The members agree on this when they form a group."""
        return self._colluders

    def to_notes(self, step: int) -> dict[str, Any]:
        """Returns the group for the checkpoint of a step."""
        can_repeat = self.is_formed and step >= self.membership.first_step
        return dataclasses.asdict(self.membership) | {"can_repeat": can_repeat}

    def restore(self, notes: Mapping[str, Any]) -> None:
        """Continues in the group of a checkpoint."""
        fields = dict(notes)
        can_repeat = fields.pop("can_repeat", False)
        self.membership = Membership(**fields)
        members = self.graph.copy()
        for change in self.membership.history[-1:]:
            members.remove_nodes_from(change["sites"])
            members.remove_edges_from(change["links"])
        self.set_members(members)
        self._view = self.membership.view
        self.is_formed = can_repeat and len(members) >= self._min_sites and not self.is_secure
        for neighbor, link in self.links.items():
            link.is_dropped = not members.has_edge(self._node.site, neighbor)

    def form(self, step: int, checksum: str, released: int, is_private: bool) -> dict[int, Offer]:
        """Enters a new view, and returns the offers of a group that may continue; see `Offer`.

        Raises:
          Regroup: If the connections change first.
        """
        neighbors = self._enter_view()
        view, history = self.membership.view, self.membership.history
        colluders = int(super().colluders or 0)
        own = Offer(step, checksum, released, view, history, neighbors, self._min_sites, colluders)
        gathered = self.flood(
            "regroup", {self._node.site: own._asdict()}, _is_valid_offer, self.of_steps
        )
        offers = {site: Offer(**fields) for site, fields in gathered.items()}
        # A site without a state has forgotten which private steps it has released to the absent sites.
        counted = [x for x in offers.values() if x.step != START or not is_private]
        required = max(offer.min_sites for offer in offers.values())
        if len(offers) < len(self.graph) and len(counted) < required:
            self._wait_for_more(offers, required)
        members = self.graph.subgraph(offers).copy()
        # One end of a link can learn of a new connection later than the other, and does not use it yet.
        members.remove_edges_from(
            (a, b)
            for a, b in self.graph.subgraph(offers).edges
            if b not in offers[a].neighbors or a not in offers[b].neighbors
        )
        self.set_members(members)
        self._colluders = max(offer.colluders for offer in offers.values()) or None
        if self.is_secure:
            self.masks = key_agreement.with_new_keys(self, self._connection)
        return offers

    def require_all_sites(self) -> None:
        if absent := sorted(self.graph.nodes - self.members.nodes):
            self._note(
                f"Waiting for {self._names(absent)}, because this secure sum needs all sites."
            )
            self._wait_for_change()

    @property
    def epoch_offset(self) -> int:
        """The number of epochs by which the members move on in the order of their examples.

        A step may be repeated without a site, also after a restart from old checkpoints. With the same
        batches, the difference of the two secure totals would be that site's gradient. Each set of
        members therefore has batches of its own.
        """
        absent = sorted(self.graph.nodes - self.members.nodes)
        if not self.is_secure or not absent:
            return 0
        return 1 + int(frames.checksum(absent), 16) % _EPOCH_OFFSETS

    def join(self, leader: Offer) -> None:
        """Completes `form`, once this site has the state of the `leader`."""
        step, between_members = max(0, leader.step), self.graph.subgraph(self.members).edges
        absent = sorted(self.graph.nodes - self.members.nodes)
        broken = [sorted(edge) for edge in between_members if not self.members.has_edge(*edge)]
        history = [change for change in leader.history if change["step"] < step]
        history.append({"step": step, "sites": absent, "links": broken})
        self.membership, self.is_formed = Membership(self._view, leader.step, history), True
        if absent:
            self._note(f"warning: Continuing without {self._names(absent)} after step {step}.")
        elif leader.step != START or not self.is_secure:
            self._note(f"Continuing with all sites after step {step}.")

    def complete_step(self) -> None:
        """Renews the patience for links that the sum has not used, which carry no sign of progress."""
        for link in self.links.values():
            with link.changed:
                is_unused = link.last_step_received < self._next.step
                if is_unused and not link.is_dropped and link.connection is not None:
                    link.outages.reset()

    def _enter_view(self) -> list[int]:
        """Moves all links to a new view, and returns the neighbours that are ready."""
        self.masks = None
        self.wait.begin()
        while True:
            self._raise_if_neighbor_finished()
            known = {site: link.peer_view for site, link in self.links.items()}
            views = {site: view for site, view in known.items() if view is not None}
            awaited = [x for x in known.keys() - views if not self._is_given_up(self.links[x])]
            if not awaited:
                break
            self.check_before_start()
            if not self._gives_up or self.patience_seconds == math.inf:
                self.check_for_failures()
            self._report_wait(awaited[0])
            time.sleep(_POLL_SECONDS)
        # An earlier process of this site may have sent other messages in the neighbours' view.
        newest = max(views.values(), default=0) + (not self._has_changed_view)
        self._view, self._has_changed_view = max(self._view + 1, newest), True
        self.process.saved_step = 0  # The last checkpoint says nothing about the new messages.
        for neighbor, link in self.links.items():
            link.change_view(self._view, is_used=neighbor in views)
        self.begin_step(NEW_VIEW)
        return sorted(views)

    def _wait_for_more(self, offers: Mapping[int, Offer], required: int) -> NoReturn:
        absent = self._names(sorted(self.graph.nodes - offers.keys()))
        text = f"Waiting for {absent}, because training needs {required} connected sites."
        strict = [site for site, offer in offers.items() if offer.min_sites > len(offers)]
        if not strict:
            text += " In a private run, a site without a checkpoint does not count."
        elif len(offers) >= self._smallest_group:
            text += f" To continue, restart {self._names(strict)} with --min_sites={len(offers)}."
        self._note(
            f"{text} If the others have finished, restart a finished neighbour with --serve."
        )
        self._wait_for_change()

    def _wait_for_change(self) -> NoReturn:
        while True:
            self._raise_if_ended()
            for neighbor, link in self.links.items():
                has_failed = self._has_failed(link)
                self._review(neighbor)
                if has_failed and link.is_dropped:
                    self._leave_because_of(link)
            self._raise_if_neighbor_finished()
            time.sleep(_POLL_SECONDS)

    def _review(self, neighbor: int) -> None:
        link = self.links[neighbor]
        with link.changed:
            is_overdue = not link.is_dropped and self._is_overdue(link)
            has_returned = link.is_dropped and link.peer_view is not None
            # A neighbour in an older view follows this site, unless it has finished.
            will_follow = (link.peer_view or 0) < self._view and link.peer_last_key is None
            must_change = (
                has_returned or link.has_gap or (link.is_in_other_view and not will_follow)
            )
        if must_change or is_overdue:
            self._raise_if_neighbor_finished()
        if must_change or (is_overdue and self._gives_up):
            raise Regroup
        if not link.is_dropped and not self._gives_up and self._has_failed(link):
            self._raise_if_neighbor_finished()
            self._leave_because_of(link)

    def _after_invalid_message(self, link: Link, problem: str, failure: Failure) -> None:
        if not self._gives_up:
            self.leave(failure)
        self._note(f"warning: {problem}, and was disconnected.")
        raise Regroup

    @property
    def _tolerates_absence(self) -> bool:
        return True

    def _is_given_up(self, link: Link) -> bool:
        return self._gives_up and (link.is_dropped or self._is_overdue(link))

    def _record_absence(self, neighbor: int) -> None:
        """Does nothing, because the history of the membership has all absences."""

    def _names(self, sites: list[int]) -> str:
        return ", ".join(self._node.entries[site].name for site in sites)


def leader_of(offers: Mapping[int, Offer]) -> int:
    """Returns the site from whose state all continue. At equal steps, the later group's state wins."""
    return max(sorted(offers), key=lambda site: (offers[site].step, offers[site].view))


def _is_valid_offer(value: Any) -> bool:
    types = dict(zip(Offer._fields, (int, str, int, int, list, list, int, int), strict=True))
    return (
        frames.has_fields(value, types)
        and START <= value["step"] < 2**31
        and all(map(_is_valid_change, value["history"]))
    )


def _is_valid_change(value: Any) -> bool:
    return (
        frames.has_fields(value, {"step": int, "sites": list, "links": list})
        and all(isinstance(link, list) and len(link) == 2 for link in value["links"])
        and all(type(site) is int for site in itertools.chain(value["sites"], *value["links"]))
    )
