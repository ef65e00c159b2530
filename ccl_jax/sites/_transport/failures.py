"""The reason why a site leaves a run or a sum, which is passed on to every site that must leave too.

The texts never contain the message of an exception, which could quote the site's data.
"""

from typing import NamedTuple

NON_FINITE = "a non-finite value"

_DIVERGENCE_ADVICE = (
    "First check the data of every site for missing or extreme values. If they are correct, lower --lr "
    "(with --compression, lower --gossip_rate). Then start all sites with a new --workdir."
)


class Failure(NamedTuple):
    """The fields of a FAILED frame.

    Attributes:
      site: The name of the site at which the failure has occurred.
      message: The error message for the other sites.
      is_final: Whether a restart of that site cannot help, so nobody should wait for it.
    """

    site: str
    message: str
    is_final: bool


def of_exception(site: str, error: BaseException) -> Failure:
    """Returns the failure of a site whose program has raised an exception."""
    message = (
        f"The program at {site} has raised an exception ({type(error).__name__}). Correct the problem "
        "that is reported there, and start the stopped sites again."
    )
    return Failure(site, message, is_final=False)


def of_divergence(site: str) -> Failure:
    """Returns the failure of a site whose own model is no longer finite."""
    message = f"Training at {site} has produced {NON_FINITE}. {_DIVERGENCE_ADVICE}"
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
