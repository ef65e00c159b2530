"""The rehearsal of a real site's start, for --check. It trains nothing and leaves no run directory."""

from typing import NamedTuple

from ccl_jax.data.dataset import Dataset
from ccl_jax.runs.config import Config
from ccl_jax.sites import _preflight, _run_identity, _site_classes, _start
from ccl_jax.sites._connection import Connection, make_node
from ccl_jax.sites._joining import LocalSite
from ccl_jax.sites._neighbors import Neighbors
from ccl_jax.sites._real_site import RealSite
from ccl_jax.sites._site_log import SiteLog
from ccl_jax.sites._transport import diagnosis, session


class Findings(NamedTuple):
    """The outcome of a check.

    Attributes:
      problems: For this site and each neighbour, by name, a problem or None.
      unknown: The sites whose classes and sizes did not arrive, so that the step was not compiled.
    """

    problems: dict[str, str | None]
    unknown: list[str]


def check(
    config: Config, dataset: Dataset | None, connection: Connection, choose_epochs: bool
) -> Findings:
    """Makes the local checks, tests the links, and prepares the run as far as the others are known.

    Raises:
      ValueError: For a problem that does not concern one link.
    """
    log, local = SiteLog(None), None
    if dataset is None:
        _preflight.check(config, None, connection)
    else:
        local = LocalSite(config, dataset, connection, choose_epochs, log)
    for warning in _preflight.certificate_warnings(connection):
        log.note(warning)
    with_epochs = not choose_epochs or config.resume
    is_valid = _run_identity.is_valid_entry
    node, graph = make_node(config, dataset, connection, with_epochs, log, is_valid)
    process, roster = node.process, node.process.roster
    process.is_check = True
    if local is not None and local.record is not None:
        roster.agree(local.record.roster)
    elif local is not None:
        roster.publish(connection.site, _start.first_status(node, local.own.entry))
    with node:
        problems = diagnosis.check(node, connection.patience_seconds)
    if local is None or any(problems.values()):
        return Findings(problems, [])

    names = [entry.name for entry in connection.entries]
    if roster.agreed:
        entries = dict(enumerate(roster.agreed))
        if local.record is None:
            local.own.check_joined(roster.agreed)
    else:
        entries = {site: status.entry for site, status in roster.statuses().items()}
        entries[connection.site] = local.own.entry
    _site_classes.check_spellings({names[k]: x["facts"]["classes"] for k, x in entries.items()})
    if unknown := [name for site, name in enumerate(names) if site not in entries]:
        return Findings(problems, unknown)

    run = local.resumed or local.build([entries[site] for site in sorted(entries)])
    site = RealSite(run, Neighbors(node, graph, 0, False, log.note), log)
    site.prepare()
    # This site may have chosen a value that a neighbour passes as a flag.
    for name, settings in process.peer_settings.items():
        if name in problems:
            problems[name] = session.describe_difference(process.name, site.shared, name, settings)
    return Findings(problems, [])
