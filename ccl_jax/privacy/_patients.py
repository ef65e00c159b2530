"""The patients of a private run, and advice on how to protect them better."""

from collections.abc import Collection, Sequence

import numpy as np

from ccl_jax.data.dataset import PATIENT
from ccl_jax.privacy import _accounting
from ccl_jax.privacy._mechanism import Mechanism


def require(groups: np.ndarray | None, owner: str) -> np.ndarray:
    """Returns the patient of each training image; raises ValueError if the patients are unknown."""
    if groups is None:
        raise ValueError(
            f"--dp_unit=patient needs the patient of every image, but {owner} has no patient "
            "identifiers. Select their column with --group_column, or remove --dp_unit."
        )
    return groups


def most_agents(groups_by_agent: Sequence[np.ndarray]) -> int:
    """Returns the largest number of agents that hold images of one group."""
    return _largest_count([np.unique(groups) for groups in groups_by_agent])


def _largest_count(groups: Sequence[np.ndarray]) -> int:
    return int(np.unique(np.concatenate(groups), return_counts=True)[1].max()) if groups else 1


def notes(
    mechanism: Mechanism, groups_by_agent: Sequence[np.ndarray], units: Collection[str]
) -> list[str]:
    """Returns advice if patients are less protected than the budget suggests."""
    if mechanism.group_size is None:
        images = _largest_count(groups_by_agent)
        if images == 1 or PATIENT not in units:
            return []
        epsilon = _accounting.scaled_epsilon(mechanism.epsilon(), mechanism.delta, images)
        rounded = f"{epsilon:,.1f}" if epsilon < 10 else f"{epsilon:,.0f}"
        return [
            f"The guarantee is for single images. For the patient with the most training images "
            f"({images:,}), epsilon is about {rounded}. To protect patients, pass --dp_unit=patient."
        ]
    if set(units) == {PATIENT}:
        return []
    return ["To protect all patients, name them in a column patient_id of the label file."]
