"""A sum over all real sites outside of training, which is computed once and then stored.

1. The sites agree on a roster, as at the `start` of a run. Its entries describe each site's arrays, so
   all sites find the same mistake. Their keyed digests tie a restarted site to its earlier values.
2. They add the arrays along a fixed tree. A restarted site receives its neighbours' logs again.
3. Each site stores the sum, and waits until its neighbours have stored it too.

A site that has stored a sum never computes it again. At every later stage, including training, it hands
the sum to any neighbour that asks for it; see `_transport.handover` and `history`.
"""

import contextlib
import functools
import itertools
import math
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import comparison, diagnosis, failures, frames
from ccl_jax.sites._transport.handover import Activity, HandedOver, Handover
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.session import Process
from ccl_jax.sites.driver import (
    departure,
    fingerprints,
    history,
    key_agreement,
    life,
    run_identity,
    stored_sums,
)
from ccl_jax.sites.driver.connection import PATIENCE_SECONDS, Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.neighbors import Neighbors
from ccl_jax.sites.driver.recording import Recording
from ccl_jax.sites.driver.run_identity import Entries
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.start import Start
from ccl_jax.sites.driver.step import secure_sums
from ccl_jax.sites.driver.stored_sums import StoredSum
from ccl_jax.sites.driver.waiting import describe_connection

_POLL_SECONDS = 0.02
_NOTE_SECONDS = 15

# The roster of all sites must fit into one frame, so it has only a checksum of a larger pytree.
_MAX_NAMED_LEAVES = 200

# A float64 takes at most 24 characters in JSON. The rest is for the separators.
_CHARACTERS_PER_NUMBER = 32

_FACT_TYPES: dict[str, type] = {"layout": str, "forms": dict, "problem": str, "columns": dict}
_SHARED_TYPES: dict[str, type] = {"sites": list, "entries": list, "sums": list}
_ENTRY_TYPES: dict[str, type] = {
    "salt": str,
    "keyed_digest": str,
    "certificate": str,
    "workdir": str,
}

_NEW_RUN = "stop all sites, and start again with a new --workdir at every site"


class Summands(NamedTuple):
    """The contribution of one site.

    Attributes:
      arrays: Its finite float64 and int64 arrays, whose sums cannot overflow.
      forms: The original dtype and shape of each array, by name.
      problem: An error message if the site's values cannot be summed, and otherwise "".
      columns: The labels of the arrays' axes, in the form that `comparison` compares.
    """

    arrays: list[np.ndarray]
    forms: dict[str, str]
    problem: str = ""
    columns: dict[str, Any] | None = None


class JointSum:
    """One site's part in a sum.

    Args:
      connection: The information with which the site connects.
      directory: Its run directory, which the caller has locked.
      log: Receives its notes.
      graph: All sites and the links that they may use.
      label: The name of the sum.
      summands: This site's contribution.
      disclosure: The messages of the sum.
    """

    def __init__(
        self,
        connection: Connection,
        directory: RunDirectory,
        log: SiteLog,
        graph: nx.Graph,
        label: str,
        summands: Summands,
        disclosure: Disclosure,
    ) -> None:
        self._connection, self._directory, self._log = connection, directory, log
        self._graph, self._label, self._summands = graph, label, summands
        self._disclosure, self._names = disclosure, connection.names
        layout = frames.checksum(list(summands.forms.items()))
        forms = summands.forms if len(summands.forms) <= _MAX_NAMED_LEAVES else {}
        facts = {"layout": layout, "forms": forms, "problem": summands.problem}
        facts["columns"] = summands.columns or {}
        digest = f"{layout} {fingerprints.digest(summands.arrays)}"
        self._own = run_identity.OwnData(digest, facts, {}, connection)
        self._own.place_in(directory)
        self._call = history.Call(connection, directory, history.name_of_sum(label))
        numbers = sum(x.size + 1 for x in summands.arrays)
        max_characters = frames.MAX_FRAME_BYTES + _CHARACTERS_PER_NUMBER * numbers
        # The history keeps this function, so it must not refer to the arrays.
        self._new_node = functools.partial(
            _new_node, connection, directory, log, graph, label, max_characters
        )

    def result(self, refusal_of_run: failures.Refusal | None = None) -> list[np.ndarray]:
        """Returns the sum of each array, from the directory, from a neighbour, or newly computed.

        Args:
          refusal_of_run: The site's refusal of a run that this sum prepares, which it announces instead.
        """
        directory, label = self._directory, self._label
        stored = stored_sums.read(directory, label)
        id = "" if stored is None else _id_of(stored.shared["entries"])
        self._recording = Recording(self._connection, directory.path, label, id)
        refusal = refusal_of_run or self._recording.refusal(self._disclosure)
        if stored is not None:
            self._check_stored(stored)
            self._log.note(f"Using the sum {label!r} that is stored in {directory.path}.")
            self._record_result(stored)
            may_offer = refusal is None and (self._connection.trusts_peers or not stored.is_exact)
            if may_offer and not stored.is_confirmed:
                with self._recording.open(self._disclosure):
                    # The neighbours may have left long ago, so even an infinite patience must end.
                    self._confirm(stored, min(self._connection.patience_seconds, PATIENCE_SECONDS))
        elif refusal is not None:
            with self._call.recording_failure():
                departure.refuse(*self._connect(), refusal)
        else:
            with self._recording.open(self._disclosure):
                with self._call.recording_failure():
                    is_exact = bool(self._disclosure.exact)
                    stored = StoredSum(self._obtain(), self._own.digest, False, is_exact)
                    stored_sums.write(directory, label, stored)
                self._log.write(f"Stored the sum {label!r}.")
                self._record_result(stored)
                self._confirm(stored, self._connection.patience_seconds)
        pairs = zip(stored.shared["sums"], self._summands.arrays, strict=True)
        return [np.array(numbers, like.dtype).reshape(like.shape) for numbers, like in pairs]

    def _record_result(self, stored: StoredSum) -> None:
        call = self._call
        call.id = _id_of(stored.shared["entries"])
        call.record_result(functools.partial(_offer_sum, self._new_node, call, self._label))

    def _confirm(self, stored: StoredSum, patience_seconds: float) -> None:
        if self._wait_for_neighbors(patience_seconds):
            stored_sums.write(self._directory, self._label, stored._replace(is_confirmed=True))

    def _connect(self) -> tuple[Node, "_AllSites"]:
        """Returns the node of the sum, which is not open yet, and its exchange."""
        node = self._make_node(Activity.SUMMING)
        diagnosis.check_proxy(node)
        self._log.write(f"Starting the sum {self._label!r}.")
        patience_seconds = self._connection.patience_seconds
        return node, _AllSites(node, self._graph, patience_seconds, self._log.note)

    def _obtain(self) -> dict[str, Any]:
        """Returns the shared part of the `StoredSum`."""
        node, neighbors = self._connect()
        with node, departure.delivering_failure(neighbors):
            try:
                return self._compute(node, neighbors)
            except HandedOver as handed_over:
                shared = self._accept(handed_over)
                # An earlier process of this site has sent its values.
                self._recording.begin(_id_of(shared["entries"]), self._disclosure)
                return shared

    def _compute(self, node: Node, neighbors: "_AllSites") -> dict[str, Any]:
        process = node.process

        def join(entries: Entries) -> None:
            process.handover.id = _id_of(entries)
            self._call.join(process.handover.id)

        if self._summands.problem:
            neighbors.give_up(neighbors.patience_seconds, ValueError(self._summands.problem))
        start = Start(node, neighbors, self._own.entry, self._log.note, join, self._call.absent)
        while not start.wait_until_ready(start.wait_for_entries(), {}):
            pass
        # An error below may close the node before the thread that received the roster forwards it.
        process.announce_roster()
        roster = process.roster.agreed
        with failures.refusing():
            _check_facts(roster, self._names)
        self._check_joined(roster, "the other sites are computing")
        join(roster)
        self._recording.begin(_id_of(roster), self._disclosure)

        neighbors.start({})
        neighbors.begin_step(0)
        if self._connection.secure_sums:
            # A restarted site repeats its messages, so it needs the same masks for the same values.
            context = f"sum {_id_of(roster)} of {self._own.digest}"
            neighbors.is_secure = True
            neighbors.masks = key_agreement.for_fixed_values(neighbors, self._connection, context)
        values, protection = {node.site: self._summands.arrays}, self._disclosure.of_results
        sums = secure_sums.total_of_all_sites(neighbors, "sum over sites", values, protection)
        while any(link.has_unsent for link in process.links.values()):
            time.sleep(_POLL_SECONDS)
        return {
            "sites": self._names,
            "entries": _stored_entries(roster),
            "sums": [x.ravel().tolist() for x in sums],
        }

    def _accept(self, handed_over: HandedOver) -> dict[str, Any]:
        """Checks the sum that a neighbour has sent."""
        source, shared = f"{handed_over.neighbor} has stored", None
        with contextlib.suppress(frames.Refused):
            shared = frames.decode_json(handed_over.text.encode(errors="replace"))
        # A sum that is too long for these arrays is invalid too.
        if shared is None or not _is_valid_shared(shared):
            raise self._changed_values(source)
        self._check_sites(shared, source)
        self._check_joined(shared["entries"], source)
        if not _fits(shared["sums"], self._summands.arrays):
            raise self._changed_values(source)
        self._log.note(f"Received the sum {self._label!r}, which {source}.")
        return shared

    def _wait_for_neighbors(self, patience_seconds: float) -> bool:
        """Offers the stored sum; returns False if the patience runs out before all have stored it."""
        node = self._make_node(Activity.WAITING)
        diagnosis.check_proxy(node, has_begun=True)
        process, began = node.process, time.monotonic()
        note_at = began + _NOTE_SECONDS
        with node:
            while unconfirmed := ", ".join(_unconfirmed(process)):
                if process.failure is not None:
                    raise process.failure
                if time.monotonic() - began > patience_seconds and not process.handover.is_sending:
                    self._log.note(
                        f"warning: {unconfirmed} did not confirm the sum {self._label!r} within "
                        f"{patience_seconds:g} seconds. This site continues, and offers the sum again "
                        "while it trains or repeats this call."
                    )
                    return False
                if time.monotonic() > note_at:
                    note_at = math.inf
                    self._log.note(f"Waiting for {unconfirmed} to store the sum {self._label!r}.")
                time.sleep(_POLL_SECONDS)
        return True

    def _make_node(self, activity: Activity) -> Node:
        node = self._new_node(activity)
        life.open_gate(node, self._connection, self._disclosure)
        self._call.attach(node)
        self._recording.watch(node)
        return node

    def _check_stored(self, stored: StoredSum) -> None:
        source = f"is stored in {self._directory.path}"
        self._check_sites(stored.shared, source)
        if stored.digest != self._own.digest:
            raise self._changed_values(source)

    def _check_sites(self, shared: dict[str, Any], source: str) -> None:
        if shared["sites"] != self._names:
            raise ValueError(
                f"The sum {self._label!r} that {source} is over the sites "
                f"{frames.printable(', '.join(shared['sites']))}, but the site file lists "
                f"{', '.join(self._names)}. Restore the site file, or {_NEW_RUN}."
            )

    def _check_joined(self, entries: Entries, source: str) -> None:
        """Raises ValueError unless this site has the values that it had when the sum began."""
        entry = entries[self._connection.site]
        if entry["certificate"] != self._own.entry["certificate"]:
            raise ValueError(
                f"This site's key has changed, so it cannot verify that the sum {self._label!r} that "
                f"{source} contains its values. Restore this site's run directory, or {_NEW_RUN}."
            )
        if not self._own.has_digest_of(entry):
            raise self._changed_values(source)
        self._own.check_workdir(entry, f"the sum {self._label!r}")

    def _changed_values(self, source: str) -> ValueError:
        return ValueError(
            self._summands.problem
            or f"This site's values differ from those in the sum {self._label!r} that {source}. To "
            "continue, pass the original values. For a further sum, pass another label. To use the "
            f"changed values, {_NEW_RUN}."
        )


class _AllSites(Neighbors):
    """An exchange that waits for every site, so the tree and the order of additions are fixed."""

    _deadline = math.inf
    _error: Exception

    @property
    def has_all_members(self) -> bool:
        return True

    def give_up(self, seconds: float, error: Exception) -> None:
        """Makes the wait for the other sites end with an error after some time."""
        self._deadline, self._error = time.monotonic() + seconds, error

    def check_before_start(self) -> None:
        super().check_before_start()
        if time.monotonic() > self._deadline:
            raise self._error

    def _report_wait(self, neighbor: int) -> None:
        if not self.wait.is_time_for_note():
            return
        link = self.links[neighbor]
        reason = describe_connection(link)
        if link.connection is None:
            reason = diagnosis.explain(self._node, neighbor)
        self._note(f"Waiting for {link.name} in a sum. {reason}")


def _new_node(
    connection: Connection,
    directory: RunDirectory,
    log: SiteLog,
    graph: nx.Graph,
    label: str,
    max_characters: int,
    activity: Activity,
) -> Node:
    has_trained = (directory.path / "summary.json").exists()
    texts = stored_sums.texts(directory, with_exact=connection.trusts_peers)
    handover = Handover(texts, activity, label, has_trained, max_characters)
    edges = frames.checksum(sorted(map(sorted, graph.edges)))
    settings = {
        **fingerprints.versions(),
        "program": "sum_over_sites",
        "graph": comparison.fingerprint(edges, []),
    }
    return life.make_node(connection, graph, settings, log, _is_valid_facts, handover)


def _offer_sum(
    new_node: Callable[[Activity], Node], call: history.Call, label: str, node: Node, neighbor: str
) -> None:
    """Is a `history.Offer` for a stored sum, given the first three arguments."""
    stored = stored_sums.read(call.directory, label)
    if stored is None or _id_of(stored.shared["entries"]) != call.id:
        raise ValueError(f"{call.directory.path} no longer holds the sum {label!r}.")
    process = new_node(Activity.WAITING).process
    if label not in process.handover.texts:
        raise ValueError(f"This site has not consented to send the sum {label!r}.")
    call.describe_past(process.handover)
    deadline = time.monotonic() + history.OFFER_SECONDS
    with node.answering_as(process, neighbor):
        while _unconfirmed(process) and not node.is_closing:
            if time.monotonic() > deadline and not process.handover.is_sending:
                return
            time.sleep(_POLL_SECONDS)


def _unconfirmed(process: Process) -> list[str]:
    """Returns the neighbours that may still need the sum that this site has stored."""
    links = process.links.values()
    return process.handover.unconfirmed(link.name for link in links if link.failure is None)


def _stored_entries(roster: Entries) -> list[dict[str, Any]]:
    return [{key: entry[key] for key in _ENTRY_TYPES if key in entry} for entry in roster]


def _id_of(roster: Entries) -> str:
    return frames.checksum(_stored_entries(roster))


def _check_facts(roster: Entries, names: Sequence[str]) -> None:
    """Raises the same ValueError at all sites unless their arrays can be added."""
    facts = [entry["facts"] for entry in roster]
    for own in facts:
        if own["problem"]:
            raise ValueError(frames.printable(own["problem"]))
    # A site without labels must not hide a difference between two others.
    labelled = [(name, x["columns"]) for name, x in zip(names, facts, strict=True) if x["columns"]]
    for one, other in itertools.combinations(labelled, 2):
        if problem := comparison.describe_difference(*one, *other):
            raise ValueError(frames.printable(problem, 2000))
    first = facts[0]
    for name, other in zip(names, facts, strict=True):
        if other["layout"] == first["layout"]:
            continue
        listed = f"the leaves at {names[0]} and at {name} have other names, order, shapes or dtypes"
        if first["forms"] and other["forms"] and first["forms"] != other["forms"]:
            listed = comparison.differences(
                f"at {names[0]}", first["forms"], f"at {name}", other["forms"]
            )
        raise ValueError(
            f"The sites' values cannot be added: {frames.printable(listed)}. Pass a pytree with the "
            "same structure, shapes and dtypes at all sites."
        )


def _is_valid_facts(facts: Any) -> bool:
    has_fields = frames.has_fields(facts, _FACT_TYPES)
    return has_fields and all(type(form) is str for form in facts["forms"].values())


def _is_valid_shared(shared: Any) -> bool:
    return (
        frames.has_fields(shared, _SHARED_TYPES)
        and all(type(name) is str for name in shared["sites"])
        and len(shared["entries"]) == len(shared["sites"])
        and all(map(_is_valid_entry, shared["entries"]))
    )


def _is_valid_entry(entry: Any) -> bool:
    """A stored sum may lack "workdir"."""
    return isinstance(entry, dict) and frames.has_fields({"workdir": ""} | entry, _ENTRY_TYPES)


def _fits(sums: list[Any], arrays: Sequence[np.ndarray]) -> bool:
    """Whether JSON values could be the flattened sums of these arrays."""

    def fits(numbers: Any, array: np.ndarray) -> bool:
        if not isinstance(numbers, list) or len(numbers) != array.size:
            return False
        if array.dtype == np.float64:
            return all(type(x) is float for x in numbers)
        return all(type(x) is int and abs(x) < 2**63 for x in numbers)

    return len(sums) == len(arrays) and all(map(fits, sums, arrays))
