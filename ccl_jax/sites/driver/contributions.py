"""The numbers of examples that the sites add to their masked totals, and the check of the `floor`.

The sites compare them before a run begins, and again whenever they form a group, because a restarted
site may have other options.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from ccl_jax.data import floor
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.consent import CONSENT

_NEEDED = (
    f"It needs {floor.FEWEST_OTHER_EXAMPLES} examples from at least {floor.FEWEST_OTHER_SITES} sites, "
    "besides those of the site that reads it."
)


class Contribution(NamedTuple):
    """The public numbers of one site.

    Attributes:
      shards: The number of training examples of each of its agents.
      per_step: The smallest number of different examples that enter the loss of a step.
      is_constant: Whether every step uses all of its examples.
      validation: The number of examples that enter a pooled validation.
    """

    shards: list[int]
    per_step: int
    is_constant: bool
    validation: int = 0


def is_valid(value: Any) -> bool:
    """Whether a value from another site has the fields of a `Contribution`."""
    types = dict(zip(Contribution._fields, (list, int, bool, int), strict=True))
    return (
        frames.has_fields(value, types)
        and len(value["shards"]) > 0
        and all(type(size) is int and 0 < size < 2**31 for size in value["shards"])
    )


def check(
    fields: Mapping[int, Any], connection: Connection, batch_size: int, is_private: bool
) -> None:
    """Raises Refusal unless every masked total hides its parts, or this site trusts the others.

    Args:
      fields: The `Contribution` of each site that takes part, as a dictionary.
      connection: The options of this site.
      batch_size: The batch size of the run.
      is_private: Whether differential privacy protects the steps.
    """
    if connection.trusts_peers or not connection.secure_sums:
        return
    if not all(map(is_valid, fields.values())):
        raise Refusal(
            "A site has sent invalid numbers of examples. Use the same version at all sites."
        )
    sites = {connection.entries[site].name: Contribution(**own) for site, own in fields.items()}
    min_sites = connection.min_sites or len(connection.entries)
    absent = max(0, len(sites) - min_sites)
    if not is_private:
        _check_steps(sites, batch_size, absent)
    if not is_private and min_sites < len(connection.entries):
        _check_changing_batches(sites, absent)
    if len(sites) == len(connection.entries):  # Otherwise, no validation is pooled.
        _check_validation(sites)


def allows_batch(
    fields: Mapping[int, Any], connection: Connection, name: str, site_batch_size: int
) -> bool:
    """Whether the steps would still pass `check` if the site `name` had this smaller batch size."""
    if connection.trusts_peers or not fields:
        return True
    counts = [
        min(own["per_step"], site_batch_size * len(own["shards"]))
        if connection.entries[site].name == name
        else own["per_step"]
        for site, own in fields.items()
    ]
    min_sites = connection.min_sites or len(connection.entries)
    return floor.holds(counts, absent=max(0, len(counts) - min_sites))


def _check_validation(sites: Mapping[str, Contribution]) -> None:
    validation = [site.validation for site in sites.values()]
    if any(validation) and not floor.holds(validation):
        counts = ", ".join(f"{site.validation:,} at {name}" for name, site in sites.items())
        raise Refusal(
            f"There are too few examples for validation ({counts}), so a pooled score could reveal "
            f"those of one site. {_NEEDED} Hold out more examples; or pass share_validation=False, "
            f"which excludes early_stopping; or {CONSENT}."
        )


def _check_steps(sites: Mapping[str, Contribution], batch_size: int, absent: int) -> None:
    counts = [site.per_step for site in sites.values()]
    if not floor.holds(counts, absent):
        listed = ", ".join(f"{site.per_step:,} at {name}" for name, site in sites.items())
        if absent:
            listed += f"; --min_sites allows {absent} of them to be absent"
        raise Refusal(
            f"Some steps have too few examples ({listed}), so a site could reconstruct them from the "
            f"total of the gradients. {_NEEDED} To continue, {_remedy(sites, batch_size, absent)}; or "
            f"train with differential privacy; or {CONSENT}."
        )


def _check_changing_batches(sites: Mapping[str, Contribution], absent: int) -> None:
    if constant := [name for name, site in sites.items() if site.is_constant]:
        sizes = [site.shards for site in sites.values()]
        half = -(-max(map(max, sizes)) // 2)
        remedy = "Remove --min_sites"
        if floor.holds(floor.fewest_per_step(sizes, half), absent):
            remedy += f"; or pass --batch_size={half} at all sites"
        raise Refusal(
            f"Every batch at {constant[0]} holds all its examples, so a step that is repeated without "
            f"another site could reveal that site's gradient. {remedy}; or {CONSENT}."
        )


def _remedy(sites: Mapping[str, Contribution], batch_size: int, absent: int) -> str:
    sizes = [site.shards for site in sites.values()]
    larger = floor.batch_size_from(batch_size, sizes, absent)
    if larger is None:
        return "remove --min_sites" if floor.batch_size_from(1, sizes) else "add sites or examples"
    if larger == batch_size:
        return "raise any --site_batch_size, and remove the examples that the loss ignores"
    if absent and larger >= max(map(max, sizes)):  # `_check_changing_batches` refuses this size.
        without_absences = floor.batch_size_from(batch_size, sizes)
        return f"remove --min_sites, and pass --batch_size={without_absences} at all sites"
    return f"pass --batch_size={larger} at all sites"
