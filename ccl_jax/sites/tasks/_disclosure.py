"""The messages of a task's run at a real site, and of the sums that prepare it."""

from ccl_jax import privacy, tasks
from ccl_jax.data.dataset import IMAGE
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.sites import defaults
from ccl_jax.sites.driver import consent, disclosure
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Content, Disclosure
from ccl_jax.sites.joint_run import messages

_WITHOUT_SUMS = "replace the task's sum_over_sites by mean_over_sites"


class TaskMessages(messages.Messages):
    """Describes the messages for the settings of a task's run."""

    def __init__(self, config: Config, connection: Connection) -> None:
        self._parameters = tasks.optional_parameters(tasks.get(config.task or "").read)
        super().__init__(config, connection)

    def of_run(self, dataset: tasks.TaskDataset) -> Disclosure:
        """Adds any exact sums of a private task, which are known only once its function has run."""
        if not self.is_private or len(dataset.sums) <= len(dataset.means):
            return self.planned
        statistics = disclosure.of_statistics(self.is_masked, is_private=False)
        contents = [*self.planned.contents, statistics]
        return self.planned._replace(contents=contents, remedy=_WITHOUT_SUMS)

    def with_guarantee(self, planned: Disclosure, data: Data) -> Disclosure:
        """Completes the messages of a run that has been built."""
        statistics = data.releases.id if data.releases else ""
        return messages.with_guarantee(planned, data, self.unit_of(data.dataset), statistics)

    def of_exact_sum(self) -> Disclosure:
        """Returns the messages of a task's call of `sum_over_sites`."""
        statistics = disclosure.of_statistics(self.is_masked, is_private=False)
        exact = [x for x in self.of_preparation() if x.risk and x not in self._of_report()]
        sent = self.of_sum(*exact or [statistics])
        return sent._replace(remedy=sent.remedy or _WITHOUT_SUMS)

    def of_report(self) -> Disclosure:
        """Returns the messages of a sum for the report on a table."""
        return self.of_sum(*self._of_report())

    def _of_report(self) -> list[Content]:
        return [
            Content("counts and histograms for the report", self.is_masked, "single records"),
            Content("the site's test scores", False, "single records"),
        ]

    def unit(self, has_groups: bool) -> str:
        """Returns the unit of the ledger for examples with or without groups."""
        return privacy.GROUP if has_groups and self.config.dp_unit != IMAGE else privacy.EXAMPLE

    def unit_of(self, dataset: tasks.TaskDataset) -> str:
        """Like `unit`. It names the column of a table, because groups of two columns are two units."""
        if not dataset.is_public:
            return self.unit(dataset.train.groups is not None)
        unit = self.unit(dataset.group is not None)
        return f"group ({dataset.group})" if unit == privacy.GROUP else unit

    def of_preparation(self) -> list[Content]:
        """Returns the contents of the sums that the task is expected to compute outside of training."""
        config = self.config
        statistics = disclosure.of_statistics(self.is_masked, self.is_private)
        if config.task == tasks.tabular.NAME:
            trials = Content("trial models", self.is_masked, "single records")
            fits = [] if config.model == tasks.tabular.LINEAR else [trials]
            return [] if self.is_private else [statistics, *fits, *self._of_report()]
        if config.task == tasks.text.NAME:
            finds_classes = config.label_column is not None and config.class_names is None
            return [disclosure.CLASS_NAMES] * finds_classes
        has_exact_sums = "sum_over_sites" in self._parameters and not self.is_private
        return [statistics] * (has_exact_sums or "mean_over_sites" in self._parameters)

    def remedy(self) -> str:
        contents = self.of_preparation()
        flags = defaults.private_flags(self.config)
        flags += ["--schema=FILE"] * (self.config.task == tasks.tabular.NAME and bool(contents))
        flags += [consent.CLASSES_FLAG] * (disclosure.CLASS_NAMES in contents)
        # Only built-in tasks take `place`, and they need no exact sums in a private run.
        has_own_sums = "sum_over_sites" in self._parameters and "place" not in self._parameters
        remedy = consent.remedy_of(flags)
        return f"{remedy}, and {_WITHOUT_SUMS}" if remedy and has_own_sums else remedy
