"""The exchange of a real site, and what it does when a neighbour fails.

A site waits for a neighbour as long as the two are connected, however slow the neighbour is. If the
connection has been lost for longer than the patience, there are three cases:

  * A method that tolerates dropped messages continues without the neighbour, and readmits it when it
    returns. A site that has lost all of its neighbours waits instead, because it has probably been cut
    off itself, and would otherwise run ahead of the others. Of two sites, either continues alone.
  * Any other method waits.
  * In a run with --coordinator, a restarted site cannot be found again, so all sites save and exit.
"""

import functools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.sites._absences import Record
from ccl_jax.sites._exchange import Edge, Exchange, Outgoing, Receive
from ccl_jax.sites._transport import diagnosis
from ccl_jax.sites._transport.formats import Arrays, Format, Spec
from ccl_jax.sites._transport.frames import Key, Kind, Label, Message, Refused
from ccl_jax.sites._transport.link import REJOIN, Link
from ccl_jax.sites._transport.node import Node

START = -1
"""The step of the messages that precede training, which compute the initial model."""

_MODEL = "rejoin"

_INVALID_MESSAGE_ADVICE = (
    "If training has diverged, start all sites with a new --workdir and a lower --lr (with "
    "--compression, a lower --gossip_rate). Otherwise check that all sites use the same version, and "
    "start the stopped sites again. If the error recurs, start all sites with a new --workdir."
)

# A site that fails at the start has no run directory to resume.
_RESTART_ADVICE = "all sites with --resume, or with a new --workdir if the run had not begun yet"

# A wait is reported after this long, and then again at this interval.
_FIRST_NOTE_SECONDS, _NOTE_INTERVAL_SECONDS = 15, 600


class Behind(Exception):
    """A neighbour is far ahead, and has offered its model. This site should skip to its step."""

    def __init__(self, neighbor: int) -> None:
        super().__init__(neighbor)
        self.neighbor = neighbor


class Rejoining(NamedTuple):
    """The information with which a site continues without a neighbour, and readmits it.

    Attributes:
      steps: The number of steps of the run.
      catch_up_steps: A site that is at most this far behind catches up instead of skipping steps.
      get_model: Returns this site's model after its last completed step.
    """

    steps: int
    catch_up_steps: int
    get_model: Callable[[], list[np.ndarray]]


class Neighbors(Exchange):
    """Exchanges messages over the links of a node.

    Args:
      node: The open node of this site.
      graph: All sites and their links.
      patience_seconds: How long to wait for a disconnected neighbour.
      stops_together: Whether all sites exit if one is lost.
      note: Shows a line to the user.

    Attributes:
      stop: Returns the number of a signal that asks this site to stop, or 0.
      record: The steps in which neighbours were absent.
    """

    def __init__(
        self,
        node: Node,
        graph: nx.Graph,
        patience_seconds: float,
        stops_together: bool,
        note: Callable[[str], None],
    ) -> None:
        super().__init__(graph, [node.site])
        self._node, self._process, self._note = node, node.process, note
        self._patience_seconds, self.stops_together = patience_seconds, stops_together
        self._next = Key(START, 0)
        self._next_note = 0.0
        self.links = node.process.links
        self.stop: Callable[[], int] = lambda: 0
        self._rejoining: Rejoining | None = None
        self.record = Record()

    def agree(self, entry: Any, saved: Sequence[Any] | None) -> list[Any]:
        """Waits until the entries of all sites are known, and returns them.

        Args:
          entry: This site's entry.
          saved: The entries with which the run was started, if it is resumed.
        """
        roster = self._process.roster
        if saved is None:
            roster.set_own(self._node.site, entry)
        else:
            roster.restore(saved)
        self._announce(Kind.ROSTER, **roster.to_fields())
        self._next_note = time.monotonic() + _FIRST_NOTE_SECONDS
        while missing := roster.missing():
            self._raise_if_ended()
            if self._is_time_for_note():
                names = ", ".join(self._node.entries[site].name for site in missing)
                lost = [site for site, link in self.links.items() if link.connection is None]
                reasons = [diagnosis.explain(self._node, site) for site in lost]
                self._note(" ".join([f"Waiting for {names} to start.", *reasons]))
            if self.stops_together:
                for neighbor in self.links:
                    self._review(neighbor)
            time.sleep(0.05)
        return roster.entries()

    def start(self, run: Mapping[str, Any], rejoining: Rejoining | None = None) -> None:
        """Asks the neighbours for messages.

        Args:
          run: Values that must be equal at all sites.
          rejoining: None if training must not continue without a neighbour.
        """
        self._rejoining = rejoining
        for link in self.links.values():
            link.last_rejoin_step = rejoining.steps if rejoining else -1
        self._process.run = run
        for session in self._process.connections():
            session.send_ready()

    def last_step_heard(self) -> int:
        """Returns the last step of which a neighbour has messages from an earlier process, or -1.

        This waits for each neighbour that is not given up.
        """
        for neighbor, link in self.links.items():
            self._next_note = time.monotonic() + _FIRST_NOTE_SECONDS
            while link.last_step_delivered is None and not link.is_dropped:
                self._wait_for(neighbor)
                time.sleep(0.05)
        steps = [link.last_step_delivered for link in self.links.values()]
        return max((step for step in steps if step is not None), default=-1)

    def begin_step(self, step: int) -> None:
        self._raise_if_ended()
        self._next = Key(step, 0)
        for neighbor, link in self.links.items():
            link.begin_step(step)
            self._review(neighbor)
            self._readmit(link, step)
            if not link.is_used(step):
                self._record_absence(neighbor)

    def is_connected(self, edge: Edge) -> bool:
        return self.links[edge[1]].is_used(self._next.step)

    def send(self, name: str, outgoing: Outgoing) -> Receive:
        key = self._next
        self._next = Key(key.step, key.slot + 1)
        for edge, (format, value) in outgoing.items():
            if self.is_connected(edge):
                self.links[edge[1]].send(_message(key, name, format, value))
        return functools.partial(self._receive_all, key, name)

    def _receive_all(self, key: Key, name: str, incoming: Mapping[Edge, Format]) -> dict[Edge, Any]:
        received = {}
        for edge, format in incoming.items():
            neighbor, link = edge[1], self.links[edge[1]]
            value = self._receive(neighbor, key, name, format)
            if link.is_used(key.step):
                received[edge] = value
                continue
            if self._is_far_ahead(link, key.step):
                raise Behind(neighbor)
            self._record_absence(neighbor)
        return received

    def skip_ahead(self, neighbor: int, model: list[np.ndarray]) -> tuple[int, list[np.ndarray]]:
        """Returns the step and model of a neighbour that is far ahead, and continues from that step.

        If the neighbour is lost before its model has arrived, the result has this site's `model`.
        """
        link, format = self.links[neighbor], Arrays(tuple(map(Spec.of, model)))
        done, step, received = max(0, self._next.step), link.first_step, None
        # After a reconnection, the neighbour may offer a later step instead.
        while received is None and self._is_far_ahead(link, self._next.step):
            step = link.first_step
            link.begin_step(step)
            received = self._receive(neighbor, Key(step, REJOIN), _MODEL, format)
        source = f"the model of {link.name}" if received else "this site's own model"
        self._note(f"Rejoining at step {step + 1} with {source}.")
        if step > done:
            self.record.skipped.append([done + 1, step])
        for other in self.links.values():
            if not other.is_dropped:
                _offer_model(other, step, received or model)
        return step, received or model

    def announce_checkpoint(self, step: int) -> None:
        """Tells the neighbours that they can discard the messages before this step."""
        self._process.saved_step = step
        self._announce(Kind.SAVED, step=step)

    def wait_until_saved(self, step: int) -> None:
        """Stays available at the end of a run, until no neighbour can need a message again."""

        def is_settled(link: Link) -> bool:
            has_left = link.name in self._process.farewells or self._is_overdue(link)
            return not link.is_used(step - 1) or link.peer_saved_step >= step or has_left

        while not all(map(is_settled, self.links.values())) and not self.stop():
            time.sleep(0.02)

    def _announce(self, kind: Kind, **fields: Any) -> None:
        for session in self._process.connections():
            session.send(kind, **fields)

    def _receive(self, neighbor: int, key: Key, name: str, format: Format) -> Any:
        link = self.links[neighbor]
        self._next_note = time.monotonic() + _FIRST_NOTE_SECONDS
        try:
            return link.receive(key, name, format, functools.partial(self._wait_for, neighbor))
        except Refused as refused:
            if (session := link.connection) is not None:
                session.refuse(f"{link.name} sent {refused}. {_INVALID_MESSAGE_ADVICE}")
            problem = f"{link.name} sent {refused}"
            if self._rejoining is None:
                raise ConnectionError(f"{problem}. {_INVALID_MESSAGE_ADVICE}") from None
            self._note(f"warning: {problem}. Continuing without it.")
            link.drop()
            return None

    def _wait_for(self, neighbor: int) -> None:
        self._raise_if_ended()
        # A returning site must get an answer from every neighbour, even from one that waits in the
        # middle of a step. That wait may depend, through other sites, on the returning site itself.
        for other, link in self.links.items():
            self._review(other)
            if self._next.step != START:
                self._readmit(link, self._next.step + 1)
        link = self.links[neighbor]
        if link.is_dropped or not self._is_time_for_note():
            return
        where = f"at step {max(0, self._next.step) + 1}"
        if link.connection is not None:
            self._note(
                f"Waiting for {link.name} {where}. It is connected, but is computing or waiting itself."
            )
        else:
            self._note(
                f"Waiting for {link.name} {where}. {diagnosis.explain(self._node, neighbor)}"
            )

    def _review(self, neighbor: int) -> None:
        """Decides whether to give up on a neighbour."""
        link = self.links[neighbor]
        if link.is_dropped:
            return
        if link.has_gap and self._rejoining:
            link.drop()  # It is readmitted for the next step.
        elif link.has_gap and (session := link.connection) is not None:
            problem = (
                f"{link.name} has lost its last checkpoint, without which this method cannot continue. "
                "Restore its run directory, or start a new run with a new --workdir at every site."
            )
            self._process.warn(f"warning: {problem}")
            session.refuse(problem)
        elif self._is_overdue(link) and self.stops_together:
            raise ConnectionError(self._explain_loss(link))
        elif self._is_overdue(link) and self._rejoining and not self._is_cut_off():
            link.drop()
            self._note(
                f"warning: {link.name} has been disconnected for more than {self._patience_seconds:g} "
                f"seconds. Continuing without it from step {max(0, self._next.step) + 1}."
            )

    def _explain_loss(self, link: Link) -> str:
        """Returns the error that ends a run with --coordinator when a neighbour is overdue."""
        if link.bytes_received:
            return (
                f"{link.name} has disconnected, and a run with --coordinator requires all sites. "
                f"Restart {_RESTART_ADVICE}. With --sites, training can survive a lost site."
            )
        return (
            f"No connection to {link.name} was made within {self._patience_seconds:g} seconds "
            "(--patience). If it has stopped, see its error message. Otherwise allow all TCP ports "
            "between the sites, because --coordinator uses random ports, or use --sites, which needs "
            "only one."
        )

    def _readmit(self, link: Link, step: int) -> None:
        """Uses the link to a neighbour that has returned from `step` on, which may be after the end."""
        if self._rejoining and link.is_dropped and link.next_to_send is not None and step != START:
            if step < self._rejoining.steps:
                self._note(f"{link.name} is connected again at step {step + 1}.")
            _offer_model(link, step, self._rejoining.get_model())

    def _is_far_ahead(self, link: Link, step: int) -> bool:
        """Whether the neighbour has offered a step that this site cannot reach by catching up."""
        if self._rejoining is None or link.is_dropped or link.first_step >= self._rejoining.steps:
            return False
        # The initial model cannot be computed without the neighbours.
        return link.first_step > step + (0 if step == START else self._rejoining.catch_up_steps)

    def _is_overdue(self, link: Link) -> bool:
        seconds = time.monotonic() - link.disconnected_at
        return link.connection is None and seconds > self._patience_seconds

    def _is_cut_off(self) -> bool:
        return len(self.graph) > 2 and not self._process.connections()

    def _raise_if_ended(self) -> None:
        if signal := self.stop():
            raise Stopped(signal)
        if self._process.failure is not None:
            raise self._process.failure
        for name, signal in list(self._process.farewells.items()) if self.stops_together else ():
            if signal:
                raise Stopped(signal)
            raise ConnectionError(
                f"{name} has stopped; see its error message for the cause. Then restart "
                f"{_RESTART_ADVICE}."
            )

    def _is_time_for_note(self) -> bool:
        if time.monotonic() < self._next_note:
            return False
        self._next_note = time.monotonic() + _NOTE_INTERVAL_SECONDS
        return True

    def _record_absence(self, neighbor: int) -> None:
        self.record.miss(neighbor, max(0, self._next.step) + 1)


def _message(key: Key, name: str, format: Format, value: Any) -> Message:
    return Message(key, Label.of(name, format.layout), format.encode(value))


def _offer_model(link: Link, step: int, model: list[np.ndarray]) -> None:
    link.rejoin(_message(Key(step, REJOIN), _MODEL, Arrays(tuple(map(Spec.of, model))), model))
