"""The report of a real site on a table. With consent, it covers the rows of all sites."""

import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ccl_jax.devices import hosts
from ccl_jax.runs.adapters.tasks import table_report
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.storage import formats
from ccl_jax.sites.driver import ledger, outcomes
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.joint_run.sums import Sums
from ccl_jax.sites.tasks._disclosure import TaskMessages
from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.tasks.tabular.report import page
from ccl_jax.training.scorer import Variables


def write(
    run: Run,
    consensus: Variables,
    summary: Mapping[str, Any],
    connection: Connection,
    sums: Sums,
) -> None:
    """Writes the report, given the model and the summary of the finished run."""
    messages, name = sums.messages, connection.names[connection.site]
    assert isinstance(messages, TaskMessages)
    if not (reason := _obstacle(run, summary)):
        numbers = itertools.count(1)

        def total(values: Any) -> Any:
            if connection.min_sites is not None:  # These sites wait for no other without a limit.
                outcomes.of(connection).absent = frozenset(connection.others)
            label = f"report-{run.steps}-{next(numbers)}"
            return sums.total(values, label, messages.of_report())

        own = np.arange(run.problem.test.size)
        sites = {site: own if site == name else own[:0] for site in connection.names}
        describe = functools.partial(_setting, run, connection, page.ALL_SITES, [])
        hosts.note(f"The joint model is saved in {run.directory.path}. Pooling the report.")
        try:
            table_report.write(run, consensus, sites, Pool(total, is_joint=True), describe)
            return
        except ConnectionError as error:
            reason = f"the sites could not pool their numbers. {error}".rstrip(".")
    omitted = f"This report covers only the rows of {name}, because {reason}."
    hosts.note(f"note: {omitted}")
    describe = functools.partial(_setting, run, connection, name, [omitted])
    table_report.write(run, consensus, {}, Pool(), describe)


def _obstacle(run: Run, summary: Mapping[str, Any]) -> str:
    """Returns why the sites do not pool a report; "" if they do."""
    if run.config.dp_epsilon is not None:
        return "differential privacy would not cover pooled numbers or the scores of other sites"
    if absent := summary.get("sites_without_result"):
        return f"{', '.join(absent)} missed the end of the run"
    if not formats.has_joint_report(run.dataset.preprocessing or {}):
        return "an earlier release has begun the run"
    return ""


def _setting(run: Run, connection: Connection, whose: str, omitted: Sequence[str]) -> page.Setting:
    """Describes the messages as the site's ledger has recorded them."""
    name, directory = connection.names[connection.site], str(run.directory.path.absolute())
    entries = ledger.read(connection.ledger).values()
    own = [x for x in entries if (x.site, x.directory) == (name, directory)]
    size = sum(x.bytes for x in own) / 1e6
    sent = (
        f"This is the report of {name}. For this run, its ledger records {size:,.2f} MB of messages "
        f"with the following contents, for {', '.join(connection.others)}. No row was sent as such."
    )
    if any(x.is_exact for x in own):
        sent += (
            " With consent, values are exact. Masks hide each site's part of a sum, but a total can "
            "still reveal single rows."
        )
    messages = list(dict.fromkeys(pair for x in own for pair in x.protections.items()))
    origin = f"It was trained by {', '.join(connection.names)}."
    return page.Setting(whose, [origin], sent, messages, omitted)
