"""The messages of a task's run at a real site, and of the sums that prepare it."""

import dataclasses
import math

from ccl_jax import privacy, tasks
from ccl_jax.data.class_weights import BALANCED
from ccl_jax.data.dataset import IMAGE
from ccl_jax.privacy.statistics import Releases
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.sites import defaults
from ccl_jax.sites.driver import consent, disclosure
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Content, Disclosure

_WITHOUT_SUMS = "replace the task's sum_over_sites by mean_over_sites"


class Messages:
    """Describes the messages for the settings of a run.

    Attributes:
      planned: Those of the whole run, as far as the settings determine them.
    """

    def __init__(self, config: Config, connection: Connection) -> None:
        self._config = config
        self._parameters = tasks.optional_parameters(tasks.get(config.task or "").read)
        # Sums outside of training are masked whatever the method is.
        self._obstacles = consent.obstacles_to_masks(connection.entries, [], is_wanted=None)
        self._is_masked, self._is_private = not self._obstacles, config.dp_epsilon is not None
        steps = defaults.disclosure_of_steps(config, connection)
        contents, remedy = [*steps.contents, *self._of_reading()], self._remedy()
        if config.class_weights == BALANCED:
            contents.append(disclosure.of_class_counts(self._is_masked, self._is_private))
        if "early_stopping" in connection.flags:
            contents.append(disclosure.of_validation(steps.is_masked))
            remedy += ", and remove --early_stopping"
        self.planned = steps._replace(contents=contents, remedy=remedy)

    def of_run(self, dataset: tasks.TaskDataset) -> Disclosure:
        """Adds any exact sums of a private task, which are known only once its function has run."""
        if not self._is_private or len(dataset.sums) <= len(dataset.means):
            return self.planned
        statistics = disclosure.of_statistics(self._is_masked, is_private=False)
        contents = [*self.planned.contents, statistics]
        return self.planned._replace(contents=contents, remedy=_WITHOUT_SUMS)

    def with_guarantee(self, planned: Disclosure, data: Data) -> Disclosure:
        """Completes the messages of a run that has been built."""
        if data.privacy is None or data.terms is None:
            return planned
        statistics = data.releases.id if data.releases else ""
        spending = privacy.Spending(
            data.privacy, self.unit_of(data.dataset), data.terms.copies, statistics
        )
        return planned.with_guarantee(data.guarantee, spending)

    def of_sum(self, *contents: Content) -> Disclosure:
        """Returns the messages of a sum. Without contents, it adds only the sizes of the sites."""
        return Disclosure("sum", contents, self._obstacles, self.planned.remedy or _WITHOUT_SUMS)

    def of_class_counts(self) -> Disclosure:
        """Returns the messages of the exact sum for balanced class weights."""
        return self.of_sum(disclosure.of_class_counts(self._is_masked, is_private=False))

    def of_exact_sum(self) -> Disclosure:
        """Returns the messages of a task's call of `sum_over_sites`."""
        statistics = disclosure.of_statistics(self._is_masked, is_private=False)
        exact = [content for content in self._of_reading() if content.risk]
        return self.of_sum(*exact or [statistics])

    def of_noisy_sum(self, releases: Releases, unit: str) -> Disclosure:
        """Returns the messages of a sum of noisy statistics, with the cost of all of them so far."""
        noise = releases.noise_multiplier / math.sqrt(len(releases.stored))
        mechanism = dataclasses.replace(releases.budget, noise_multiplier=noise)
        content = disclosure.of_statistics(self._is_masked, is_private=True)
        spending = privacy.Spending(mechanism, unit, statistics=releases.id)
        return self.of_sum(content)._replace(spending=spending)

    def of_budget(self, releases: Releases, unit: str) -> Disclosure:
        """Estimates the cost of the run before its mechanism is known, as that of full batches."""
        spending = privacy.Spending(releases.budget, unit, statistics=releases.id)
        return self.planned._replace(spending=spending)

    def unit(self, has_groups: bool) -> str:
        """Returns the unit of the ledger for examples with or without groups."""
        return privacy.GROUP if has_groups and self._config.dp_unit != IMAGE else privacy.EXAMPLE

    def unit_of(self, dataset: tasks.TaskDataset) -> str:
        """Like `unit`. It names the column of a table, because groups of two columns are two units."""
        if not dataset.is_public:
            return self.unit(dataset.train.groups is not None)
        unit = self.unit(dataset.group is not None)
        return f"group ({dataset.group})" if unit == privacy.GROUP else unit

    def _of_reading(self) -> list[Content]:
        """Returns the contents of the sums that the task's function is expected to compute."""
        config = self._config
        statistics = disclosure.of_statistics(self._is_masked, self._is_private)
        if config.task == tasks.tabular.NAME:
            trials = Content("trial models", self._is_masked, "single records")
            return [] if self._is_private else [statistics, trials]
        if config.task == tasks.text.NAME:
            finds_classes = config.label_column is not None and config.class_names is None
            return [disclosure.CLASS_NAMES] * finds_classes
        has_exact_sums = "sum_over_sites" in self._parameters and not self._is_private
        return [statistics] * (has_exact_sums or "mean_over_sites" in self._parameters)

    def _remedy(self) -> str:
        contents = self._of_reading()
        flags = defaults.private_flags(self._config)
        flags += ["--schema=FILE"] * (self._config.task == tasks.tabular.NAME and bool(contents))
        flags += [consent.CLASSES_FLAG] * (disclosure.CLASS_NAMES in contents)
        # Only built-in tasks take `place`, and they need no exact sums in a private run.
        has_own_sums = "sum_over_sites" in self._parameters and "place" not in self._parameters
        remedy = consent.remedy_of(flags)
        return f"{remedy}, and {_WITHOUT_SUMS}" if remedy and has_own_sums else remedy
