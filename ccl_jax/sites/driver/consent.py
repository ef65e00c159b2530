"""The one rule of real sites, and the words with which a site refuses to break it.

A site sends nothing that depends on its records, unless differential privacy covers it or the site
consents. Masks are used wherever they work, but do not replace consent, because a total of gradients can
reveal single examples. Each site decides for itself, and a run takes place only if none refuses.
"""

import math
from collections.abc import Iterable, Sequence

from cryptography.hazmat.primitives.asymmetric import ec

from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.site_file import Entry
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.training import secure_sums
from ccl_jax.training.secure_sums import Obstacle

CLASSES_FLAG = "--class_names=NAME1,NAME2"

_CONSENT = "accept this risk with --trust_peers at every site"


def refusal(planned: Disclosure, has_begun: bool) -> Refusal:
    """Returns the refusal of a site that has not consented to the exact contents of a run or sum."""
    masks = ""
    if planned.obstacles:
        masks = f", and without masks because of {_listed(x.cause for x in planned.obstacles)}"
    elif any(content.is_masked for content in planned.exact):
        masks = "; masks hide each site's part of a sum, but not the total"
    protection = "a useful privacy guarantee" if planned.statement else "differential privacy"
    problem = (
        f"This {planned.subject} would send {_listed(x.name for x in planned.exact)} without "
        f"{protection}{masks}. The other sites could recover "
        f"{_listed(x.risk for x in planned.exact)}."
    )
    ways = f"To continue, either {planned.remedy}; or {_CONSENT}."
    if has_begun:
        ways = (
            f"To continue this run, {_CONSENT}. Otherwise, pass a new --workdir at every site, and "
            f"{planned.remedy}."
        )
    return Refusal(f"{problem} {ways}", local=planned.statement)


def refusal_of_total(planned: Disclosure, limit: float, total: float, local: str) -> Refusal:
    """Returns the refusal of a site whose ledger would have a `total` above its --dp_total_epsilon."""
    problem = (
        f"This {planned.subject} would exceed the site's limit of --dp_total_epsilon={limit:g}"
    )
    without_limit = "or remove the limit with --dp_total_epsilon=inf"
    if planned.exact:
        cause, ways = ", because it has no privacy guarantee", f"{planned.remedy}; {without_limit}"
    elif total == math.inf:
        cause = ", because no guarantee would cover all entries of its ledger"
        ways = f"pass another --ledger, if these are other patients; {without_limit}"
    else:
        cause, ways = "", "start a run with a smaller epsilon at every site; or raise the limit"
    return Refusal(f"{problem}{cause}. To continue, either {ways}.", local)


def remedy_of(flags: Sequence[str]) -> str:
    """Returns the `remedy` of a command that needs these flags to run without consent."""
    if not flags:
        return ""
    classes = ", with the classes of all sites" * (CLASSES_FLAG in flags)
    return f"pass {' '.join(flags)} at every site{classes}"


def _listed(phrases: Iterable[str]) -> str:
    *others, last = dict.fromkeys(phrases)
    return f"{', '.join(others)} and {last}" if others else last


def check_shared_noise(colluders: int | None, obstacles: Sequence[Obstacle]) -> None:
    """Raises ValueError if a real site cannot share the noise. No consent overrides this."""
    if colluders == 0:
        raise ValueError(
            "Shared noise with 0 colluders simulates a trusted server, which real sites do not have: "
            "each knows its own noise. Allow for at least 1 colluder."
        )
    if colluders is not None:
        secure_sums.require_for_shared_noise(obstacles)


def obstacles_to_masks(
    entries: Sequence[Entry], of_method: Sequence[Obstacle], is_wanted: bool | None
) -> list[Obstacle]:
    """Returns the reasons why these sites do not mask their sums.

    Args:
      entries: All sites.
      of_method: The obstacles among the settings of the training.
      is_wanted: The option `secure_sums`; None uses masks if that is possible.

    Raises:
      ValueError: If masks are required, but impossible.
    """
    obstacles = [*of_method, *secure_sums.obstacles_of_sites(len(entries))]
    obstacles += [
        Obstacle(
            f"the key of {entry.name}, which is not an elliptic-curve key",
            f"create a key at {entry.name} with experiments.site_key",
        )
        for entry in entries
        if not isinstance(entry.certificate.public_key(), ec.EllipticCurvePublicKey)
    ]
    if is_wanted:
        secure_sums.require(obstacles)
    return [secure_sums.SWITCHED_OFF] if is_wanted is False and not obstacles else obstacles
