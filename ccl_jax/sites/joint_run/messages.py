"""The messages of a run at a real site, and of the sums that prepare it."""

import abc
import dataclasses
import math

from ccl_jax import privacy
from ccl_jax.data.class_weights import BALANCED
from ccl_jax.privacy.statistics import Releases
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.sites import defaults
from ccl_jax.sites.driver import consent, disclosure
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Content, Disclosure


class Messages(abc.ABC):
    """Describes the messages for the settings of a run.

    Attributes:
      config: The settings.
      is_masked: Whether sums outside of training are masked, which does not depend on the method.
      is_private: Whether the run trains with differential privacy.
      planned: The messages of the whole run, as far as the settings determine them.
    """

    def __init__(self, config: Config, connection: Connection) -> None:
        self.config = config
        self._obstacles = consent.obstacles_to_masks(connection.entries, [], is_wanted=None)
        self.is_masked, self.is_private = not self._obstacles, config.dp_epsilon is not None
        steps = defaults.disclosure_of_steps(config, connection)
        contents, remedy = [*steps.contents, *self.of_preparation()], self.remedy()
        if config.class_weights == BALANCED:
            contents.append(disclosure.of_class_counts(self.is_masked, self.is_private))
        if "early_stopping" in connection.flags:
            contents.append(disclosure.of_validation(steps.is_masked))
            remedy += ", and remove --early_stopping"
        self.planned = steps._replace(contents=contents, remedy=remedy)

    @abc.abstractmethod
    def of_preparation(self) -> list[Content]:
        """Returns the contents that this kind of data sends before the first step."""

    @abc.abstractmethod
    def remedy(self) -> str:
        """Returns the instruction that would make consent unnecessary."""

    def of_sum(self, *contents: Content) -> Disclosure:
        """Returns the messages of a sum. Without contents, its values are public."""
        return Disclosure("sum", contents, self._obstacles, self.planned.remedy)

    def of_class_counts(self) -> Disclosure:
        """Returns the messages of the exact sum for balanced class weights."""
        return self.of_sum(disclosure.of_class_counts(self.is_masked, is_private=False))

    def of_noisy_sum(self, releases: Releases, unit: str) -> Disclosure:
        """Returns the messages of a sum of noisy statistics, with the cost of all of them so far."""
        noise = releases.noise_multiplier / math.sqrt(len(releases.stored))
        mechanism = dataclasses.replace(releases.budget, noise_multiplier=noise)
        content = disclosure.of_statistics(self.is_masked, is_private=True)
        spending = privacy.Spending(mechanism, unit, statistics=releases.id)
        return self.of_sum(content)._replace(spending=spending)

    def of_budget(self, releases: Releases, unit: str) -> Disclosure:
        """Estimates the cost of the run before its mechanism is known, as that of full batches."""
        spending = privacy.Spending(releases.budget, unit, statistics=releases.id)
        return self.planned._replace(spending=spending)


def with_guarantee(planned: Disclosure, data: Data, unit: str, statistics: str) -> Disclosure:
    """Completes the messages of a run that has been built; see `privacy.Spending` for the arguments."""
    if data.privacy is None or data.terms is None:
        return planned
    spending = privacy.Spending(data.privacy, unit, data.terms.copies, statistics)
    return planned.with_guarantee(data.guarantee, spending)
