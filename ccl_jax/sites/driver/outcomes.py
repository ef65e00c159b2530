"""The sums and runs that a site's program has ended, and for which a neighbour may still wait.

A site recognises its own call among those of a neighbour by a `mark`. The outcomes are kept in memory. A
restarted program rebuilds them, because it repeats its calls, and finished ones return their results.
"""

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.sites._transport import frames, identity
from ccl_jax.sites._transport.failures import Failure
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.connection import Connection

Roster = Sequence[Mapping[str, Any]]


class Result(NamedTuple):
    """The result of a call, which is the same at all sites.

    Attributes:
      roster: The entries of all sites.
      facts: Further JSON values.
      arrays: The sums, or the leaves of the consensus model.
    """

    roster: Roster
    facts: dict[str, Any]
    arrays: list[np.ndarray]


class Offer(NamedTuple):
    """A stored result that a site hands to any neighbour that has missed it.

    Attributes:
      read: Returns the result. It raises OSError or ValueError if that no longer exists.
      settings: The settings of the call, which the neighbour must have as well.
      protection: The protection of the result.
      consents: Whether the site may send it without protection.
      checksum: Differs between two results of one run, which two groups have ended after a failure.
    """

    read: Callable[[], Result]
    settings: Mapping[str, Any]
    protection: Protection
    consents: bool
    checksum: str = ""


class Outcome(NamedTuple):
    """A call that has ended.

    Attributes:
      name: Its name within the run directory.
      roster: The entries of all sites.
      end: The offer of its result, or the reason why it has none.
    """

    name: str
    roster: Roster
    end: Offer | Failure


def mark(name: str, identifier: str) -> str:
    """Identifies a call by its name and its `run_id`, or by a site's directory while that is unknown."""
    return frames.checksum([name, identifier])


def run_id(roster: Roster) -> str:
    """Returns the identifier that all sites have for the call with this roster."""
    return frames.checksum(roster)


def marks(name: str, roster: Roster, sites: Iterable[int]) -> list[str]:
    """Returns the marks that these sites may have for a call, even after losing their directories."""
    directories = [roster[site].get("workdir", "") for site in sites if site < len(roster)]
    return [mark(name, identifier) for identifier in (run_id(roster), *directories)]


@dataclasses.dataclass
class Outcomes:
    """The ended calls of one site.

    Attributes:
      calls: Each of them in the order of the program, by the `mark` of this site's directory.
      absent: The names of the sites without which the last run has ended.
    """

    calls: dict[str, Outcome] = dataclasses.field(default_factory=dict)
    absent: frozenset[str] = frozenset()

    def return_to(self, own_mark: str) -> None:
        """Forgets a call that is repeated, and all later ones, which the program will repeat too."""
        while own_mark in self.calls:
            self.calls.popitem()

    def by_mark(self, neighbors: Iterable[int]) -> dict[str, Outcome]:
        """Returns the outcomes by every mark that a neighbour may have for them."""
        sites = list(neighbors)
        return {
            x: call for call in self.calls.values() for x in marks(call.name, call.roster, sites)
        }


_outcomes: dict[str, Outcomes] = {}


def of(connection: Connection) -> Outcomes:
    """Returns the outcomes of a site. One process may run several sites in threads."""
    certificate = connection.entries[connection.site].certificate
    return _outcomes.setdefault(identity.fingerprint(certificate), Outcomes())
