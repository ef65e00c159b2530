"""The exchange of a real site, and what it does when a neighbour fails.

A site waits for a neighbour as long as the two are connected, however slow the neighbour is. By default,
it also waits for one that is away. With --min_sites, a method that tolerates dropped messages continues
without a neighbour that has been away for longer than the patience since it last completed a step, if
the `quorum` holds. It readmits the neighbour when it returns. For exact averages, see `group`.

A neighbour that has announced a failure needs its operator. A site that would have to wait for it saves,
passes the failure on and exits: after the patience, or at once if a restart cannot help. A `Refusal`
ends the run at all sites at once.

If a neighbour has already finished the run, the site repeats its missing steps with the logged messages
if it can, and otherwise fetches the result.
"""

import dataclasses
import functools
import math
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, NoReturn

import networkx as nx
import numpy as np

from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.sites._transport import diagnosis, failures
from ccl_jax.sites._transport.failures import Failure
from ccl_jax.sites._transport.formats import Arrays, Format, Spec
from ccl_jax.sites._transport.frames import Key, Kind, Label, Message, Refused
from ccl_jax.sites._transport.link import REJOIN, RESULT, Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.absences import Record
from ccl_jax.sites.driver.step.exchange import Exchange, Outgoing, Receive
from ccl_jax.sites.driver.step.tree import Edge
from ccl_jax.sites.driver.waiting import WaitTimer, describe_connection

START = -1
"""The step of the messages that precede training, which compute the initial model."""

_MODEL = "rejoin"

# The messages that hold whole states or models.
_STATE_MESSAGES = (_MODEL, "state", "consensus model", "final merge", "result model", "best model")

# The messages that are not finite after a gradient that an optimizer has skipped.
_GRADIENT_MESSAGES = ("gradients", "mean of all agents", "state")

# The longest time for which a site waits for its neighbours to try a failed run again.
_RETRY_SECONDS = 60


class Behind(Exception):
    """A neighbour is far ahead, and has offered its model. This site should skip to its step."""

    def __init__(self, neighbor: int) -> None:
        super().__init__(neighbor)
        self.neighbor = neighbor


class MissedEnd(Exception):
    """A neighbour has finished, and this site cannot catch up. It should fetch the result."""

    def __init__(self, neighbor: int) -> None:
        super().__init__(neighbor)
        self.neighbor = neighbor


class Rejoining(NamedTuple):
    """The information with which a site continues without a neighbour, and readmits it.

    Attributes:
      steps: The number of steps of the run.
      catch_up_steps: A site that is at most this far behind catches up instead of skipping steps.
      get_model: Returns this site's model and optimizer state after its last completed step.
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
      note: Shows a line to the user.
      min_sites: The number of connected sites that continue without the others; None waits.

    Attributes:
      process: The state of the node.
      patience_seconds: The argument of the same name.
      wait: Spaces the notes on a wait.
      end_step: The step at which this site is going to end, if that is earlier than planned.
      stop: Returns the number of a signal that asks this site to stop, or 0.
      record: The steps in which neighbours were absent.
      is_state_finite: False if a healthy state has infinite values, such as a mask or a best loss.
      skips_non_finite: Returns whether the optimizer copes with gradients that are not finite.
    """

    def __init__(
        self,
        node: Node,
        graph: nx.Graph,
        patience_seconds: float,
        note: Callable[[str], None],
        min_sites: int | None = None,
    ) -> None:
        super().__init__(graph, [node.site])
        self._node, self.process, self._note = node, node.process, note
        self.patience_seconds = patience_seconds
        self._gives_up, self._min_sites = min_sites is not None, int(min_sites or len(graph))
        self._next = self._awaited = Key(START, 0)
        self.links = node.process.links
        self.wait = WaitTimer(self.links.values())
        self.stop: Callable[[], int] = lambda: 0
        self._rejoining: Rejoining | None = None
        self.record = Record()
        self.is_state_finite = True
        self.skips_non_finite: Callable[[], bool] = lambda: False
        self.end_step: int | None = None
        self._earlier_failure: Failure | None = None

    def check_before_start(self) -> None:
        """Raises the error, if any, that ends the wait for the other sites."""
        self._raise_if_ended()

    def start(self, run: Mapping[str, Any], rejoining: Rejoining | None = None) -> None:
        """Asks the neighbours for messages.

        Args:
          run: Values that must be equal at all sites.
          rejoining: None if the method does not tolerate dropped messages.
        """
        self._rejoining = rejoining
        for link in self.links.values():
            link.last_rejoin_step = rejoining.steps if rejoining else -1
        self.process.run = run
        for session in self.process.connections():
            session.send_ready()

    def last_step_heard(self) -> int:
        """Returns the last step of which a neighbour has messages from an earlier process, or -1.

        This waits for each neighbour that is not given up.
        """
        self._wait_until_ready()
        steps = [link.last_step_delivered for link in self.links.values()]
        return max((step for step in steps if step is not None), default=-1)

    def last_step_requested(self) -> int:
        """Returns the last step from which a neighbour has asked for messages; waits like the above."""
        self._wait_until_ready()
        return max((link.requested_step for link in self.links.values()), default=START)

    def wait_until_connected(self) -> None:
        """Waits for a connection to every neighbour, which shows that their settings are equal."""
        self.wait.begin()
        for neighbor, link in self.links.items():
            while link.outages.instance is None:
                self.check_before_start()
                self.check_for_failures()
                self._report_wait(neighbor)
                time.sleep(0.05)

    def recall(self, failure: Failure) -> None:
        """Assumes that a neighbour has left after this earlier failure, unless it connects soon."""
        self._earlier_failure = failure
        for link in self.links.values():
            with link.changed:
                if link.outages.instance is None and link.failure is None:
                    link.failure = failure

    def check_for_failures(self) -> None:
        """Raises ConnectionError if a neighbour has failed, and there is no point in waiting for it."""
        for link in self.links.values():
            if self._has_failed(link):
                self._leave_because_of(link)

    def leave(self, failure: Failure) -> NoReturn:
        """Passes on the failure of another site, without which this site cannot continue."""
        self.process.depart(failure)
        raise ConnectionError(failure.message) from None

    def begin_step(self, step: int) -> None:
        """Starts a training step; `step` is the number of steps done."""
        self._raise_if_ended()
        self._next = Key(step, 0)
        for neighbor, link in self.links.items():
            link.begin_step(step)
            self._review(neighbor)
            self._readmit(link, step)
            if not link.is_used(step):
                self._record_absence(neighbor)
        self._check_for_end(step)

    def is_connected(self, edge: Edge) -> bool:
        return self.links[edge[1]].is_used(self._next.step)

    def send(
        self, name: str, outgoing: Outgoing, protection: Protection = Protection.NONE
    ) -> Receive:
        key = self._next
        self._next = Key(key.step, key.slot + 1)
        for edge, (format, value) in outgoing.items():
            if self.is_connected(edge):
                self.links[edge[1]].send(make_message(key, name, format, value, protection))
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
                self._offer_model(other, step, received or model)
        return step, received or model

    def announce_checkpoint(self, step: int) -> None:
        """Tells the neighbours that they can discard the messages before this step."""
        self.process.saved_step = step
        self.process.announce(Kind.SAVED, step=step)

    def fetch(self, neighbor: int, formats: Mapping[str, Format]) -> list[Any]:
        """Receives the messages of the result, by name, from a neighbour that has finished."""
        link = self.links[neighbor]
        instance = link.outages.instance
        self._note(f"{link.name} has finished the run without this site. Fetching the result.")

        def wait() -> None:
            self._raise_if_ended()
            if self._is_overdue(link) or link.outages.instance != instance:
                raise ConnectionError(
                    f"{link.name} was lost while it sent the result. Run the command of a finished "
                    "neighbour with --serve, and repeat this command."
                )

        link.ask_for_result()
        try:
            return [
                link.receive(Key(RESULT, slot), name, self._accepted(name, format), wait)
                for slot, (name, format) in enumerate(formats.items())
            ]
        except Refused as refused:
            raise ConnectionError(
                f"{link.name} sent {refused}. Use the same version at all sites."
            ) from None

    def _wait_until_ready(self) -> None:
        for neighbor, link in self.links.items():
            self.wait.begin()
            while link.last_step_delivered is None and not link.is_dropped:
                self._wait_for(neighbor)
                time.sleep(0.05)

    def _accepted(self, name: str, format: Format) -> Format:
        if isinstance(format, Arrays) and name in _STATE_MESSAGES and not self.is_state_finite:
            return dataclasses.replace(format, allows_non_finite=True)
        if isinstance(format, Arrays) and name in _GRADIENT_MESSAGES:
            return dataclasses.replace(format, allows_non_finite=self.skips_non_finite)
        return format

    def _receive(self, neighbor: int, key: Key, name: str, format: Format) -> Any:
        link, self._awaited = self.links[neighbor], key
        format = self._accepted(name, format)
        self.wait.begin()
        try:
            return link.receive(key, name, format, functools.partial(self._wait_for, neighbor))
        except Refused as refused:
            if link.peer_last_key is not None:
                raise MissedEnd(neighbor) from None
            failure = failures.of_invalid_message(link.name, str(refused))
            # After several failures at the end, sites may disagree on whether to repeat a sum.
            if not self._may_drop_at_end():
                link.failure = failure
                if (session := link.connection) is not None:
                    session.expel(failure)
            self._after_invalid_message(link, f"{link.name} sent {refused}", failure)
            return None

    def _after_invalid_message(self, link: Link, problem: str, failure: Failure) -> None:
        if not self._has_quorum(without=[link.name]):
            self.leave(failure)
        self._note(f"warning: {problem}. Continuing without it.")
        link.drop()

    def _may_drop_at_end(self) -> bool:
        """Whether this is the last step of gossip that may continue without a neighbour."""
        if self._rejoining is None or not self._gives_up:
            return False
        return self._next.step + 1 in (self._steps, self.end_step)

    @property
    def _steps(self) -> int:
        """The length of a run that can be rejoined, which a request to stop shortens."""
        assert self._rejoining is not None
        request = self.process.stop_requests.current
        return min(self._rejoining.steps, request.step) if request else self._rejoining.steps

    def _raise_if_neighbor_finished(self) -> None:
        for neighbor, link in self.links.items():
            if link.peer_last_key is not None:
                raise MissedEnd(neighbor)

    def _check_for_end(self, step: int) -> None:
        """Keeps a site that the others have left out of the end from training on alone."""
        for neighbor, link in self.links.items():
            if link.peer_last_key is not None and not link.is_used(step):
                raise MissedEnd(neighbor)
        if self._rejoining is None or step >= self._steps - 1:
            return
        # A neighbour that is in its last step readmits nobody, but it will soon have a result.
        self.wait.begin()
        while True:
            used = {site: link for site, link in self.links.items() if not link.is_dropped}
            connected = [site for site, link in used.items() if link.connection is not None]
            if not connected or min(x.first_step for x in used.values()) < self._steps:
                return
            self._raise_if_neighbor_finished()
            self._wait_for(connected[0])
            time.sleep(0.05)

    def _wait_for(self, neighbor: int) -> None:
        self._raise_if_ended()
        last_key = self.links[neighbor].peer_last_key
        if last_key is not None and last_key < self._awaited:
            raise MissedEnd(neighbor)
        has_failed = self._has_failed(self.links[neighbor])
        # A returning site must get an answer from every neighbour, even from one that waits in the
        # middle of a step. That wait may depend, through other sites, on the returning site itself.
        for other, link in self.links.items():
            self._review(other)
            if self._next.step != START:
                self._readmit(link, self._next.step + 1)
        if not self.links[neighbor].is_dropped:
            if has_failed:
                self._leave_because_of(self.links[neighbor])
            self._report_wait(neighbor)

    @property
    def _tolerates_absence(self) -> bool:
        """Whether the method could continue without a site."""
        return self._rejoining is not None

    def _has_failed(self, link: Link) -> bool:
        """Whether a neighbour has left after a failure, and is not worth waiting for any more."""
        if (failure := link.failure) is None or link.connection is not None:
            return False
        if failure is self._earlier_failure:
            return link.outages.exceed(min(self.patience_seconds, _RETRY_SECONDS))
        will_continue = self._gives_up and self.patience_seconds < math.inf
        return self._is_overdue(link) or (failure.is_final and not will_continue)

    def _leave_because_of(self, link: Link) -> None:
        if (failure := link.failure) is not None:  # A restarted neighbour may have just connected.
            self.leave(failure)

    def _report_wait(self, neighbor: int) -> None:
        if not self.wait.is_time_for_note():
            return
        link, step = self.links[neighbor], self._next.step
        where = f"at step {step + 1}" if step >= 0 else "before the next step"
        if link.connection is not None:
            self._note(f"Waiting for {link.name} {where}. {describe_connection(link)}")
        elif (failure := link.failure) is not None:
            self._note(f"Waiting for {link.name} {where}. {failure.message}")
        else:
            self._note(
                f"Waiting for {link.name} {where}. {diagnosis.explain(self._node, neighbor)} If it has "
                "already finished the run, start its command there with --serve."
                + self._advice_on_loss(neighbor)
            )

    def _advice_on_loss(self, neighbor: int) -> str:
        """Returns further sentences for the note on a neighbour that is away."""
        if not self._tolerates_absence:
            return ""
        if self._gives_up:
            return " To continue without it, enough sites must be connected, all with --min_sites."
        majority = self._smallest_group
        others = self.graph.subgraph(self.graph.nodes - {neighbor})
        if len(nx.node_connected_component(others, self._node.site)) < majority:
            return ""
        return f" To continue without it, restart the other sites with --min_sites={majority}."

    @property
    def _smallest_group(self) -> int:
        """The smallest valid value of `min_sites`."""
        return len(self.graph) // 2 + 1

    def _review(self, neighbor: int) -> None:
        """Decides whether to give up on a neighbour."""
        link = self.links[neighbor]
        if self._rejoining:
            self._report_links()
        if link.is_dropped:
            return
        is_missing = link.has_gap or self._is_overdue(link)
        may_drop = is_missing and self._has_quorum()
        if is_missing and not (may_drop and self._may_drop_at_end()):
            self._raise_if_neighbor_finished()
        if link.has_gap and self._rejoining:
            link.drop()  # It is readmitted for the next step.
        elif link.has_gap and (session := link.connection) is not None:
            problem = (
                f"{link.name} has lost its last checkpoint, without which this method cannot continue. "
                "Restore its run directory, or start a new run with a new --workdir at every site."
            )
            self.process.warn(f"warning: {problem}")
            session.refuse(problem)
        elif self._is_overdue(link) and may_drop:
            link.drop()
            self._note(
                f"warning: {link.name} has been away for more than {self.patience_seconds:g} seconds "
                "since it last completed a step. "
                f"Continuing without it from step {max(0, self._next.step) + 1}."
            )

    def _readmit(self, link: Link, step: int) -> None:
        """Uses the link to a neighbour that has returned from `step` on, which may be after the end."""
        # Without --min_sites, a neighbour that has lost messages misses only the current step.
        is_expected = link.next_to_send is not None or not self._gives_up
        if self._rejoining and link.is_dropped and is_expected and step != START:
            if step < self._steps:
                self._note(f"{link.name} is connected again at step {step + 1}.")
            self._offer_model(link, step, self._rejoining.get_model())

    def _offer_model(self, link: Link, step: int, model: list[np.ndarray]) -> None:
        format = Arrays(tuple(map(Spec.of, model)))
        link.rejoin(make_message(Key(step, REJOIN), _MODEL, format, model, self.of_steps))

    def _is_far_ahead(self, link: Link, step: int) -> bool:
        """Whether the neighbour has offered a step that this site cannot reach by catching up."""
        if self._rejoining is None or link.is_dropped or link.first_step >= self._steps:
            return False
        # The initial model cannot be computed without the neighbours.
        return link.first_step > step + (0 if step == START else self._rejoining.catch_up_steps)

    def _is_overdue(self, link: Link) -> bool:
        return link.outages.exceed(self.patience_seconds)

    def _report_links(self) -> None:
        used = [x.name for x in self.links.values() if x.connection and not x.is_dropped]
        if fields := self.process.quorum.update(self.process.name, used, self._min_sites):
            self.process.report_links(**fields)

    def _has_quorum(self, without: Collection[str] = ()) -> bool:
        """Whether gossip may continue with the sites that are connected now."""
        if self._rejoining is None or not self._gives_up:
            return False
        self._report_links()
        return self.process.quorum.holds(self.process.name, without)

    def _raise_if_ended(self) -> None:
        if signal := self.stop():
            raise Stopped(signal)
        if self.process.failure is not None:
            raise self.process.failure

    def _record_absence(self, neighbor: int) -> None:
        self.record.miss(neighbor, max(0, self._next.step) + 1)


def make_message(
    key: Key, name: str, format: Format, value: Any, protection: Protection
) -> Message:
    """Encodes a value as the message with this key and name."""
    return Message(key, Label.of(name, format.layout), format.encode(value), protection, name)
