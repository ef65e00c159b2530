"""The end of a call: a site that has missed it fetches the result, and the others stay for that."""

import contextlib
import time
from collections.abc import Sequence

from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.sites._transport import comparison, failures, frames
from ccl_jax.sites._transport.board import random_number, read_failure
from ccl_jax.sites._transport.failures import Kind
from ccl_jax.sites._transport.formats import Arrays, Json, Spec
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites.driver import serving
from ccl_jax.sites.driver.call import POLL_SECONDS, Call, Finished, Unfit
from ccl_jax.sites.driver.outcomes import Result


def fetch(call: Call, neighbor: int, specs: Sequence[Spec]) -> Result | None:
    """Receives the result from a neighbour; returns None if that neighbour is lost meanwhile."""
    link, board = call.links[neighbor], call.board
    instance, own_mark, channel = link.outages.instance, board.own.mark, random_number()

    def wait() -> None:
        call.poll()
        is_offered = board.of_neighbor(link).offers_result(own_mark)
        is_away = link.outages.exceed(call.farewell_seconds)
        if link.outages.instance != instance or is_away or not is_offered:
            raise Finished(neighbor)

    link.open(channel)
    link.outages.reset()
    board.publish(token=0, view=0, wants=channel, source=neighbor)
    try:
        report = link.receive(serving.REPORT, Json(serving.is_valid_report), wait)
        settings = {call.name: call.settings, link.name: report["settings"]}
        if problem := comparison.describe_sites(settings):
            raise Unfit(problem)
        if not call.roster:
            call.join(report["roster"])
        arrays = link.receive(serving.ARRAYS, Arrays(tuple(specs), allows_non_finite=True), wait)
    except Finished:
        return None
    except frames.Refused as refused:
        call.leave(failures.of_invalid_message(link.name, str(refused)))
    finally:
        board.publish(wants=0)
    return Result(call.roster, report["facts"], arrays)


def stay(call: Call, seconds: float, serves: bool = False) -> list[str]:
    """Waits until the neighbours have the result, and returns those that may lack it.

    Args:
      call: The open call, after `Call.succeed`.
      seconds: How long to wait for a neighbour that is away.
      serves: Whether to wait at least until one neighbour has fetched and saved the result.
    """
    board, began, confirmed = call.board, time.monotonic(), set[str]()

    def is_awaited(link: Link) -> bool:
        row = board.of_neighbor(link)
        if row.offers_result(board.own.mark):
            confirmed.add(link.name)
        if link.name in confirmed:
            return call.must_tell(link, "ended")
        if row.failure and read_failure(row.failure).kind is not Kind.EXCEPTION:
            return False
        if link.connection is None:
            return not link.outages.exceed(seconds)
        is_on_its_way = row.mark in board.own.ended and not row.is_check
        return is_on_its_way or time.monotonic() - began <= seconds

    call.begin_wait()
    with contextlib.suppress(Stopped):
        while True:
            rows = board.rows
            awaited = [link.name for link in call.links.values() if is_awaited(link)]
            if not awaited and (not serves or confirmed & call.server.served):
                break
            call.poll()
            call.report_wait(
                f"This site's result is saved. Waiting for {', '.join(awaited) or 'a neighbour'} "
                "to save the result too; Ctrl-C ends the wait."
            )
            board.wait(rows, POLL_SECONDS / 5)
    call.outcomes.absent -= confirmed
    return [link.name for link in call.links.values() if link.name not in confirmed]


def sites_with_other_result(call: Call) -> list[str]:
    """Returns the known sites that have stored another result of a call than this site."""
    own = call.board.own
    checksum = own.results.get(own.mark)
    rows = call.board.rows.values()
    names = {row.name for row in rows if row.results.get(own.mark, checksum) != checksum}
    return [name for name in call.connection.others if checksum and name in names]
