"""The rehearsal of a real site's start, for --check. It trains nothing and leaves no run directory."""

from typing import NamedTuple

from ccl_jax.data.dataset import Dataset
from ccl_jax.runs.config import Config
from ccl_jax.sites._transport import comparison, diagnosis
from ccl_jax.sites.driver import start
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.images import preflight, site_classes
from ccl_jax.sites.images.real_site import LocalSite, make_site
from ccl_jax.sites.images.task import ImageTask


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
        preflight.check(config, None, connection)
    else:
        local = LocalSite(config, dataset, connection, choose_epochs, log)
    for warning in connection.certificate_warnings():
        log.note(warning)
    with_epochs = not choose_epochs or config.resume
    record = local.record if local else None
    own_site = make_site(config, dataset, connection, with_epochs, record, log)
    if own_site.refusal is not None:
        raise ValueError(own_site.refusal)
    node = own_site.node
    process, roster = node.process, node.process.roster
    process.is_check = True
    if local is not None and record is None:
        roster.publish(connection.site, start.first_status(node, local.own.entry))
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
    site_classes.check_spellings({names[k]: x["facts"]["classes"] for k, x in entries.items()})
    if unknown := [name for site, name in enumerate(names) if site not in entries]:
        return Findings(problems, unknown)

    run = local.resumed or local.build([entries[site] for site in sorted(entries)])
    task = ImageTask(run, own_site.neighbors)
    # This site may have chosen a value that a neighbour passes as a flag.
    for name, settings in process.peer_settings.items():
        if name in problems:
            problems[name] = comparison.describe_difference(
                process.name, task.shared, name, settings
            )
    if not any(problems.values()):
        fields = {site: own._asdict() for site, own in enumerate(task.contributions())}
        own_site.check_floor(fields, task.batch_size)
    return Findings(problems, [])
