"""The last exchange of a run at real sites: who was absent, and the accuracies of all sites."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax

from ccl_jax.runs import provenance
from ccl_jax.sites import _absences, _evaluation
from ccl_jax.sites._evaluation import Scores
from ccl_jax.sites._neighbors import Neighbors
from ccl_jax.sites._transport import frames
from ccl_jax.training.progress import Progress, Row

PyTree = Any


def exchange(
    neighbors: Neighbors,
    names: Sequence[str],
    progress: Progress,
    scores: Mapping[str, Scores],
    consensus: PyTree,
    keeps_scores: bool = False,
) -> tuple[dict[str, Any], tuple[Row, ...]]:
    """Returns the entries of summary.json on absent sites, and the metrics with all sites' accuracies.

    Args:
      neighbors: The exchange of this site.
      names: The names of all sites.
      progress: The progress after the last step.
      scores: The scores of this site's models, by the step as a string.
      consensus: The consensus model that this site has computed.
      keeps_scores: Whether the sites keep their scores to themselves.
    """
    (site,) = neighbors.here
    digest = provenance.digest(*jax.tree.leaves(consensus))
    own: dict[str, Any] = {
        "absences": dataclasses.asdict(neighbors.record),
        "scores": scores,
        "consensus": digest,
    }
    sent = own | {"scores": {}} if keeps_scores else own
    reports = neighbors.all_gather("final report", {site: sent}, is_valid) | {site: own}
    records = {other: _absences.Record(**report["absences"]) for other, report in reports.items()}
    records[site] = neighbors.record  # Includes failures during this exchange.
    differing = [other for other, report in reports.items() if report["consensus"] != digest]

    rows: tuple[Row, ...] = ()
    for row in progress.rows:
        step = str(row["step"])
        by_site = {k: x["scores"][step] for k, x in reports.items() if step in x["scores"]}
        if site in by_site:
            row = row | _evaluation.evaluate_scores(by_site).summary()
        accuracy = row.get("local_accuracy_mean_before_merge", row.get("local_accuracy_mean"))
        rows += (row | Progress(rows=rows).last_epochs({"local_accuracy_mean": accuracy}),)
    return _absences.report(records, neighbors.graph, names, progress.step, differing), rows


def is_valid(value: Any) -> bool:
    """Whether a value from another site has the structure of a final report."""
    return (
        frames.has_fields(value, {"absences": dict, "scores": dict, "consensus": str})
        and _absences.is_valid_record(value["absences"])
        and all(map(_evaluation.is_valid_scores, value["scores"].values()))
    )
