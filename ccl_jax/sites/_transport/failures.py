"""The reason why a site leaves a run or a sum, which is passed on to every site that must leave too.

Only a `Refusal` is quoted. The message of any other exception could contain the site's data.
"""

import contextlib
from collections.abc import Iterator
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


@contextlib.contextmanager
def refusing() -> Iterator[None]:
    """Turns the ValueError of a check that reads only settings and the roster into a `Refusal`."""
    try:
        yield
    except ValueError as error:
        raise Refusal(str(error)) from None


class Failure(NamedTuple):
    """The fields of a FAILED frame.

    Attributes:
      site: The name of the site at which the failure has occurred.
      message: The error message for the other sites.
      is_final: Whether a restart of that site cannot help, so nobody should wait for it.
      is_refusal: Whether all sites stop at once, even if they could continue without that site.
    """

    site: str
    message: str
    is_final: bool
    is_refusal: bool = False


def of_refusal(site: str, reason: str) -> Failure:
    """Returns the failure of a site that refuses to continue. Other options can make it continue."""
    message = f"{site} has refused to continue: {reason}"
    return Failure(site, message, is_final=False, is_refusal=True)


def of_exception(site: str, error: BaseException) -> Failure:
    """Returns the failure of a site whose program has raised an exception."""
    message = (
        f"The program at {site} has raised an exception ({type(error).__name__}). Correct the problem "
        "that is reported there, and start the stopped sites again."
    )
    return Failure(site, message, is_final=False)


def of_divergence(site: str) -> Failure:
    """Returns the failure of a site whose training has diverged."""
    message = (
        f"Training at {site} has produced {NON_FINITE} or an exploding loss. {_DIVERGENCE_ADVICE}"
    )
    return Failure(site, message, is_final=True)


def of_invalid_message(site: str, problem: str) -> Failure:
    """Returns the failure of a site that has sent `problem`, a phrase of `frames.Refused`."""
    advice = _DIVERGENCE_ADVICE
    if NON_FINITE not in problem:
        advice = (
            "Check that all sites use the same version, and start the stopped sites again. If the error "
            "recurs, start all sites with a new --workdir."
        )
    return Failure(site, f"{site} sent {problem}. {advice}", is_final=True)


def of_moving_on(site: str) -> Failure:
    """Returns the failure of a site that is in a later call, and has no result of this one."""
    message = (
        f"{site} has left this run or sum, and its program has continued with a later call. See its "
        "site.log for the cause. To try again, repeat this call at all sites."
    )
    return Failure(site, message, is_final=True)


def of_absence(site: str) -> Failure:
    """Returns the failure of a site that has missed the end of a run, and has not returned since."""
    message = (
        f"{site} left the previous run and has not returned, but a sum or a new run needs every site. "
        f"Restart the program at {site}, and then at the stopped sites. To continue without {site}, "
        "remove it from the site file, and pass a new --workdir at every site."
    )
    return Failure(site, message, is_final=False)
