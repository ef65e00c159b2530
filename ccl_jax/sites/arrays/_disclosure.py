"""The messages of a call of `train_at_site`, and its privacy statement."""

import dataclasses
from collections.abc import Sequence

from ccl_jax import privacy
from ccl_jax.data import copies
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.arrays import _description
from ccl_jax.sites.arrays._data import SiteData
from ccl_jax.sites.arrays._validation import ValidationOptions
from ccl_jax.sites.driver import consent, disclosure, stored_sums
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.secure_sums import Obstacle

_ASSUMPTION = (
    "This holds for the data of this site, provided that the initial parameters and the preprocessing "
    "do not depend on them."
)


def obstacles_to_masks(
    parts: StepParts, connection: Connection, stored: _description.Description | None
) -> list[Obstacle]:
    """Returns the reasons why the run does not mask its sums."""
    is_wanted = _description.wants_masks(parts, stored)
    obstacles = consent.obstacles_to_masks(
        connection.entries, parts.obstacles_to_masks(), is_wanted
    )
    mechanism = parts.objective.privacy
    consent.check_shared_noise(None if mechanism is None else mechanism.colluders, obstacles)
    return obstacles


def of_run(
    parts: StepParts,
    obstacles: Sequence[Obstacle],
    steps: int,
    data: SiteData,
    validation: ValidationOptions | None,
    directory: RunDirectory,
) -> tuple[Disclosure, privacy.Guarantee | None]:
    """Returns the messages of a run with so many steps, and its guarantee if it is private."""
    if data.disclosure is not None:
        return data.disclosure, data.guarantee
    mechanism, is_masked = parts.objective.privacy, not obstacles
    contents = disclosure.of_steps(parts.objective, is_masked, is_private=mechanism is not None)
    if validation is not None and validation.is_shared:
        contents.append(disclosure.of_validation(is_masked))
    if mechanism is None:
        remedy = (
            f"pass privacy=ccl_jax.privacy.calibrate(3.0, steps={steps}, dataset_size=N) to "
            "make_train_step at every site, with the size N of the largest site, and omit batch_size"
        )
        return Disclosure("run", contents, obstacles, remedy), None
    remedy = "remove share_validation=True at every site" * any(x.risk for x in contents)
    sent = Disclosure("run", contents, obstacles, remedy, is_private=True)
    taken, most = dataclasses.replace(mechanism, steps=steps), _most_copies(mechanism, data)
    terms = privacy.Terms.of_task(mechanism.group_size is not None, _ASSUMPTION, copies=most)
    stated = privacy.guarantee(taken, taken.epsilon(), terms)
    if stored_sums.origins(directory):
        stated = privacy.not_private(stated, privacy.EXACT_SUMS)
        sent = sent._replace(
            remedy="replace sum_over_sites by public constants, in a new --workdir"
        )
    return sent.with_guarantee(stated, privacy.Spending(taken, stated.unit, most)), stated


def _most_copies(mechanism: privacy.Mechanism, data: SiteData) -> int:
    if mechanism.group_size is not None:
        return 1
    with data.reader.lock:
        return copies.most(*copies.find([data.examples]))
