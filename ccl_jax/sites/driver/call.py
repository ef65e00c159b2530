"""One call of `sum_over_sites` or `train_at_site`: whom a site can meet, and how it leaves.

A call ends with a result or with a failure, and the site stays until its neighbours know which. For the
result, see `handover`.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import networkx as nx

from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.sites._transport import comparison, diagnosis, failures, frames
from ccl_jax.sites._transport.board import Board, Row, read_failure
from ccl_jax.sites._transport.failures import Failure, Kind, Refusal
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.session import Log
from ccl_jax.sites.driver import outcomes, points, run_identity, serving, waiting
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.outcomes import Offer, Outcome, Result, Roster
from ccl_jax.sites.driver.recording import Recording
from ccl_jax.sites.driver.run_identity import OwnData
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.training.divergence import Diverged

POLL_SECONDS = 0.05
FAREWELL_SECONDS = 60.0

# After a crash, a neighbour may consider the old connection alive until it notices the silence.
_DUPLICATE_SECONDS = 45
_SAME_CALLS = (
    "Make the same calls in the same order at all sites, and pass the same --workdir to all calls of a "
    "site. To rejoin a run, pass its original --workdir; to start a new one, first stop all sites."
)
_SAME_RUN = (
    "Pass the --workdir of the same run at all sites, or start a new run with a new --workdir at every "
    "site."
)


class Unfit(ValueError):
    """This process cannot take part. The others are not told, so that a mistake never stops a run."""


class ChangedValues(ValueError):
    """This site's values are not those that it has added to a sum."""


class Finished(Exception):
    """A neighbour has the result of this call, which this site should fetch."""

    def __init__(self, neighbor: int) -> None:
        super().__init__(neighbor)
        self.neighbor = neighbor


class Call:
    """One site's part in a call. Nothing is sent outside of `connected`.

    Args:
      connection: The information with which the site connects.
      directory: Its run directory.
      log: Receives its notes.
      graph: All sites and the links that they may use.
      name: Distinguishes the call from the others in that directory: "sum LABEL" or "run of N steps".
      settings: The JSON values that must be equal at all sites, by the names that messages use.
      own: The record of the site's data.
      disclosure: The messages of the call.
      roster: The entries of all sites, if the site knows that the call has begun.

    Attributes:
      connection, log, graph, own, disclosure, roster: The arguments of the same names.
      name: The name of this site.
      links: The link to each neighbour, by its number.
      board: The rows of all processes.
      node: The site's server and clients.
      recording: The call's entry in the ledger.
      outcomes: The calls that this site has ended.
      server: Gives their results to the neighbours.
      absent: The sites that have left the run before this call.
      prepares_run: Whether this is a sum before the run of a command, which can `StartAgain`.
      stop: Returns the number of a signal that asks this site to stop, or 0.
    """

    def __init__(
        self,
        connection: Connection,
        directory: Path,
        log: SiteLog,
        graph: nx.Graph,
        name: str,
        settings: Mapping[str, Any],
        own: OwnData,
        disclosure: Disclosure,
        roster: Roster = (),
    ) -> None:
        self.connection, self.log, self.graph = connection, log, graph
        self.own, self.disclosure, self.roster = own, disclosure, roster
        names, site = connection.names, connection.site
        self.name, self._call_name = names[site], name
        edges = comparison.fingerprint(frames.checksum(sorted(map(sorted, graph.edges))), [])
        self.settings = {**settings, "the list of sites": names, "links": edges}
        self.links = {neighbor: Link(names[neighbor]) for neighbor in sorted(graph[site])}
        self.board = Board(site, self.links, _is_valid_row)
        # A neighbour with a problem reconnects every second, so each warning is shown only once.
        self.warn = functools.lru_cache(maxsize=64)(log.note)
        route = (connection.listen, connection.proxy)
        notes = Log(log.write, self.warn)
        self.node = Node(connection.entries, site, connection.key, self.board, notes, *route)
        run_id = outcomes.run_id(roster) if roster else ""
        label = name.removeprefix("sum ") if name.startswith("sum ") else ""
        self.recording = Recording(connection, directory, label, run_id, log.note)
        self.recording.watch(self.links.values())
        self.prepares_run = False
        self.stop: Callable[[], int] = lambda: 0
        self._timer = waiting.WaitTimer(self.links.values())
        self.outcomes = outcomes.of(connection)
        self.server = serving.Server(self.outcomes, self.board, self.links, log)
        self._own_mark = outcomes.mark(name, own.entry["workdir"])
        self.outcomes.return_to(self._own_mark)
        # Only one call gives up on these sites, so that its repetition can wait for them.
        self.absent, self.outcomes.absent = self.outcomes.absent, frozenset()
        self._polled_rows: Mapping[int, Row] = {}
        self._differs: dict[tuple[int, str, str], bool] = {}
        self._first_difference_at: float | None = None
        self.board.publish(name=self.name, call=name, mark=self._own_mark)
        if roster:
            self.begin(roster)

    @property
    def consents(self) -> bool:
        """Whether the gate admits exact messages: the site consents, and its ledger lists some."""
        return self.connection.trusts_peers and bool(self.disclosure.exact)

    @property
    def farewell_seconds(self) -> float:
        """The longest wait for a neighbour that may already have left, even with --patience=inf."""
        return min(self.connection.patience_seconds, FAREWELL_SECONDS)

    @contextlib.contextmanager
    def connected(self, refusal: Refusal | None = None) -> Iterator[None]:
        """Listens and dials. With a `refusal`, it only tells the neighbours, and raises ValueError."""
        diagnosis.check_proxy(self.node, has_begun=bool(self.roster))
        with contextlib.ExitStack() as stack:
            if refusal is None:  # Otherwise, even the names of columns and classes must stay here.
                stack.enter_context(self.recording.open(self.disclosure))
                self.board.publish(
                    settings=self.settings, entry={} if self.roster else self.own.entry
                )
                self.server.publish()
            else:
                self._publish_failure(failures.of_refusal(self.name, str(refusal)))
            # The time in which this site has compiled does not count as a neighbour's absence.
            for link in self.links.values():
                link.outages.reset()
            stack.enter_context(self.node)
            try:
                if refusal is not None:
                    raise refusal
                yield
            except (Stopped, KeyboardInterrupt, Unfit):
                raise
            except Refusal as error:
                self._depart(failures.of_refusal(self.name, str(error)))
                raise error.at_this_site() from None
            except Diverged:
                self._depart(failures.of_divergence(self.name))
                raise
            except BaseException as error:
                self._depart(failures.of_exception(self.name, error))
                raise

    def begin(self, roster: Roster) -> None:
        """Fixes the entries of all sites, whose checksum identifies the call from now on."""
        self.roster, run_id = roster, outcomes.run_id(roster)
        self.board.publish(run=run_id, mark=outcomes.mark(self._call_name, run_id))

    def leave(self, failure: Failure) -> NoReturn:
        """Passes on a failure that all sites report in the same words."""
        self._publish_failure(failure.without_return())
        raise failure.error() from None

    def poll(self) -> None:
        """Raises if this process must end, and gives the neighbours the results that they ask for."""
        if signal := self.stop():
            raise Stopped(signal)
        if self.node.login_error is not None:
            raise Unfit(str(self.node.login_error))
        for neighbor, link in self.links.items():
            first, last = self.node.busy_times.get(link.name, (0.0, 0.0))
            if last - first > _DUPLICATE_SECONDS:
                raise Unfit(diagnosis.explain(self.node, neighbor))
        if self._polled_rows is not self.board.rows:
            self._polled_rows = self.board.rows
            for link in self.links.values():
                self._share_roster(self.board.of_neighbor(link))
                self.server.answer(link)

    def report_wait(self, text: str) -> None:
        """Tells the operator about a long wait, with the state of each link that does not work."""
        if not self._timer.is_time_for_note():
            return
        sentences = [text]
        for neighbor, link in self.links.items():
            if failure := self.board.of_neighbor(link).failure:
                if (message := read_failure(failure).message) not in " ".join(sentences):
                    sentences.append(message)
            elif link.connection is None:
                sentences.append(diagnosis.explain(self.node, neighbor))
            elif waiting.is_silent(link):
                sentences.append(f"{link.name} has stopped responding, and may be frozen.")
        self.log.note(" ".join(sentences))

    def begin_wait(self) -> None:
        """Restarts the timer of `report_wait`."""
        self._timer.begin()

    # Whom this site can meet.

    def peers(self) -> dict[int, Row]:
        """Returns the reachable processes in this call, with the same settings and the same run."""
        rows = self.board.reachable(_are_in_same_call)
        return {x: row for x, row in rows.items() if not self._is_different(x, row)}

    def review(self) -> None:
        """Raises if the rows of the others end this call, and joins a run that they have begun.

        Raises:
          Finished: If a neighbour has the result.
        """
        for neighbor, link in self.links.items():
            has_result = self.board.of_neighbor(link).offers_result(self.board.own.mark)
            if has_result and link.connection is not None:
                raise Finished(neighbor)
        self._review_failures()
        self._review_differences()
        if not self.roster and (begun := [x.roster for x in self.peers().values() if x.roster]):
            self.join(begun[0])

    def failure_of(self, link: Link) -> Failure | None:
        """Returns the reason why a neighbour has left this call, once it is not worth waiting for."""
        own, row = self.board.own, self.board.of_neighbor(link)
        if fields := row.ended.get(own.mark) or own.expelled.get(str(link.outages.instance)):
            return read_failure(fields)
        if not self._concerns_this_call(row):
            return None
        failure = read_failure(row.failure)
        is_overdue = link.outages.exceed(self.connection.patience_seconds)
        if failure.kind is Kind.EXCEPTION and self.roster and not is_overdue:
            self.warn(f"warning: {link.name} has stopped. {failure.message}")
            return None
        return failure

    def _concerns_this_call(self, row: Row) -> bool:
        """Whether a row has a failure that matters. That of a stranger must not stop a run."""
        own = self.board.own
        if not row.failure or row.is_check or row.name == self.name or own.ended.get(row.mark):
            return False
        is_running = self.roster and self.disclosure.subject == "run"
        if not is_running or row.mark in outcomes.marks(own.call, self.roster, self.graph):
            return True
        # Sites of different runs leave together, even if one has gone before the others compared it.
        is_difference = row.settings and read_failure(row.failure).kind is Kind.REFUSAL
        return bool(is_difference) and not any(x.has_met for x in self.board.rows.values())

    def _review_failures(self) -> None:
        """Leaves after any site's refusal, and if the sites that have not failed are too few."""
        latest = {row.name: row for row in self.board.rows.values()}
        for row in filter(self._concerns_this_call, latest.values()):
            if (reason := read_failure(row.failure)).kind is Kind.REFUSAL:
                self.leave(reason)
        for link in self.links.values():
            if fields := self.board.of_neighbor(link).expelled.get(str(self.board.instance)):
                self.leave(read_failure(fields))
        failed = {k: failure for k, x in self.links.items() if (failure := self.failure_of(x))}
        others = self.graph.subgraph(self.graph.nodes - failed.keys())
        remaining = nx.node_connected_component(others, self.connection.site)
        needed = self.connection.min_sites if self.roster else None
        for failure in failed.values():
            if failure.kind is Kind.REFUSAL or len(remaining) < (needed or len(self.graph)):
                self.leave(failure)
            self.warn(f"warning: {failure.site} has stopped. {failure.message}")

    def _review_differences(self) -> None:
        """A process that differs from a working group leaves alone. Before a first meeting, all do."""
        rows = self.board.reachable(_are_in_same_call)
        different = [row for instance, row in rows.items() if self._is_different(instance, row)]
        if not different:
            self._first_difference_at = None
            return
        problem = describe_differences(list(rows.values())) or ""
        if not self.board.own.has_met and any(row.has_met for row in different):
            raise Unfit(problem)
        self._first_difference_at = self._first_difference_at or time.monotonic()
        # Waiting for all sites lets one message list all differences.
        is_complete = {row.name for row in rows.values()} >= set(self.connection.names)
        is_late = time.monotonic() - self._first_difference_at > self.farewell_seconds
        if (is_complete or is_late) and not any(row.has_met for row in rows.values()):
            self.leave(Failure(self.name, problem, Kind.REFUSAL))
        self.warn(f"warning: {problem}")

    def _is_different(self, instance: int, row: Row) -> bool:
        own = self.board.own
        key = (instance, own.run, row.run)  # The settings of a process never change.
        if key not in self._differs:
            self._differs[key] = describe_differences([own, row]) is not None
        return self._differs[key]

    def _share_roster(self, row: Row) -> None:
        """Publishes the roster if a neighbour has come to this call without it."""
        own = self.board.own
        is_new = row.token and not row.run and row.view != (own.view or None)
        if self.roster and is_new and _are_in_same_call(own, row):
            self.board.publish(roster=list(self.roster))

    def join(self, roster: Roster) -> None:
        """Takes part in a call that the others have begun, if this site's data are those in it."""
        try:
            self.own.check_joined(roster)
        except ValueError as error:
            if not (isinstance(error, ChangedValues) and self.prepares_run):
                raise Unfit(str(error)) from None
            # A run that has begun verifies the data itself, and its sums may contain noise.
            if not any(row.is_training for row in self.board.reachable().values()):
                self.leave(failures.of_new_data(self.name))
        self.begin(roster)

    # The end of the call.

    def succeed(
        self, read: Callable[[], Result], absent: Sequence[str] = (), checksum: str = ""
    ) -> None:
        """Records that the result is stored, and offers it from now on; the `absent` sites lack it."""
        offer = Offer(read, self.settings, self.disclosure.of_results, self.consents, checksum)
        self.outcomes.calls[self._own_mark] = Outcome(self._call_name, self.roster, offer)
        self.outcomes.absent = frozenset(absent)
        self.server.publish()

    def _publish_failure(self, failure: Failure) -> None:
        """Only the first reason counts."""
        if not self.board.own.failure:
            self.board.publish(failure=list(failure), token=0, view=0)

    def _depart(self, failure: Failure) -> None:
        """Stays until the neighbours know why this site leaves."""
        self._publish_failure(failure)
        failure = read_failure(self.board.own.failure)
        if self.roster:
            outcome = Outcome(self._call_name, self.roster, failure.without_return())
            self.outcomes.calls.setdefault(self._own_mark, outcome)
        # A site can refuse before it has met its neighbours.
        links = [
            x for x in self.links.values() if failure.kind is Kind.REFUSAL or x.outages.instance
        ]
        self.begin_wait()
        while not self.stop():
            told = self._told_by_others()
            awaited = [x for x in links if x.connection is not None or x.name not in told]
            if not (names := [x.name for x in awaited if self.must_tell(x, "failure")]):
                break
            text = f"{failure.message} Waiting to tell {', '.join(names)}; Ctrl-C ends the wait."
            self.report_wait(text)
            time.sleep(POLL_SECONDS / 5)

    def _told_by_others(self) -> set[str]:
        """Returns the sites that pass on this site's failure, and those connected to them."""
        rows, own = self.board.rows, self.board.own
        passing = [x for x, row in rows.items() if row is not own and row.failure == own.failure]
        return {rows[x].name for one in passing for x in (one, *rows[one].links) if x in rows}

    def must_tell(self, link: Link, field: str) -> bool:
        """Whether to wait until a neighbour has confirmed a field of this site's row."""
        is_away = link.outages.exceed(self.farewell_seconds)
        return not self.board.has_told(link, field) and not is_away


def describe_differences(rows: Sequence[Row]) -> str | None:
    """Returns an error message on everything that keeps these processes from working together."""
    # A site that still prepares a run has not chosen all the settings that the others train with.
    is_behind = any(row.is_summing for row in rows) and any(row.is_training for row in rows)
    settings = {} if is_behind else {row.name: row.settings for row in rows}
    if problem := comparison.describe_sites(settings):
        return problem
    calls = {row.name: row.call for row in rows}
    runs = {row.name: f"run {row.run}" for row in rows if row.run}
    for places, advice in ((calls, _SAME_CALLS), (runs, _SAME_RUN)):
        if len(set(places.values())) > 1:
            listed = "; ".join(
                f"{name} is in the {place}" for name, place in sorted(places.items())
            )
            return frames.printable(f"The sites differ: {listed}. {advice}", 4000)
    return None


def _are_in_same_call(one: Row, other: Row) -> bool:
    """Whether `other` still works on the call of `one`, and neither has ended the call of the other."""
    has_ended = other.failure or other.mark in other.ended
    is_elsewhere = one.mark in other.ended or other.mark in one.ended
    return not (has_ended or is_elsewhere or other.is_check)


def _is_valid_row(row: Row) -> bool:
    entries = [*row.roster, *[row.entry] * bool(row.entry)]
    has_offer = points.is_valid_offer(row.offer) or not (row.token or row.offer)
    return has_offer and all(map(run_identity.is_valid_entry, entries))
