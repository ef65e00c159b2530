"""The patients of a private run, and warnings if their guarantee is weaker than the stated one."""

import math

import numpy as np

from ccl_jax.data.partition import Partition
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


def notes(
    mechanism: Mechanism | None, partition: Partition, groups: np.ndarray | None
) -> list[str]:
    """Returns a warning if some patients have a weaker guarantee than the mechanism states."""
    if mechanism is None or groups is None:
        return []

    def epsilon_of(influence: float) -> str:
        epsilon = _accounting.scaled_epsilon(mechanism.epsilon(), mechanism.delta, influence)
        return f"{epsilon:,.1f}" if epsilon < 10 else f"{epsilon:,.0f}"

    # The images of other real sites have positions beyond those that this process has read.
    by_agent = [groups[shard] for shard in partition.indices if shard.max() < len(groups)]
    if mechanism.group_size is None:
        images = int(np.unique(np.concatenate(by_agent), return_counts=True)[1].max())
        if images == 1:
            return []
        return [
            f"The guarantee is for single images. For the patient with the most training images "
            f"({images:,}), epsilon is about {epsilon_of(images)}. To protect patients, pass "
            "--dp_unit=patient."
        ]
    agents = np.unique(np.concatenate([np.unique(own) for own in by_agent]), return_counts=True)[1]
    if (most := int(agents.max())) == 1:
        return []
    # Each agent adds its own noise, so the influences add in quadrature.
    return [
        f"{(agents > 1).sum():,} patients have images at several agents, which weakens their "
        f"guarantee. For a patient at {most} agents, epsilon is about {epsilon_of(math.sqrt(most))}. "
        "Keep each patient's images at one agent."
    ]
