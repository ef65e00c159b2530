"""A sum over all real sites outside of training, which is computed once and then stored.

The sites meet, add their arrays, store the sum, and wait until their neighbours have stored it too. The
roster's keyed digests tie a restarted site to its earlier values. A site that has stored a sum never
computes it again, and hands it to any neighbour that has missed it.
"""

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import comparison, labels
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.formats import Spec
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver import fingerprints, handover, outcomes, stored_sums
from ccl_jax.sites.driver.call import Call, ChangedValues
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.outcomes import Outcome, Result, Roster
from ccl_jax.sites.driver.points import Offer
from ccl_jax.sites.driver.run_identity import OwnData
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step import sums
from ccl_jax.sites.driver.stored_sums import StoredSum

_NEW_RUN = "stop all sites, and start again with a new --workdir at every site"


class Summands(NamedTuple):
    """The contribution of one site.

    Attributes:
      arrays: Its finite float64 and int64 arrays, whose sums cannot overflow.
      layout: A checksum of their names, original dtypes and shapes.
      form: The same information, as values that must be equal at all sites.
      settings: Further values that must be equal.
      facts: JSON values that all sites receive in the roster.
      prepares_run: Whether the sum precedes the run of a command, which can `StartAgain`.
    """

    arrays: list[np.ndarray]
    layout: str
    form: Mapping[str, Any]
    settings: Mapping[str, Any]
    facts: dict[str, Any]
    prepares_run: bool = False


class _OwnValues(OwnData):
    """Ties a site's values to one sum."""

    def __init__(
        self, label: str, summands: Summands, connection: Connection, directory: RunDirectory
    ) -> None:
        digest = f"{summands.layout} {fingerprints.digest(summands.arrays)}"
        super().__init__(digest, summands.facts, connection, directory)
        self._label = label

    def check_joined(self, roster: Roster) -> None:
        source = "the other sites have begun"
        self.check_sites(roster, source)
        entry = roster[self._connection.site]
        if entry["certificate"] != self.entry["certificate"]:
            raise ValueError(
                f"This site's key has changed, so it cannot verify that the sum {self._label!r} that "
                f"{source} contains its values. Restore this site's run directory, or {_NEW_RUN}."
            )
        self.check_workdir(entry, f"the sum {self._label!r}")
        if not self.has_digest_of(entry):
            raise self.changed(source)

    def check_sites(self, sites: Roster | list[str], source: str) -> None:
        """Raises ValueError unless a sum's entries or names fit the site file."""
        names = self._connection.names
        if len(sites) != len(names) or (isinstance(sites[0], str) and sites != names):
            raise ValueError(
                f"The sum {self._label!r} that {source} is over other sites than {', '.join(names)}, "
                f"which the site file lists. Restore the site file, or {_NEW_RUN}."
            )

    def changed(self, source: str) -> ValueError:
        """Returns the error for a site whose values are not those in a sum."""
        return ChangedValues(
            f"This site's values differ from those in the sum {self._label!r} that {source}. To "
            "continue, pass the original values. For a further sum, pass another label. To use the "
            f"changed values, {_NEW_RUN}."
        )


def total(
    connection: Connection,
    directory: RunDirectory,
    log: SiteLog,
    graph: nx.Graph,
    label: str,
    summands: Summands,
    disclosure: Disclosure,
    refusal: Refusal | None,
) -> Result:
    """Returns the sums and the roster: from the directory, from a neighbour, or newly computed.

    Args:
      connection: The information with which the site connects.
      directory: Its run directory, which the caller has locked.
      log: Receives its notes.
      graph: All sites and the links that they may use.
      label: The name of the sum.
      summands: This site's contribution.
      disclosure: The messages of the sum.
      refusal: A reason why the site cannot take part, which it announces instead.
    """
    own, stored = (
        _OwnValues(label, summands, connection, directory),
        stored_sums.read(directory, label),
    )
    if stored is not None:
        source = f"is stored in {directory.path}"
        own.check_sites(stored.shared["sites"], source)
        has_same_sizes = list(map(len, stored.shared["sums"])) == [x.size for x in summands.arrays]
        # The run of a command verifies the data itself, and its sums may contain noise.
        if not (has_same_sizes if summands.prepares_run else stored.digest == own.digest):
            raise refusal.at_this_site() if refusal else own.changed(source)
        # A command repeats dozens of sums, which its user has never named.
        (log.write if summands.prepares_run else log.note)(
            f"Using the sum {label!r} that {source}."
        )
    connection = dataclasses.replace(
        connection, secure_sums=any(content.is_masked for content in disclosure.contents)
    )
    form = {**summands.form, "secure_sums": connection.secure_sums}
    if summands.prepares_run:  # The flags of the command decide what it sums.
        form = {labels.DERIVED + key: value for key, value in form.items()}
    settings = (
        fingerprints.versions() | {**summands.settings, **form} | settings_of_stored(directory)
    )
    roster = stored.shared["entries"] if stored else ()
    call = Call(
        connection, directory.path, log, graph, f"sum {label}", settings, own, disclosure, roster
    )
    call.prepares_run = summands.prepares_run
    offer_stored(call, directory)
    refusal = call.recording.refusal(disclosure) or refusal
    read = functools.partial(_read, directory, label)
    if stored is None:
        with call.connected(refusal):
            stored = _compute(call, summands)
            stored_sums.write(directory, label, stored)
            log.write(f"Stored the sum {label!r}.")
            call.succeed(read)
            _confirm(call, directory, label, stored, connection.patience_seconds)
    elif refusal is None and (connection.trusts_peers or not stored.is_exact):
        call.succeed(read)
        if not stored.is_confirmed:
            with call.connected():
                _confirm(call, directory, label, stored, call.farewell_seconds)
    pairs = zip(stored.shared["sums"], summands.arrays, strict=True)
    arrays = [np.array(numbers, like.dtype).reshape(like.shape) for numbers, like in pairs]
    return Result(stored.shared["entries"], {}, arrays)


def settings_of_stored(directory: RunDirectory) -> dict[str, Any]:
    """Returns the values by which sites find out that their directories have different sums."""
    return {
        f"the stored sum {label!r}": comparison.fingerprint(outcomes.run_id(x.roster), [])
        for label, x in stored_sums.origins(directory).items()
    }


def offer_stored(call: Call, directory: RunDirectory) -> None:
    """Offers all sums in a directory during a call, even if the program has not repeated them."""
    calls, place = call.outcomes.calls, call.own.entry["workdir"]
    for label, origin in stored_sums.origins(directory).items():
        protection = Protection.NONE if origin.is_exact else Protection.PRIVATE
        read = functools.partial(_read, directory, label)
        offer = outcomes.Offer(read, {}, protection, call.connection.trusts_peers)
        name = f"sum {label}"
        calls.setdefault(outcomes.mark(name, place), Outcome(name, origin.roster, offer))


def _compute(call: Call, summands: Summands) -> StoredSum:
    group, disclosure = Group(call), call.disclosure
    flat = [x.ravel() for x in summands.arrays if x.size]

    def work(_: Mapping[int, Offer]) -> Result:
        call.begin(call.roster or group.entries())
        call.recording.begin(outcomes.run_id(call.roster), disclosure)
        if not flat:
            return Result(call.roster, {}, [])
        group.agree_on_masks()
        return Result(
            call.roster, {}, sums.total(group, "sum over sites", flat, disclosure.of_results)
        )

    result, source = group.complete(Offer, work, list(map(Spec.of, flat)))
    if source is not None:  # An earlier process of this site has sent its values.
        call.recording.begin(outcomes.run_id(call.roster), disclosure)
        call.log.note(f"Received the {call.board.own.call} from {source}, which has stored it.")
    totals = iter(result.arrays)
    shared = {
        "sites": call.connection.names,
        "entries": list(result.roster),
        "sums": [next(totals).tolist() if x.size else [] for x in summands.arrays],
    }
    return StoredSum(shared, call.own.digest, False, bool(disclosure.exact))


def _confirm(
    call: Call, directory: RunDirectory, label: str, stored: StoredSum, seconds: float
) -> None:
    if names := handover.stay(call, seconds):
        call.log.note(
            f"warning: {', '.join(names)} did not confirm the sum {label!r}. This site continues, and "
            "offers the sum again while it trains or repeats this call."
        )
    else:
        stored_sums.write(directory, label, stored._replace(is_confirmed=True))


def _read(directory: RunDirectory, label: str) -> Result:
    """Returns the flat arrays that have entries. JSON keeps integers and floats apart."""
    if (stored := stored_sums.read(directory, label)) is None:
        raise ValueError(f"{directory.path} no longer holds the sum {label!r}.")
    arrays = [np.array(numbers) for numbers in stored.shared["sums"] if numbers]
    return Result(stored.shared["entries"], {}, arrays)
