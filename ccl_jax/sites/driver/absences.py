"""Reports which sites and links have taken part in which steps."""

from collections.abc import Mapping, Sequence
from typing import Any

import networkx as nx
import numpy as np

from ccl_jax.sites._transport.frames import has_fields, printable

Ranges = list[list[int]]
"""Pairs of a first and a last step, counted from 1."""

History = list[dict[str, Any]]
"""The changes of a group: after "step" steps, it lacked the "sites", and the "links" between others."""

_MAX_SHOWN_RANGES = 10


def continued(history: History, step: int, graph: nx.Graph, members: nx.Graph) -> History:
    """Returns the history of a run that continues after a step with these members."""
    earlier = [change for change in history if change["step"] < step]
    sites = sorted(graph.nodes - members.nodes)
    links = sorted(sorted(x) for x in graph.subgraph(members).edges if not members.has_edge(*x))
    before = (earlier[-1]["sites"], earlier[-1]["links"]) if earlier else ([], [])
    if before == (sites, links):
        return earlier
    return [*earlier, {"step": step, "sites": sites, "links": links}]


def report(
    history: History,
    restorations: Mapping[int, int],
    graph: nx.Graph,
    names: Sequence[str],
    steps: int,
) -> dict[str, Any]:
    """Returns the entries of summary.json on absent sites.

    Args:
      history: The changes of the group.
      restorations: For each site that has taken part in the end, how often its model was restored.
      graph: The sites and their links.
      names: The names of all sites.
      steps: The number of steps of the run.
    """

    def missed(key: str, item: Any) -> Ranges:
        mask = np.zeros(steps, bool)
        for change in history:
            mask[change["step"] :] = item in change[key]
        changes = np.flatnonzero(np.diff(mask, prepend=False, append=False))
        return [[start + 1, end] for start, end in changes.reshape(-1, 2).tolist()]

    absent = {names[site]: missed("sites", site) for site in graph}
    links = sorted(map(sorted, graph.edges))
    broken = {f"{names[a]} - {names[b]}": missed("links", [a, b]) for a, b in links}
    entries = {
        "absent_sites": {name: ranges for name, ranges in absent.items() if ranges},
        "broken_links": {name: ranges for name, ranges in broken.items() if ranges},
        "sites_without_result": [x for site, x in enumerate(names) if site not in restorations],
    }
    restored = {names[site]: count for site, count in restorations.items() if count}
    return {"complete": not any(entries.values()), **entries, "restored_models": restored}


def is_valid_report(value: Any) -> bool:
    """Whether a value from another site could be a result of `report`."""

    def is_range(pair: Any) -> bool:
        return type(pair) is list and list(map(type, pair)) == [int, int]

    by_name = {"absent_sites": dict, "broken_links": dict}
    with_names = by_name | {"sites_without_result": list, "restored_models": dict}
    return (
        has_fields(value, {"complete": bool, **with_names})
        and all(type(x) is str and x == printable(x) for key in with_names for x in value[key])
        and all(type(count) is int for count in value["restored_models"].values())
        and all(
            type(ranges) is list and all(map(is_range, ranges))
            for key in by_name
            for ranges in value[key].values()
        )
    )


def describe(summary: Mapping[str, Any]) -> str:
    """Returns the lines of the final report on the attendance of the sites."""
    lines = _describe_steps(summary)
    if planned := summary.get("planned_steps"):
        lines.append(f"The run was stopped early; {planned:,} steps were planned.")
    for name, count in summary.get("restored_models", {}).items():
        lines.append(
            f"The model of {name} differed from the others, and was restored from a neighbour "
            f"{count:,} time{'s' * (count > 1)}."
        )
    if source := summary.get("result_from"):
        lines.append(
            f"This site missed the end of the run. It has received the consensus model from {source}, "
            "which replaces its own model."
        )
    if names := summary.get("unconfirmed_neighbors"):
        lines.append(
            f"NOT CONFIRMED: {', '.join(names)} may not have saved the result. To let a neighbour fetch "
            "it later, start this site again with --serve, and then restart the neighbour."
        )
    return "\n".join(lines)


def _describe_steps(summary: Mapping[str, Any]) -> list[str]:
    if summary["complete"]:
        return [f"All sites took part in all {summary['steps']:,} steps."]
    lines = [f"INCOMPLETE RUN: not all sites took part in all {summary['steps']:,} steps."]
    for name, ranges in summary["absent_sites"].items():
        lines.append(f"  {name} was absent for {_describe_ranges(ranges)}.")
    for link, ranges in summary["broken_links"].items():
        lines.append(f"  The link {link} was down for {_describe_ranges(ranges)}.")
    # Only the summaries of formats up to 12 have this entry.
    for link, ranges in summary.get("unrecorded_links", {}).items():
        lines.append(
            f"  Both ends of {link} have lost their records of {_describe_ranges(ranges)}."
        )
    for name in summary.get("sites_with_other_consensus", ()):
        lines.append(f"  {name} has another consensus model, because of a failure at the end.")
    for name in summary["sites_without_result"]:
        lines.append(
            f"  {name} was unreachable at the end. The means and the consensus model omit it."
        )
    return lines


def _describe_ranges(ranges: Ranges) -> str:
    count = sum(last - first + 1 for first, last in ranges)
    shown = [f"{first}-{last}" if last > first else str(first) for first, last in ranges]
    if len(shown) > _MAX_SHOWN_RANGES:
        shown[_MAX_SHOWN_RANGES:] = ["and more; see summary.json"]
    return f"{count:,} step{'s' * (count > 1)} ({', '.join(shown)})"
