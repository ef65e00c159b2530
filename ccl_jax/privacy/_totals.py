"""The guarantee of several runs together, for a record that is in all of them."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax.privacy import _accounting
from ccl_jax.privacy._mechanism import Mechanism


class Spending(NamedTuple):
    """The privacy cost of one run at one site.

    Attributes:
      mechanism: Its mechanism.
      unit: The `unit` of its `Guarantee`.
      copies: The number of times that its most frequent record occurs.
      statistics: Identifies the noisy statistics that the mechanism includes, if they were sent first.
    """

    mechanism: Mechanism
    unit: str
    copies: int = 1
    statistics: str = ""


class Total(NamedTuple):
    """The guarantee of some runs with the same unit.

    Attributes:
      epsilon: An upper bound.
      delta: The smallest delta of the runs, at which their privacy losses are composed.
      unit: What is protected.
      colluders: The number of sites against which all the runs hold; None for any number.
      runs: The number of runs.
    """

    epsilon: float
    delta: float
    unit: str
    colluders: int | None
    runs: int

    def describe(self) -> str:
        """Returns the guarantee as a phrase."""
        # Rounding must not understate epsilon.
        rounded = math.ceil(100 * self.epsilon) / 100 if self.epsilon < math.inf else math.inf
        against = "even if all other sites collude"
        if self.colluders == 1:
            against = "if no two other sites collude"
        elif self.colluders is not None:
            against = f"if at most {self.colluders} other sites collude"
        return f"epsilon {rounded:g} at delta {self.delta:g} for each {self.unit}, {against}"


def totals(spendings: Sequence[Spending]) -> list[Total]:
    """Returns one total for each unit, because a guarantee for one unit says nothing about another."""
    units = dict.fromkeys(spending.unit for spending in spendings)
    return [_total([x for x in spendings if x.unit == unit]) for unit in units]


def _total(spendings: Sequence[Spending]) -> Total:
    mechanisms = [spending.mechanism for spending in spendings]
    delta = min(mechanism.delta for mechanism in mechanisms)
    colluders = min((x.colluders for x in mechanisms if x.colluders is not None), default=None)
    parts = tuple(
        part._replace(copies=spending.copies)
        for spending in spendings
        for part in spending.mechanism.parts
    )
    epsilon = _accounting.composed_epsilon(parts, delta)
    return Total(epsilon, delta, spendings[0].unit, colluders, len(spendings))
