"""Finds the site or link that delays a run most, and the option that would help."""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import networkx as nx

from ccl_jax import algorithms
from ccl_jax.algorithms import Method
from ccl_jax.network import Network
from ccl_jax.sites._transport.timing import LinkReport, Report
from ccl_jax.training.objective import Objective
from ccl_jax.training.procedure import assemble

# A delay gets no advice if it is below this share of a step, or within the jitter of thread scheduling.
_NOTABLE_SHARE, NOTABLE_SECONDS = 0.2, 0.01

# A step has costs that no batch size reduces, so the advice lowers the size by at most this factor.
_LARGEST_REDUCTION = 4

# Removing an edge is recommended if its link takes this many times as long as any other.
_OUTLIER_FACTOR = 2

# The factors by which these compressors reduce the bytes of a typical float32 model.
_COMPRESSION_FACTORS = {"none": 1, "int8": 4, "int4": 7, "int2": 12}


class Remedies(NamedTuple):
    """The options that a run accepts.

    Attributes:
      compressions: The compressors that are stronger than the run's, with their factors over it.
      local_steps: Whether the method supports local steps.
      read_threads: Whether the program has that argument.
      smaller_batch: Whether a site can have its own batch size.
      keeps_objective: Returns whether a smaller batch leaves the site's loss and weight unchanged. It
        runs a trial, so it is called only when the advice depends on it.
      diloco: Whether the method averages exactly in every step, and DiLoCo could replace it.
      is_balanced: Whether the run has begun with --site_batch_size=auto.
      followers: The sites that skip the optimizer's update, so that no other site can match their time.
    """

    compressions: Mapping[str, float] = {}
    local_steps: bool = False
    read_threads: bool = False
    smaller_batch: bool = False
    keeps_objective: Callable[[], bool] = lambda: True
    diloco: bool = False
    is_balanced: bool = False
    followers: Sequence[str] = ()


class LinkTime(NamedTuple):
    """The seconds per step that the link between two sites takes.

    Attributes:
      seconds: The time for which it delays a step.
      latency: The part of that time that does not depend on the bytes.
      sites: The names of its ends.
      outside_steps: The share of its bytes that training steps do not send.
      round_trip_and_bytes: The time of this link alone, for the comparison with other links.
    """

    seconds: float
    latency: float
    sites: tuple[str, ...]
    outside_steps: float = 0.0
    round_trip_and_bytes: float = 0.0


def remedies_of(
    method: Method | None,
    hyperparameters: Mapping[str, Any],
    network: Network,
    objective: Objective,
    compressor: str,
) -> Remedies:
    """Returns the remedies for a slow link that pass the checks of a new run."""

    if method is None or network.secure_sums:
        return Remedies()

    def accepts(
        method: Method, hyperparameters: Mapping[str, Any], name: str, local_steps: int
    ) -> bool:
        try:
            assemble(
                method,
                hyperparameters,
                network.topology,
                objective,
                compression=name,
                faults=network.faults,
                seed=0,
                gossip_batch_stats=False,
                local_steps=local_steps,
                gossip_steps=network.gossip_steps,
            )
        except ValueError:
            return False
        return True

    current = _COMPRESSION_FACTORS.get(compressor, math.inf)
    stronger = {
        name: factor / current
        for name, factor in _COMPRESSION_FACTORS.items()
        if factor > current and accepts(method, hyperparameters, name, network.local_steps)
    }
    is_synchronous = method.capabilities is not None and method.capabilities.averages_every_step
    return Remedies(
        stronger,
        local_steps=accepts(method, hyperparameters, compressor, network.local_steps + 1),
        diloco=is_synchronous and accepts(algorithms.REGISTRY["diloco"], {}, compressor, 2),
    )


def link_times(reports: Sequence[Report], rounds: int, has_sum: bool) -> list[LinkTime]:
    """Returns the time of each link, whose directions are used at once.

    Args:
      reports: The reports of the sites.
      rounds: The number of messages of an exchange that follow each other.
      has_sum: Whether these messages follow paths through the graph, as those of a sum do.
    """
    directions: dict[tuple[str, ...], list[LinkReport]] = {}
    for report in reports:
        for neighbor, values in report.links.items():
            sites = tuple(sorted((report.site, neighbor)))
            directions.setdefault(sites, []).append(LinkReport(*values))
    slower = {sites: max(both) for sites, both in directions.items()}
    usual_latency = statistics.median_low(
        [x.latency for x in slower.values() if x.latency] or [0.0]
    )
    links = []
    for sites, (transmission, hop, outside_steps) in slower.items():
        # A sum crosses one link at most twice, and other links in its remaining rounds.
        latency = 2 * hop + (rounds - 2) * min(hop, usual_latency) if has_sum else rounds * hop
        # A link causes no delay while one of its ends is still busy.
        blocked = min(report.blocked for report in reports if report.site in sites)
        delay = min(transmission + latency, blocked)
        share = outside_steps / transmission if transmission else 0.0
        links.append(LinkTime(delay, min(latency, delay), sites, share, 2 * hop + transmission))
    return links


def find(
    reports: Sequence[Report], links: Sequence[LinkTime], remedies: Remedies
) -> dict[str, Any]:
    """Returns the "cause" of the largest delay or None, the "sites" concerned, and a "message".

    There must be reports of at least two sites.
    """
    *others, slowest = sorted(reports, key=lambda report: report.work)
    link = max(links, default=LinkTime(0.0, 0.0, ()))
    comparable = [report for report in others if report.site not in remedies.followers]
    usual = statistics.median_low(report.computing for report in comparable or [slowest])
    delays = {
        "reading": slowest.reading,
        "computing": slowest.computing - usual,
        "other": slowest.other - statistics.median_low(report.other for report in others),
        "link": link.seconds,
    }
    cause = max(delays, key=delays.__getitem__)
    site = f"The slowest site is {slowest.site}"
    if delays[cause] < max(_NOTABLE_SHARE * (slowest.work + link.seconds), NOTABLE_SECONDS):
        message = f"{site}, but no site or link delays the run much."
        return {"cause": None, "sites": [slowest.site], "message": message}
    if cause == "link":
        advice = _edge_advice(link, links) or _link_advice(link, slowest.work, remedies)
        message = (
            f"The slowest link is between {' and '.join(link.sites)}, and takes "
            f"{duration(link.seconds)} per step. {advice}"
        )
        return {"cause": cause, "sites": list(link.sites), "message": message}
    if cause == "computing":
        message = (
            f"{site}, which computes for {duration(slowest.computing)} per step, compared with "
            f"{duration(usual)} elsewhere. {_batch_advice(slowest, usual, remedies)}"
        )
    elif cause == "reading":
        threads = ", or pass more read_threads if the source is thread-safe" * remedies.read_threads
        message = (
            f"{site}, which reads data for {duration(slowest.reading)} per step. Use faster storage "
            f"there{threads}."
        )
    else:
        message = (
            f"{site}, which spends {duration(slowest.other)} per step on evaluation, checkpoints and "
            "callbacks. Check its disk and callbacks, or evaluate less often."
        )
    return {"cause": cause, "sites": [slowest.site], "message": message}


def duration(seconds: float) -> str:
    """Formats a time, such as "12 ms" or "3.4 s"."""
    return f"{seconds:,.1f} s" if seconds >= 1 else f"{1000 * seconds:.0f} ms"


def _batch_advice(report: Report, usual_seconds: float, remedies: Remedies) -> str:
    if not remedies.smaller_batch or report.batch_size == 1:
        return "Its batch cannot be reduced, so it needs a faster machine."
    if not remedies.keeps_objective():
        return (
            "A smaller batch would change the objective of this run, so it needs a faster machine."
        )
    fraction = max(usual_seconds / report.computing, 1 / _LARGEST_REDUCTION)
    size = max(1, int(fraction * report.batch_size))
    flag = f"--site_batch_size={size}"
    if remedies.is_balanced:
        return f"Pass {flag} at that site when it resumes, or in a new run."
    return f"Pass --site_batch_size=auto at that site in a new run, or {flag} when it resumes."


def _edge_advice(link: LinkTime, links: Sequence[LinkTime]) -> str | None:
    """Recommends removing the link, if it alone is slow and the graph does not need it."""
    others = [other for other in links if other.sites != link.sites]
    graph = nx.Graph(other.sites for other in others)
    if not all(site in graph for site in link.sites) or not nx.has_path(graph, *link.sites):
        return None
    if link.round_trip_and_bytes < _OUTLIER_FACTOR * max(x.round_trip_and_bytes for x in others):
        return None
    return (
        f"This is at least {_OUTLIER_FACTOR} times as long as any other link. In a new run, remove the "
        f"edge between {' and '.join(link.sites)} from the graph, which stays connected without it."
    )


def _link_advice(link: LinkTime, work_seconds: float, remedies: Remedies) -> str:
    transmission = link.seconds - link.latency
    fewer = "fewer steps with larger batches"
    if remedies.local_steps:
        fewer = "more --local_steps"
    elif remedies.diloco:
        fewer = f"--algorithm=diloco with --local_steps=10, or {fewer}"
    if link.latency > transmission:
        return f"Most of this is latency, which compression does not reduce. In a new run, use {fewer}."
    if link.outside_steps > 0.5:
        return (
            f"Validations and other messages outside the training steps make up "
            f"{link.outside_steps:.0%} of its bytes, and are not compressed. Increase validate_every."
        )
    if not remedies.compressions:
        return f"In a new run, use {fewer}."
    factors = {
        name: 1 / (link.outside_steps + (1 - link.outside_steps) / factor)
        for name, factor in remedies.compressions.items()
    }
    # Compression costs accuracy, so this is the mildest one after which transmission does not dominate.
    rest = work_seconds + link.latency
    name = next((x for x in factors if transmission / factors[x] <= rest), list(factors)[-1])
    return (
        f"In a new run, --compression={name} typically sends {factors[name]:.2g} times fewer bytes."
    )
