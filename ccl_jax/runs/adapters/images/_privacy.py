"""Decides whether privacy protects images or patients, and words its statement."""

import numpy as np

from ccl_jax import privacy
from ccl_jax.data.dataset import IMAGE, PATIENT, is_grouped_by_user
from ccl_jax.data.partition import Partition
from ccl_jax.runs.adapters.images.sources import AnyDataset
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import UNLINKED_RECORDS, Data


def groups_of(dataset: AnyDataset) -> np.ndarray | None:
    """Returns the patient, user or other group of each training image, if the dataset has them."""
    if dataset.train_groups is not None:
        return dataset.train_groups
    return getattr(dataset, "users", None)


def has_patients(dataset: AnyDataset) -> bool:
    """Whether the groups of a dataset can be people. The users of a folder of images are its sites."""
    if dataset.train_groups is not None:
        return True
    users = groups_of(dataset)
    return users is not None and not dataset.name.startswith("folder") and len(set(users)) > 1


def groups_to_protect(config: Config, dataset: AnyDataset, shards: Partition) -> np.ndarray | None:
    """Returns the patients; None if these are unknown or need no protection."""
    is_default = config.dp_unit is None
    if is_default and not has_patients(dataset):
        return None
    groups = privacy.require_patients(groups_of(dataset), f"the dataset {dataset.name}")
    # If every agent is one user, the users are the holders of the data and not their subjects.
    are_users = dataset.train_groups is None or is_grouped_by_user(dataset)
    are_agents = are_users and all(len(np.unique(groups[x])) == 1 for x in shards.indices)
    return None if is_default and are_agents else groups


def terms(dataset: AnyDataset, data: Data) -> "privacy.Terms":
    """Returns the unit, and what this process cannot know about it."""
    assert data.privacy is not None
    units, fix = _units(dataset, data), "Remove the copies."
    advice = tuple(privacy.patient_notes(data.privacy, data.groups_by_agent, units))
    if data.privacy.group_size is None:
        return privacy.Terms(IMAGE, fix, advice=advice)
    remarks = []
    if units != {PATIENT}:
        remarks.append(
            f"The patients of {'some' if PATIENT in units else 'the'} images are unknown, and their "
            "guarantee can be much weaker."
        )
    if data.sites is not None and data.partition.agents > 1:
        remarks.append(UNLINKED_RECORDS)
    if not data.is_simulated:
        remarks.append("Each of the other sites states the unit for its own images.")
    unit = " or ".join(sorted(units, key=lambda each: (each != PATIENT, each)))
    return privacy.Terms(unit, fix, tuple(remarks), advice=advice)


def _units(dataset: AnyDataset, data: Data) -> set[str]:
    """Returns what the groups of the training images are."""
    if data.groups is None:
        return {IMAGE}
    if dataset.train_origins is not None and (units := dataset.train_origins.units) is not None:
        return set(units[np.concatenate(data.local_shards)].tolist())
    # The users of a folder of images are its sites.
    are_sites = dataset.train_groups is None and dataset.name.startswith("folder")
    return {"site" if are_sites else PATIENT}
