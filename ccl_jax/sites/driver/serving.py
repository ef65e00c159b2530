"""Offers the results of a site's ended calls on the board, and sends them to neighbours that ask."""

from collections.abc import Mapping
from typing import Any

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.board import Board
from ccl_jax.sites._transport.failures import Failure
from ccl_jax.sites._transport.formats import Arrays, Format, Json, Spec
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver import run_identity
from ccl_jax.sites.driver.outcomes import Offer, Outcomes
from ccl_jax.sites.driver.site_log import SiteLog

REPORT, ARRAYS = "result report", "result"
"""The names of the two messages of a result."""


def is_valid_report(value: Any) -> bool:
    """Whether a value from another site could be the first message of a result."""
    has_fields = frames.has_fields(value, {"settings": dict, "roster": list, "facts": dict})
    return has_fields and all(map(run_identity.is_valid_entry, value["roster"]))


class Server:
    """Serves the `outcomes` of a site during one of its calls.

    Attributes:
      served: The names of the neighbours to which it has sent a result.
    """

    def __init__(
        self, outcomes: Outcomes, board: Board, links: Mapping[int, Link], log: SiteLog
    ) -> None:
        self._outcomes, self._board, self._links, self._log = outcomes, board, links, log
        self.served: set[str] = set()

    def publish(self) -> None:
        """Lists the failures of the ended calls, and the results that the gate would let pass."""
        ended: dict[str, list[Any]] = {}
        results: dict[str, str] = {}
        for mark, (_, _, end) in self._outcomes.by_mark(self._links).items():
            if isinstance(end, Failure):
                ended[mark] = list(end)
            elif end.consents or end.protection is not Protection.NONE:
                ended[mark] = []
                results |= {mark: end.checksum} if end.checksum else {}
        self._board.publish(ended=ended, results=results)

    def answer(self, link: Link) -> None:
        """Sends a neighbour the result that it wants, or withdraws an offer whose files are gone."""
        row = self._board.of_neighbor(link)
        if row.wants in (0, link.channel) or row.source != self._board.own.site:
            return
        outcome = self._outcomes.by_mark(self._links).get(row.mark)
        if outcome is None or not isinstance(offer := outcome.end, Offer):
            return
        try:
            result = offer.read()
        except (OSError, ValueError):
            result = None
        if result is None or result.roster != outcome.roster:
            calls = self._outcomes.calls
            self._outcomes.calls = {mark: x for mark, x in calls.items() if x is not outcome}
            self.publish()
            return
        report = {"settings": offer.settings, "roster": result.roster, "facts": result.facts}
        messages: list[tuple[str, Format, Any]] = [
            (REPORT, Json(is_valid_report), report),
            (ARRAYS, Arrays(tuple(map(Spec.of, result.arrays))), result.arrays),
        ]
        link.open(row.wants)
        for name, format, value in messages:
            link.send(name, format, value, offer.protection, offer.consents)
        self.served.add(link.name)
        self._log.write(f"Sending the result of the {outcome.name} to {link.name}.")
