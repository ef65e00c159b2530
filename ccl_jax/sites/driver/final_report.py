"""The last exchange of a run at real sites: who was absent, and the scores of all sites."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver import absences
from ccl_jax.sites.driver.group import Group
from ccl_jax.sites.driver.neighbors import Neighbors
from ccl_jax.sites.driver.task import Summary, Task


def exchange(neighbors: Neighbors, task: Task, digest: str) -> tuple[Summary, dict[int, Any]]:
    """Returns the entries of summary.json on absent sites, and the scores by site.

    `digest` identifies the result that this site has computed.
    """
    (site,) = neighbors.here
    own = {
        "absences": dataclasses.asdict(neighbors.record),
        "scores": {} if task.keeps_scores else task.scores,
        "consensus": digest,
    }
    is_valid_report = functools.partial(is_valid, is_valid_scores=task.is_valid_scores)
    protection = neighbors.of_steps if task.keeps_scores else Protection.NONE
    reports = neighbors.all_gather("final report", {site: own}, is_valid_report, protection)
    records = {other: absences.Record(**report["absences"]) for other, report in reports.items()}
    records[site] = neighbors.record  # Includes failures during this exchange.
    differing = [other for other, report in reports.items() if report["consensus"] != digest]
    history = neighbors.membership.history if isinstance(neighbors, Group) else None
    summary = absences.report(records, neighbors.graph, task.names, task.steps, differing, history)
    scores = {other: report["scores"] for other, report in reports.items()}
    return summary, scores | {site: task.scores}


def is_valid(value: Any, is_valid_scores: Callable[[Any], bool]) -> bool:
    """Whether a value from another site has the structure of a final report."""
    return (
        frames.has_fields(value, {"absences": dict, "scores": dict, "consensus": str})
        and absences.is_valid_record(value["absences"])
        and all(map(is_valid_scores, value["scores"].values()))
    )
