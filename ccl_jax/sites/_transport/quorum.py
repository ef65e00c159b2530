"""Decides whether enough sites are connected to continue gossip without a neighbour.

Each site reports the links that it uses whenever they change, and the others forward the reports. If the
graph splits, every site can thus count its own part, and only a majority continues.
"""

import threading
from collections.abc import Collection
from typing import Any, NamedTuple

import networkx as nx

from ccl_jax.sites._transport import frames


class Report(NamedTuple):
    """The fields of a LINKS frame.

    Attributes:
      site: The name of the site that reports.
      version: A number that grows with each of its reports.
      neighbors: The names of the connected neighbours that it trains with.
      min_sites: The smallest number of sites with which it continues.
    """

    site: str
    version: int
    neighbors: list[str]
    min_sites: int


class Quorum:
    """The newest report of each site."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._reports: dict[str, Report] = {}

    def reports(self) -> list[Report]:
        """Returns the reports, including those of sites that have left since."""
        with self._lock:
            return list(self._reports.values())

    def add(self, report: Report) -> bool:
        """Stores a report, and returns whether it is new."""
        if not all(type(name) is str for name in report.neighbors):
            raise frames.Refused("a LINKS frame with unexpected fields")
        with self._lock:
            # A restarted site may use a version twice, and all sites must prefer the same report.
            is_new = report.site not in self._reports or report > self._reports[report.site]
            if is_new:
                self._reports[report.site] = report
            return is_new

    def update(self, site: str, neighbors: list[str], min_sites: int) -> dict[str, Any] | None:
        """Returns the fields of a site's next report, or None if its last one is still true."""
        with self._lock:
            last = self._reports.get(site, Report(site, 0, [], 0))
        if (last.neighbors, last.min_sites) == (neighbors, min_sites):
            return None
        return Report(site, last.version + 1, neighbors, min_sites)._asdict()

    def holds(self, site: str, without: Collection[str] = ()) -> bool:
        """Whether the sites that `site` can reach are as many as each of them requires."""
        reports = {x.site: x for x in self.reports() if x.site not in without}
        graph = nx.DiGraph({name: report.neighbors for name, report in reports.items()})
        part = nx.node_connected_component(graph.to_undirected(reciprocal=True), site)
        return all(reports[name].min_sites <= len(part) for name in part)
