"""The sums over all sites that a run needs before its first step."""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, ParamSpec, TypeVar

import numpy as np

from ccl_jax.devices import hosts
from ccl_jax.privacy.statistics import Releases
from ccl_jax.runs import preparation
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import protection
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.sites._transport.failures import Refusal, StartAgain
from ccl_jax.sites.arrays import TaskValues, sum_over_sites
from ccl_jax.sites.driver import run_identity, stored_sums
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.recording import Recording
from ccl_jax.sites.joint_run.messages import Messages

PyTree = Any
_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")

# The arguments of `train_at_site` that `sum_over_sites` has as well.
_OF_SUMS = (
    *("sites", "name", "key", "listen", "patience", "proxy"),
    *("trust_peers", "ledger", "dp_total_epsilon"),
)


def has_begun(directory: RunDirectory) -> bool:
    """Whether the sites have agreed on the run in a directory, whose sums are then final."""
    return (directory.path / run_identity.SITE_FILE).exists()


def as_flags(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values that the sites compare, with each setting under the name of its flag."""
    flags = {field.name for field in dataclasses.fields(Config)} | {"early_stopping"}
    return plain({f"--{name}" if name in flags else name: x for name, x in settings.items()})


def starting_again(train: Callable[_Parameters, _Result]) -> Callable[_Parameters, _Result]:
    """Repeats a function from its first sum if a site corrects its data before the run has begun."""

    @functools.wraps(train)
    def repeated(*arguments: _Parameters.args, **options: _Parameters.kwargs) -> _Result:
        while True:
            try:
                return train(*arguments, **options)
            except StartAgain as reason:
                hosts.note(f"note: {reason}")

    return repeated


class Sums:
    """One site's part in the sums. A run that has begun repeats them, and gets the stored results.

    Args:
      messages: The messages of the run, with its settings.
      connection: The information with which this site connects.
      arguments: The same information as arguments of `train_at_site`.
      settings: The values that must be equal at all sites and are known before any sum, by name.

    Attributes:
      messages: The argument.
      settings: The argument.
    """

    def __init__(
        self,
        messages: Messages,
        connection: Connection,
        arguments: Mapping[str, Any],
        settings: Mapping[str, Any],
    ) -> None:
        self.messages, self.settings, self._connection = messages, as_flags(settings), connection
        self._directory = directory = RunDirectory(messages.config.workdir or "")
        self._has_begun = has_begun(directory)
        self._recording = Recording(connection, directory.path)
        self._place = {name: arguments[name] for name in _OF_SUMS if name in arguments}
        self._place["topology"] = preparation.make_topology(messages.config)
        if self._has_begun:
            return
        if arguments.get("serve"):
            raise ValueError(
                f"--serve requires a finished run, but {directory.path} has none. Remove --serve."
            )
        self._forget()

    def refusal(self, run: Disclosure) -> Refusal | None:
        """Returns the reason why this site refuses a run with these messages, if there is one."""
        # A run that has begun has all its sums, and `train_at_site` refuses it if necessary.
        return None if self._has_begun else self._recording.refusal(run)

    def total(
        self, values: PyTree, label: str, sent: Disclosure, run: Disclosure | None = None
    ) -> PyTree:
        """Sums a pytree over all sites, unless this site refuses the run that the sum prepares.

        Args:
          values: This site's values.
          label: The name of the sum.
          sent: The messages of the sum.
          run: The messages of the run, if more is known of them than `Messages.planned`.
        """
        own = TaskValues(values, sent, self.refusal(run or self.messages.planned), self.settings)
        return sum_over_sites(own, label=label, workdir=self._directory.path, **self._place)

    def gather(self, value: Any, label: str, sent: Disclosure) -> list[Any]:
        """Returns a JSON value of each site. It is not masked, because every site learns it."""
        own = TaskValues(value, sent, self.refusal(self.messages.planned), self.settings, True)
        return sum_over_sites(own, label=label, workdir=self._directory.path, **self._place)

    def noisy_total(self, values: PyTree, label: str, releases: Releases, unit: str) -> PyTree:
        """Sums statistics from `releases`, and first stores them so that a restart sends the same."""
        run = self.messages.of_budget(releases, unit)
        if self.refusal(run) is None:  # Otherwise they would tie the directory to a refused budget.
            with self._directory.lock():
                protection.save_releases(self._directory, releases)
        return self.total(values, label, self.messages.of_noisy_sum(releases, unit), run)

    def noisy_class_totals(self, counts: np.ndarray, releases: Releases, unit: str) -> np.ndarray:
        """Returns the sizes for balanced class weights, given this site's `Releases.class_counts`."""
        totals = self.noisy_total(counts, "classes", releases, unit)
        return releases.usable_counts(totals, len(self._connection.names))

    def _forget(self) -> None:
        """Deletes the sums of a start that was refused, because the corrected command may change them.

        If another site has begun the run meanwhile, this site receives the sums from it.
        """
        for path in self._directory.path.glob(stored_sums.path_of(self._directory, "*").name):
            with self._directory.lock():
                path.unlink()
