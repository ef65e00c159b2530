"""The rehearsal of a real site's start, for --check. It trains nothing and leaves no run directory."""

import shutil
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import networkx as nx

from ccl_jax.devices import hosts
from ccl_jax.runs.storage.directory import RunDirectory, replacing
from ccl_jax.sites._transport import comparison, diagnosis, failures, frames
from ccl_jax.sites._transport.board import Row, read_failure
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites.driver.call import POLL_SECONDS, Call
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.run_identity import OwnData
from ccl_jax.sites.driver.site_log import SiteLog


class Findings(NamedTuple):
    """The outcome of a check.

    Attributes:
      problems: For this site and each neighbour, by name, a problem with its connection or None.
      facts: The facts about the data of the sites, by name, as far as they have arrived. The run was
        built only if all have.
      refusal: The differences between the sites, or the reason why one would refuse the run.
    """

    problems: dict[str, str | None]
    facts: dict[str, Any]
    refusal: str | None = None


def check(
    connection: Connection,
    directory: RunDirectory,
    graph: nx.Graph,
    settings: Mapping[str, Any],
    facts: dict[str, Any] | None,
    disclosure: Disclosure,
    prepare: Callable[[list[Any]], Disclosure],
) -> Findings:
    """Tests the links, prepares the run if all sites are known, and prints what the run would send.

    Args:
      connection: The information with which the site connects.
      directory: The directory of the run.
      graph: All sites and their links.
      settings: The values that must be equal at all sites.
      facts: Everything that the other sites learn about the data, or None to test only the links.
      disclosure: The messages of the run, as far as they are known before the other sites are.
      prepare: Builds the run from the facts of all sites, and returns its complete disclosure.

    Raises:
      ValueError: For a problem that does not concern one link.
    """
    log = SiteLog(None)
    for warning in connection.certificate_warnings():
        log.note(warning)
    own = OwnData("", facts or {}, connection, directory)
    sent = disclosure._replace(subject="check", contents=disclosure.contents if facts else [])
    call = Call(connection, directory.path, log, graph, "check", settings, own, sent)
    findings = _meet(call, call.recording.refusal(disclosure), has_data=facts is not None)
    is_sound = findings.refusal is None and not any(findings.problems.values())
    is_built = is_sound and len(findings.facts) == len(connection.entries)
    if is_built:
        disclosure = prepare([findings.facts[name] for name in connection.names])
        if refusal := call.recording.refusal(disclosure):
            findings = findings._replace(refusal=str(refusal.at_this_site()))
    hosts.tell(disclosure.describe(connection.others))
    if is_built and findings.refusal is None:
        balance = call.recording.balance_after(disclosure)
        hosts.tell(f"The ledger {connection.ledger} would then state: {balance.describe()}")
    return findings


def _meet(call: Call, refusal: failures.Refusal | None, has_data: bool) -> Findings:
    """Reads the rows of the other sites. A site that refuses the run sends only its reason."""
    board = call.board
    board.publish(is_check=True)
    if refusal is not None:
        reason = failures.of_refusal(call.name, str(refusal)).message
        board.publish(objection=reason)
        with call.node:
            problems = _test_links(call, needs_all_sites=False)
        return Findings(problems, {}, str(refusal.at_this_site()))
    if early := [content.name for content in call.disclosure.exact if content.is_early]:
        hosts.tell(
            f"With --trust_peers, this check itself sends {' and '.join(early)}, so the total of the "
            'ledger becomes "no guarantee".'
        )
    board.publish(settings=call.settings, entry=call.own.entry)
    with call.recording.open(call.disclosure), call.node:
        problems = _test_links(call, needs_all_sites=has_data)
    rows = _latest_rows(call)
    reasons = [row.objection for row in rows.values() if row.objection]
    reasons += [read_failure(row.failure).message for row in rows.values() if row.failure]
    difference = comparison.describe_sites({name: row.settings for name, row in rows.items()})
    facts = {name: row.entry.get("facts") for name, row in rows.items() if row.is_check}
    known = {name: x for name, x in facts.items() if x and has_data}
    return Findings(problems, known, frames.printable(reasons[0], 4000) if reasons else difference)


def _test_links(call: Call, needs_all_sites: bool) -> dict[str, str | None]:
    """Waits until this site and its neighbours have seen enough; returns the problem of each link."""
    board, links = call.board, call.links
    deadline = time.monotonic() + call.connection.patience_seconds
    problems = {call.name: diagnosis.second_process(call.node)}

    def has_answered(link: Link) -> bool:
        return link.outages.instance in board.rows or link.name in call.node.busy_times

    def needs_this_site(link: Link) -> bool:
        row = board.of_neighbor(link)
        is_done = row.has_met and board.has_told(link, "has_met")
        return link.connection is not None and row.is_check and not is_done

    while time.monotonic() < deadline:
        rows = _latest_rows(call)
        is_refused = any(row.objection for row in rows.values())
        lacks_sites = needs_all_sites and not is_refused and len(rows) < len(call.graph)
        if all(map(has_answered, links.values())) and not lacks_sites:
            board.publish(has_met=True)
            if not any(map(needs_this_site, links.values())):
                break
        time.sleep(POLL_SECONDS)
    for neighbor, link in links.items():
        is_sound = link.outages.instance in board.rows
        problems[link.name] = None if is_sound else diagnosis.explain(call.node, neighbor)
    return problems


def _latest_rows(call: Call) -> dict[str, Row]:
    """Returns the row of each site's last known process, even if that has left since."""
    rows = {row.name: row for row in call.board.rows.values() if row.name in call.connection.names}
    return rows | {call.name: call.board.own}


def check_disk(path: Path, needed_bytes: int) -> None:
    """Raises ValueError unless a run directory can be written, and its disk has enough space."""
    existing = next(parent for parent in (path, *path.absolute().parents) if parent.exists())
    try:
        with (
            tempfile.TemporaryDirectory(dir=existing) as folder,
            replacing(Path(folder, "probe")) as file,
        ):
            file.write(b"probe")
    except OSError as error:
        raise ValueError(
            f"{path} cannot be written ({error.strerror}). Free some space, or pass another --workdir."
        ) from None
    free_bytes = shutil.disk_usage(existing).free
    if free_bytes < needed_bytes:
        raise ValueError(
            f"The disk of {path} has {free_bytes / 1e6:,.1f} MB free, but a checkpoint needs at least "
            f"{needed_bytes / 1e6:,.1f} MB. Free some space, or pass another --workdir."
        )
