"""The privacy statement of a run, computed from its mechanism and from who holds which examples."""

import dataclasses
import math
from typing import Any, NamedTuple

from ccl_jax.data.dataset import IMAGE
from ccl_jax.privacy import _accounting, _mechanism
from ccl_jax.privacy._names import UNPROTECTED_START
from ccl_jax.privacy._settings import LARGEST_EPSILON

EXAMPLE, GROUP = "example", "group of training examples"

_SEEDED = "its noise is derived from the seed"


class Guarantee(NamedTuple):
    """What a private run guarantees. The terminal, summary, report and export all show this record.

    Attributes:
      private: Whether the numbers hold for the model. Otherwise, the statement gives the reason.
      epsilon: An upper bound for the least protected unit.
      delta: The delta of the guarantee.
      unit: What is protected, for example "image", "patient" or "patient or study".
      statement: The same in words.
      epsilon_if_all_collude: With shared noise, the bound that relies on no other site.
    """

    private: bool
    epsilon: float
    delta: float
    unit: str
    statement: str
    epsilon_if_all_collude: float | None = None


class Terms(NamedTuple):
    """What a guarantee depends on besides the mechanism, and how it is worded.

    Attributes:
      unit: What is protected.
      fix_for_copies: The advice if there are copies.
      remarks: Further sentences of the statement.
      copies: The largest number of copies of an example, or of protected groups that share one.
      agents: The largest number of agents that hold examples of one protected group.
      gaps: The reasons why the model is not private although its steps are.
      advice: Notes on how to protect people better.
    """

    unit: str
    fix_for_copies: str
    remarks: tuple[str, ...] = ()
    copies: int = 1
    agents: int = 1
    gaps: tuple[str, ...] = ()
    advice: tuple[str, ...] = ()

    @classmethod
    def of_task(cls, protects_groups: bool, *remarks: str, **others: Any) -> "Terms":
        """Returns the terms for the examples or the groups of a task."""
        fix = "Remove the copies, or tell different people apart by an identifier column or by groups."
        return cls(GROUP if protects_groups else EXAMPLE, fix, remarks, **others)


def guarantee(mechanism: "_mechanism.Mechanism", budget: float, terms: Terms) -> Guarantee:
    """Computes the guarantee of a run, whose mechanism was calibrated for the epsilon `budget`."""
    unit, fix_for_copies, remarks, copies, agents, *_ = terms
    # Agents sample and add noise independently, so their steps compose like those of one agent.
    steps = agents * (mechanism.steps + mechanism.centring_steps)
    statistics = mechanism.statistics_noise / math.sqrt(agents)
    composed = dataclasses.replace(
        mechanism, steps=steps, centring_steps=0, statistics_noise=statistics
    )
    epsilon, causes = budget, [_mechanism.assumption(mechanism)]
    if agents > 1 and composed.epsilon() > budget:
        epsilon = _rounded_up(composed.epsilon())
        causes.append(
            f"Examples that belong together are spread over up to {agents} agents, each of which "
            f"spends the requested budget of {budget:g}."
        )
    if copies > 1:
        repeated = f"a training record occurs {copies:,} times"
        parts = tuple(part._replace(copies=copies) for part in composed.parts)
        of_copies = _accounting.composed_epsilon(parts, mechanism.delta)
        if of_copies > LARGEST_EPSILON:
            stated = _stated(mechanism.secret, epsilon, mechanism.delta, unit, *causes, *remarks)
            return not_private(stated, f"{repeated}. {fix_for_copies.removesuffix('.')}")
        epsilon = _rounded_up(of_copies)
        causes.append(f"This exceeds the requested {budget:g} because {repeated}. {fix_for_copies}")
    worst = _mechanism.epsilon_if_all_collude(mechanism, copies)
    # Both are upper bounds, and the one for all sites is computed differently.
    worst = worst and max(worst, epsilon)
    return _stated(mechanism.secret, epsilon, mechanism.delta, unit, *causes, *remarks, worst=worst)


def not_private(stated: Guarantee, reason: str) -> Guarantee:
    """Marks a model as not private, for a reason that continues a sentence after "because"."""
    if not stated.private:
        return stated._replace(
            statement=f"{stated.statement} It is also not private because {reason}."
        )
    remarks = stated.statement.removeprefix(_claim(stated))
    return stated._replace(private=False, statement=_claim(stated, reason) + remarks)


def after(earlier: Guarantee | None, stated: Guarantee) -> Guarantee:
    """Returns the guarantee of a run that starts from a model with an earlier guarantee, or none."""
    if earlier is None or not earlier.private or earlier.unit != stated.unit:
        return not_private(stated, UNPROTECTED_START)
    if not stated.private:
        return stated
    total = stated._replace(
        epsilon=stated.epsilon + earlier.epsilon, delta=stated.delta + earlier.delta
    )
    included = f"This includes epsilon {earlier.epsilon:g} of the model from which training started"
    included += ", and relies on its shared noise." if earlier.epsilon_if_all_collude else "."
    if earlier.epsilon_if_all_collude or stated.epsilon_if_all_collude:
        worst = sum(x.epsilon_if_all_collude or x.epsilon for x in (earlier, stated))
        total = total._replace(epsilon_if_all_collude=math.ceil(round(10 * worst, 6)) / 10)
    remarks = stated.statement.removeprefix(_claim(stated))
    return total._replace(statement=f"{_claim(total)} {included}{remarks}")


def unrecorded_guarantee(secret: bool, budget: float, delta: float, unit: str) -> Guarantee:
    """Returns what the settings alone guarantee, for a run that has not stored its statement."""
    if unit == IMAGE:
        return _stated(secret, budget, delta, IMAGE)
    remark = (
        "The run has not recorded whether these groups are whole patients. If they are not, the "
        "guarantee for a patient is weaker."
    )
    return _stated(secret, budget, delta, "group of images at one agent", remark)


def _rounded_up(epsilon: float) -> float:
    return math.ceil(100 * epsilon) / 100 if math.isfinite(epsilon) else epsilon


def _stated(
    secret: bool, epsilon: float, delta: float, unit: str, *remarks: str, worst: float | None = None
) -> Guarantee:
    stated = Guarantee(secret, epsilon, delta, unit, statement="", epsilon_if_all_collude=worst)
    claim = _claim(stated, "" if secret else _SEEDED)
    return stated._replace(statement=" ".join(filter(None, [claim, *remarks])))


def _claim(stated: Guarantee, reason_against: str = "") -> str:
    """Returns the beginning of a statement."""
    protected = f"training {stated.unit}" if stated.unit in (IMAGE, EXAMPLE) else stated.unit
    bound = f"epsilon {stated.epsilon:g} and delta {stated.delta:g} for each {protected}"
    if (worst := stated.epsilon_if_all_collude) is not None:
        bound += f" (epsilon {worst:,.1f} if all other sites collude)"
    if not reason_against:
        return f"The model is differentially private with {bound}."
    return f"Training uses DP-SGD with {bound}. The model is not private, because {reason_against}."
