"""The privacy statement of a run, computed from its mechanism and from who holds which images."""

import dataclasses
import math
from collections.abc import Collection
from typing import NamedTuple

from ccl_jax.data.dataset import IMAGE, PATIENT
from ccl_jax.privacy._mechanism import Mechanism

EXAMPLE, GROUP = "example", "group of training examples"


class Guarantee(NamedTuple):
    """What a private run guarantees. The terminal, summary, report and export all show this record.

    Attributes:
      private: Whether the noise is secret. Otherwise, the guarantee is only simulated.
      epsilon: An upper bound for the least protected unit.
      delta: The delta of the guarantee.
      unit: What is protected, for example "image", "patient" or "patient or study".
      statement: The same in words.
    """

    private: bool
    epsilon: float
    delta: float
    unit: str
    statement: str


def guarantee(
    mechanism: Mechanism, budget: float, units: Collection[str], agents: int, scope: str = ""
) -> Guarantee:
    """Computes the guarantee of a run.

    Args:
      mechanism: The mechanism that every agent runs.
      budget: The epsilon for which it was calibrated.
      units: What the groups of training images are known to be.
      agents: The largest number of agents that hold images of one group.
      scope: A sentence on what this process cannot know about the groups.
    """
    if mechanism.group_size is None:
        return _stated(mechanism.secret, budget, mechanism.delta, IMAGE)
    epsilon = budget
    remarks = []
    if set(units) != {PATIENT}:
        remarks.append(
            f"The patients of {'some' if PATIENT in units else 'the'} images are unknown, and their "
            "guarantee can be much weaker."
        )
    if agents > 1:
        epsilon, remark = _over_agents(mechanism, budget, agents, "Images")
        remarks.append(remark)
    unit = " or ".join(sorted(units, key=lambda each: (each != PATIENT, each)))
    return _stated(mechanism.secret, epsilon, mechanism.delta, unit, *remarks, scope)


def guarantee_of_task(mechanism: Mechanism, budget: float, agents: int, *remarks: str) -> Guarantee:
    """Like `guarantee`, for the examples or the groups of a task, with further sentences."""
    if mechanism.group_size is None:
        return _stated(mechanism.secret, budget, mechanism.delta, EXAMPLE, *remarks)
    epsilon, spread = budget, ""
    if agents > 1:
        epsilon, spread = _over_agents(mechanism, budget, agents, "Examples")
    return _stated(mechanism.secret, epsilon, mechanism.delta, GROUP, spread, *remarks)


def _over_agents(
    mechanism: Mechanism, budget: float, agents: int, subject: str
) -> tuple[float, str]:
    """Returns the epsilon of a group that several agents hold, and a sentence that explains it."""
    # Agents sample and add noise independently, so their steps compose like those of one agent.
    composed = dataclasses.replace(
        mechanism, steps=agents * mechanism.steps, centring_steps=agents * mechanism.centring_steps
    )
    remark = (
        f"{subject} that belong together are spread over up to {agents} agents, each of which spends "
        f"the requested budget of {budget:g}."
    )
    return math.ceil(100 * composed.epsilon()) / 100, remark


def unrecorded_guarantee(secret: bool, budget: float, delta: float, unit: str) -> Guarantee:
    """Returns what the settings alone guarantee, for a run that has not stored its statement."""
    if unit != PATIENT:
        return _stated(secret, budget, delta, IMAGE)
    remark = (
        "The run has not recorded whether these groups are whole patients. If they are not, the "
        "guarantee for a patient is weaker."
    )
    return _stated(secret, budget, delta, "group of images at one agent", remark)


def _stated(secret: bool, epsilon: float, delta: float, unit: str, *remarks: str) -> Guarantee:
    protected = f"training {unit}" if unit in (IMAGE, EXAMPLE) else unit
    bound = f"epsilon {epsilon:g} and delta {delta:g} for each {protected}"
    if secret:
        claim = f"The model is differentially private with {bound}."
    else:
        claim = (
            f"Training simulates differential privacy with {bound}. The model is not private, because "
            "its noise is derived from the seed."
        )
    return Guarantee(secret, epsilon, delta, unit, " ".join(filter(None, [claim, *remarks])))
