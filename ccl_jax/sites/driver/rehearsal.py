"""The rehearsal of a real site's start, for --check. It trains nothing and leaves no run directory."""

import shutil
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ccl_jax.devices import hosts
from ccl_jax.runs.storage.directory import replacing
from ccl_jax.sites._transport import comparison, diagnosis, failures, frames
from ccl_jax.sites._transport.session import REFUSAL
from ccl_jax.sites.driver import start
from ccl_jax.sites.driver.life import Site
from ccl_jax.sites.driver.recording import Recording
from ccl_jax.sites.driver.run_identity import Entries, OwnData
from ccl_jax.sites.driver.site_log import SiteLog


class Findings(NamedTuple):
    """The outcome of a check.

    Attributes:
      problems: For this site and each neighbour, by name, a problem or None.
      facts: The facts about the data of the sites, by name, as far as they have arrived. The run was
        built only if all have.
      refusal: The reason why this site or a neighbour would refuse the run, if there is one.
    """

    problems: dict[str, str | None]
    facts: dict[str, Any]
    refusal: str | None = None


def check(
    site: Site,
    own: OwnData | None,
    prepare: Callable[[Entries], Mapping[str, Any]],
    all_have_data: bool = False,
) -> Findings:
    """Tests the links, prepares the run if all sites are known, and prints what the run would send.

    Args:
      site: The site, which only tells its neighbours so if it would refuse the run.
      own: The record of its data, or None to test only the links.
      prepare: Builds the run, and returns the chosen settings, which a neighbour may pass as flags.
      all_have_data: Whether to also wait for the facts of the sites that are not neighbours.

    Raises:
      ValueError: For a problem that does not concern one link.
    """
    findings = _rehearse(site, own, prepare, all_have_data)
    hosts.tell(site.disclosure.describe(site.connection.others))
    is_built = len(findings.facts) == len(site.connection.entries)
    if is_built and findings.refusal is None:
        balance = site.recording.balance_after(site.disclosure)
        hosts.tell(f"The ledger {site.connection.ledger} would then state: {balance.describe()}")
    return findings


def _rehearse(
    site: Site,
    own: OwnData | None,
    prepare: Callable[[Entries], Mapping[str, Any]],
    all_have_data: bool,
) -> Findings:
    connection, process = site.connection, site.node.process
    for warning in connection.certificate_warnings():
        SiteLog(None).note(warning)
    roster, process.is_check = process.roster, True
    if (refusal := site.recording.refusal(site.disclosure)) is not None:
        process.depart(failures.of_refusal(process.name, str(refusal)))
        with site.node:
            problems = diagnosis.check(site.node, connection.patience_seconds)
        return Findings(problems, {}, str(refusal.at_this_site()))

    is_new = not roster.agreed
    if own is not None and is_new:
        roster.publish(connection.site, start.first_status(site.node, own.entry))
    recording = Recording(connection, site.directory.path)
    recording.watch(site.node)
    sent = site.disclosure._replace(subject="check")
    if own is None and is_new:
        sent = sent._replace(contents=[])
    if early := [content.name for content in sent.exact if content.is_early]:
        hosts.tell(
            f"With --trust_peers, this check itself sends {' and '.join(early)}, so the total of the "
            'ledger becomes "no guarantee".'
        )
    with recording.open(sent), site.node:
        problems = diagnosis.check(site.node, connection.patience_seconds)
        refusals = [x[REFUSAL] for x in process.peer_settings.values() if REFUSAL in x]
        if all_have_data and not refusals and not any(problems.values()):
            _wait_for_all(site)
    if refusals:
        return Findings(problems, {}, frames.printable(str(refusals[0]), 4000))
    if own is None or any(problems.values()):
        return Findings(problems, {})

    if roster.agreed:
        entries = dict(enumerate(roster.agreed))
        if is_new:
            own.check_joined(roster.agreed)
    else:
        entries = {number: status.entry for number, status in roster.statuses().items()}
        entries[connection.site] = own.entry
    facts = {connection.names[number]: entry["facts"] for number, entry in entries.items()}
    if len(entries) < len(connection.entries):
        return Findings(problems, facts)

    try:
        chosen = prepare([entries[number] for number in sorted(entries)])
    except failures.Refusal as error:
        return Findings(problems, facts, str(error.at_this_site()))
    for name, settings in process.peer_settings.items():
        if name in problems:
            problems[name] = comparison.describe_difference(process.name, chosen, name, settings)
    return Findings(problems, facts)


def _wait_for_all(site: Site) -> None:
    roster, deadline = site.node.process.roster, time.monotonic() + site.connection.patience_seconds
    while not roster.agreed and len(roster.statuses()) < len(site.connection.entries):
        if time.monotonic() > deadline:
            return
        time.sleep(0.1)
    time.sleep(0.2)  # The neighbours receive the last facts from this site.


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
