"""The board, on which each process writes one row about itself, and reads the rows of all others.

All coordination between sites goes through the board. A site forwards every change to its neighbours
before any later message. A message therefore never arrives before a change that its sender had seen.
"""

import dataclasses
import secrets
import threading
import typing
from collections.abc import Callable, Collection, Mapping
from typing import Any

from ccl_jax.sites._transport import failures, frames
from ccl_jax.sites._transport.failures import Failure
from ccl_jax.sites._transport.frames import Kind, Refused
from ccl_jax.sites._transport.link import Link


@dataclasses.dataclass(frozen=True)
class Row:
    """Everything that one process tells the others. An empty or zero field is not set.

    Attributes:
      site: The number of its site.
      name: The name of that site.
      links: The processes to which it is connected.
      is_check: Whether it only rehearses a call.
      objection: In a check, the reason why it would refuse the run.
      call: The name of its call, such as "sum mean".
      mark: Identifies that call to a neighbour that has already ended it.
      ended: The `mark` of each ended call, with [] if it offers the result, or else the `Failure`.
      results: By the `mark` of an ended run, a checksum of the sites that have computed its result.
      wants: The channel on which it wants the result of its call from the neighbour `source`.
      source: The number of that neighbour's site.
      settings: The values that must be equal at all sites.
      entry: Its entry for the roster of a call that has not begun.
      run: The identifier of its call, once that has begun.
      roster: The entries of all sites in that call, if a neighbour has lacked them.
      has_met: Whether it has been in a group, or in a check has seen all that it needs.
      token: A random number, which it replaces for each meeting.
      offer: The state and the conditions that it brings to that meeting.
      view: The group that it proposes, or has joined.
      saved: The steps of its checkpoints that the group could return to.
      save_at: The step after which it asks the group to save.
      meet_at: The step after which it asks the group to save and meet again.
      stop_at: The step after which it asks the group to end the run.
      times: The fields of its `timing.Report`.
      expelled: By process, the `Failure` of a neighbour that has sent it an invalid message.
      failure: The `Failure` because of which it leaves.
    """

    site: int = 0
    name: str = ""
    links: list[int] = dataclasses.field(default_factory=list)
    is_check: bool = False
    objection: str = ""
    call: str = ""
    mark: str = ""
    ended: dict[str, list[Any]] = dataclasses.field(default_factory=dict)
    results: dict[str, str] = dataclasses.field(default_factory=dict)
    wants: int = 0
    source: int = 0
    settings: dict[str, Any] = dataclasses.field(default_factory=dict)
    entry: dict[str, Any] = dataclasses.field(default_factory=dict)
    run: str = ""
    roster: list[Any] = dataclasses.field(default_factory=list)
    has_met: bool = False
    token: int = 0
    offer: dict[str, Any] = dataclasses.field(default_factory=dict)
    view: int = 0
    saved: list[int] = dataclasses.field(default_factory=list)
    save_at: int = 0
    meet_at: int = 0
    stop_at: int = 0
    times: dict[str, Any] = dataclasses.field(default_factory=dict)
    expelled: dict[str, list[Any]] = dataclasses.field(default_factory=dict)
    failure: list[Any] = dataclasses.field(default_factory=list)

    @property
    def is_training(self) -> bool:
        """Whether its call is a run that has begun."""
        return bool(self.run) and not self.is_summing

    @property
    def is_summing(self) -> bool:
        """Whether its call is a sum."""
        return self.call.startswith("sum ")

    def offers_result(self, mark: str) -> bool:
        """Whether the process offers the result of the call with this mark."""
        return self.ended.get(mark) == []


_TYPES = {x.name: typing.get_origin(x.type) or x.type for x in dataclasses.fields(Row)}


def random_number() -> int:
    """Returns a number that names a process, a token or a channel. It is never 0."""
    return secrets.randbits(63) + 1


class Board:
    """The rows that this process knows. Each change of a row gives it the next version.

    Args:
      site: The number of this site.
      links: The link to each neighbour, by its number.
      is_valid: Checks the fields of another process's row that this module does not interpret.

    Attributes:
      instance: The random name of this process.
      links: The argument of the same name.
      rows: The row of each process, including those that have left. A change replaces the dictionary.
      members: The processes of this site's group, whose rows it forwards even if they are cut off.
      changed: Guards the rows, and is notified of each change. It is acquired before a link's lock.
    """

    def __init__(
        self, site: int, links: Mapping[int, Link], is_valid: Callable[[Row], bool]
    ) -> None:
        self.instance, self.links, self._is_valid = random_number(), links, is_valid
        self.rows: Mapping[int, Row] = {}
        self.members: Collection[int] = ()
        self.changed = threading.Condition(threading.RLock())
        # By process and field, the version in which this site has received the field's value.
        self._versions: dict[int, dict[str, int]] = {}
        self._latest: dict[int, int] = {}
        self._reachable = [self.instance]
        self._store(self.instance, 1, {"site": site})

    @property
    def own(self) -> Row:
        """The row of this process."""
        return self.rows[self.instance]

    def of_neighbor(self, link: Link) -> Row:
        """Returns the row of the process that was last connected; it is empty if there was none."""
        return self.rows.get(link.outages.instance or 0) or Row()

    def version_of(self, instance: int) -> int:
        """Returns the newest known version of a row, or 0."""
        return self._latest.get(instance, 0)

    def has_told(self, link: Link, field: str) -> bool:
        """Whether a neighbour has confirmed the current value of a field, or is leaving itself."""
        version = self._versions[self.instance].get(field, 0)
        return link.seen_version >= version or bool(self.of_neighbor(link).failure)

    def reachable(self, joins: Callable[[Row, Row], bool] = lambda *_: True) -> dict[int, Row]:
        """Returns the rows to which a chain of connections leads, whose ends `joins` accepts."""
        rows, found = self.rows, [self.instance]
        for one in found:  # A breadth-first search.
            for other in rows[one].links:
                is_new = other in rows and other not in found
                if is_new and one in rows[other].links and joins(rows[one], rows[other]):
                    found.append(other)
        return {instance: rows[instance] for instance in found}

    def publish(self, **fields: Any) -> None:
        """Changes some fields of this process's row at once."""
        with self.changed:
            if new := {name: x for name, x in fields.items() if getattr(self.own, name) != x}:
                self._store(self.instance, self.version_of(self.instance) + 1, new)

    def publish_links(self) -> None:
        """Publishes the current connections."""
        with self.changed:
            sessions = [link.connection for link in self.links.values()]
            self.publish(links=[session.instance for session in sessions if session is not None])

    def merge(self, instance: int, version: int, fields: Any) -> None:
        """Applies a ROW frame, unless this site already has that version of the row."""
        is_typed = isinstance(fields, dict) and all(
            type(value) is _TYPES.get(name) for name, value in fields.items()
        )
        with self.changed:
            if instance == self.instance or version <= self.version_of(instance):
                return
            row = (
                dataclasses.replace(self.rows.get(instance, Row()), **fields) if is_typed else None
            )
            if row is None or not (_is_well_formed(row) and self._is_valid(row)):
                raise Refused("an invalid description of a site")
            self._store(instance, version, fields)

    def wait(self, rows: Mapping[int, Row], seconds: float) -> None:
        """Waits for a time, or until the board no longer has these `rows`."""
        with self.changed:
            self.changed.wait_for(lambda: self.rows is not rows, seconds)

    def forward(self, session: Any) -> None:
        """Sends a connection the changes that it lacks. Rows that no longer matter are left out."""
        for instance in dict.fromkeys([*self._reachable, *self.members]):
            known, version = session.versions.get(instance, 0), self._latest[instance]
            if version <= known or instance == session.instance:
                continue
            row = self.rows[instance]
            names = [name for name, since in self._versions[instance].items() if since > known]
            # Times are frequent and not urgent, and a site's own neighbours get them from it.
            if names == ["times"] and instance != self.instance and session.instance in row.links:
                continue
            body = frames.encode_json({name: getattr(row, name) for name in names})
            session.versions[instance] = version
            session.send(frames.encode(Kind.ROW, instance, version, body=[body]))

    def _store(self, instance: int, version: int, fields: Mapping[str, Any]) -> None:
        with self.changed:
            row = dataclasses.replace(self.rows.get(instance, Row()), **fields)
            self._versions.setdefault(instance, {}).update(dict.fromkeys(fields, version))
            self._latest[instance] = version
            self.rows = {**self.rows, instance: row}
            if "links" in fields:
                self._reachable = list(self.reachable())
            for link in self.links.values():
                if (session := link.connection) is not None:
                    self.forward(session)
            self.changed.notify_all()


def read_failure(fields: list[Any]) -> Failure:
    """Returns a failure in a row, with texts that are safe for a terminal."""
    site, message, kind = fields
    return Failure(
        frames.printable(site, 200), frames.printable(message, 4000), failures.Kind(kind)
    )


def _is_well_formed(row: Row) -> bool:
    numbers = [*row.links, *row.saved, row.wants, row.save_at, row.meet_at, row.stop_at]
    are_numbers = all(type(x) is int and 0 <= x < 2**64 for x in numbers)
    reasons = [row.failure, *row.ended.values(), *row.expelled.values()]
    return are_numbers and all(x == [] or _is_failure(x) for x in reasons)


def _is_failure(fields: Any) -> bool:
    has_texts = type(fields) is list and list(map(type, fields)) == [str] * len(Failure._fields)
    return has_texts and fields[-1] in list(failures.Kind)
