"""The reason why a site leaves a run or a sum, which is passed on to every site that must leave too.

Only a `Refusal` is quoted. The message of any other exception could contain the site's data.
"""

import enum
from typing import NamedTuple

NON_FINITE = "a non-finite value"

_DIVERGENCE_ADVICE = (
    "First check the data of every site for missing or extreme values. If they are correct, lower --lr "
    "(with --compression, lower --gossip_rate). Then start all sites with a new --workdir."
)


class Refusal(ValueError):
    """Ends a run or sum at all sites, which all raise a ValueError with this reason.

    The message is sent to the other sites, so it must contain only settings and facts of the roster.

    Attributes:
      local: Further sentences, which only this site shows.
    """

    def __init__(self, message: str, local: str = "") -> None:
        super().__init__(message)
        self.local = local

    def at_this_site(self) -> ValueError:
        """Returns the error that this site raises."""
        return ValueError(f"{self} {self.local}".strip())


class StartAgain(ConnectionError):
    """A site has returned with other data before the run began, so all sites repeat their sums."""


class Kind(enum.StrEnum):
    """What the other sites do about a failure."""

    EXCEPTION = enum.auto()  # A restart can help, so a call that has begun waits for the patience.
    FINAL = enum.auto()  # They continue without the site if they can, and otherwise leave.
    REFUSAL = enum.auto()  # They all leave.
    NEW_DATA = enum.auto()  # They all raise `StartAgain`.


class Failure(NamedTuple):
    """The reason why a site leaves.

    Attributes:
      site: The name of the site at which the failure has occurred.
      message: The error message for the other sites.
      kind: What they do about it.
    """

    site: str
    message: str
    kind: Kind = Kind.FINAL

    def without_return(self) -> "Failure":
        """Returns the failure as a site passes it on, which has already waited for a restart."""
        return self._replace(kind=Kind.FINAL) if self.kind is Kind.EXCEPTION else self

    def error(self) -> Exception:
        """Returns the exception of a site that leaves because of this failure."""
        types = {Kind.REFUSAL: Refusal, Kind.NEW_DATA: StartAgain}
        return types.get(self.kind, ConnectionError)(self.message)


def of_new_data(site: str) -> Failure:
    """Returns the failure of a site whose values differ from those in a sum that prepares a run."""
    message = f"{site} has returned with other data, so the sites prepare the run again."
    return Failure(site, message, Kind.NEW_DATA)


def of_refusal(site: str, reason: str) -> Failure:
    """Returns the failure of a site that refuses to continue. Other options can make it continue."""
    message = f"{site} has refused to continue: {reason}"
    return Failure(site, message, Kind.REFUSAL)


def of_exception(site: str, error: BaseException) -> Failure:
    """Returns the failure of a site whose program has raised an exception."""
    message = (
        f"The program at {site} has raised an exception ({type(error).__name__}). Correct the problem "
        "that is reported there, and start the stopped sites again."
    )
    return Failure(site, message, Kind.EXCEPTION)


def of_divergence(site: str) -> Failure:
    """Returns the failure of a site whose training has diverged."""
    message = (
        f"Training at {site} has produced {NON_FINITE} or an exploding loss. {_DIVERGENCE_ADVICE}"
    )
    return Failure(site, message)


def of_invalid_message(site: str, problem: str) -> Failure:
    """Returns the failure of a site that has sent `problem`, a phrase of `frames.Refused`."""
    advice = _DIVERGENCE_ADVICE
    if NON_FINITE not in problem:
        advice = (
            "Check that all sites use the same version, and start the stopped sites again. If the error "
            "recurs, start all sites with a new --workdir."
        )
    return Failure(site, f"{site} sent {problem}. {advice}")


def of_absence(site: str) -> Failure:
    """Returns the failure of a site that has missed the end of a run, and has not returned since."""
    message = (
        f"{site} left the previous run and has not returned, but a sum or a new run needs every site. "
        f"Restart the program at {site}, and then at the stopped sites. To continue without {site}, "
        "remove it from the site file, and pass a new --workdir at every site."
    )
    return Failure(site, message)
