"""Ties a real site's directory and data to one run.

Each site contributes a random salt to the roster, whose checksum identifies the run. A site also records
a digest of its examples and labels twice:

  * The plain digest stays in its run directory, and is compared when the site resumes.
  * The roster, which all sites store, has an HMAC of it under the site's private key. Other sites can
    neither test a guess of the data nor see whether they differ between runs. The site itself can
    compute it again if it rejoins with an empty directory.

The roster also has an HMAC of the site's --workdir. A site that has lost its directory repeats its
command and may rejoin. A site with another --workdir wants a new run, and must not join the old one.
"""

import dataclasses
import hmac
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames, identity
from ccl_jax.sites.driver import balancing
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.connection import Connection

SITE_FILE = "site.json"

_NEW_RUN = "start a new run with a new --workdir at every site"

_ENTRY_TYPES: dict[str, type] = {
    "facts": dict,
    "old_checkpoints": list,
    "salt": str,
    "keyed_digest": str,
    "certificate": str,
    "format": int,
    "workdir": str,
    "validation": str,
    "balances": bool,
    "speed": dict,
}
_OPTIONAL_FIELDS = {"format": 0, "workdir": "", "validation": "", "balances": False, "speed": {}}

Entries = Sequence[Mapping[str, Any]]
IsValid = Callable[[Any], bool]


class SiteRecord(NamedTuple):
    """The content of site.json in the run directory of a real site.

    Attributes:
      flags: The flags that connect the site.
      roster: The agreed entries of all sites.
      data_digest: The plain digest of the site's data; "" if it is unknown.
      site_batch_size: The length of the batches that the site computes; None for whole batches.
    """

    flags: dict[str, Any]
    roster: list[dict[str, Any]]
    data_digest: str
    site_batch_size: int | None = None


def _read_record(directory: RunDirectory, is_valid_facts: IsValid) -> SiteRecord | None:
    """Returns the record of a directory, or None if it is missing or damaged."""
    try:
        record = SiteRecord(**formats.site_record(directory.read_json(SITE_FILE)))
    except (OSError, ValueError, KeyError, TypeError):
        return None
    is_valid = all(is_valid_entry(entry, is_valid_facts) for entry in record.roster)
    return record if record.roster and is_valid else None


def resumed_record(
    directory: RunDirectory, connection: Connection, is_valid_facts: IsValid
) -> SiteRecord | None:
    """Returns the record of a directory that is resumed, after checking that its files are of one run.

    The result is None for a directory whose checkpoints have no logs, and so need no roster.
    """
    record = _read_record(directory, is_valid_facts)
    saved = SiteCheckpoints(directory.checkpoints)
    step = saved.choose("last") if saved.steps() else None
    remedy = "or move the directory away so that this site rejoins without it"
    if record is None:
        if step is not None and not saved.steps_without_logs():
            raise ValueError(
                f"{directory.path / SITE_FILE} is missing or damaged, so the run of these checkpoints "
                f"is unknown. Restore the file, {remedy}."
            )
        return None
    if len(record.roster) != len(connection.entries):
        raise ValueError(
            f"{directory.path} holds a run of {len(record.roster)} sites, but there are now "
            f"{len(connection.entries)}. Restore the site file, or {_NEW_RUN}. With exact averages, "
            "--min_sites lets a run continue without a site that stays in the site file."
        )
    if step is not None and saved.read_notes(step).run_id not in (
        None,
        frames.checksum(record.roster),
    ):
        raise ValueError(
            f"The checkpoint {saved.path / str(step)} belongs to another run than {directory.path}. "
            f"Restore the checkpoints of this run, {remedy}."
        )
    return record


def is_valid_entry(entry: Any, is_valid_facts: IsValid) -> bool:
    """Whether a value from another site could be the `entry` of an `OwnData`."""
    return (
        isinstance(entry, dict)
        and frames.has_fields(_OPTIONAL_FIELDS | entry, _ENTRY_TYPES)
        and ("speed" not in entry or balancing.is_valid_speed(entry["speed"]))
        and is_valid_facts(entry["facts"])
        and all(type(step) is int for step in entry["old_checkpoints"])
    )


class OwnData:
    """A site's data, as a run records them.

    Args:
      digest: The SHA-256 of the data.
      facts: Everything that the other sites learn about the data, and the number of "agents".
      fact_names: The phrases by which messages refer to the facts.
      connection: The site's connection, with its private key.
      old_checkpoints: The steps of the site's checkpoints that have no logs.
      validation: The SHA-256 of the validation data, if these select the best model.

    Attributes:
      digest: The plain digest, which never leaves the site.
      entry: The site's entry for the roster of a new run.
    """

    def __init__(
        self,
        digest: str,
        facts: dict[str, Any],
        fact_names: Mapping[str, str],
        connection: Connection,
        old_checkpoints: Sequence[int] = (),
        validation: str = "",
    ) -> None:
        self.digest, self._fact_names, self._connection = digest, fact_names, connection
        self._validation = validation
        self._workdir: str | None = None
        salt = secrets.token_hex(16)
        self.entry: dict[str, Any] = {
            "facts": facts,
            "old_checkpoints": list(old_checkpoints),
            "salt": salt,
            "keyed_digest": self._keyed_digest(salt),
            "certificate": identity.fingerprint(connection.entries[connection.site].certificate),
            "format": formats.FORMAT,
            "validation": self._keyed_validation(salt),
        }

    def place_in(self, directory: RunDirectory) -> None:
        """Adds the site's directory to its entry, before that is published."""
        self._workdir = os.path.normpath(directory.path)
        self.entry["workdir"] = self._sign("ccl_jax workdir", self.entry["salt"], self._workdir)

    def check_workdir(self, agreed: Mapping[str, Any], subject: str) -> None:
        """Raises ValueError if this site had another directory in the run or sum of an entry."""
        if self._workdir is None or "workdir" not in agreed:
            return
        if agreed["workdir"] != self._sign("ccl_jax workdir", agreed["salt"], self._workdir):
            raise ValueError(
                f"Another site still uses {subject}, for which this site had another --workdir than "
                f"{self._workdir}. To rejoin, pass the original --workdir, spelled as before. "
                f"Otherwise, stop all sites, and {_NEW_RUN}."
            )

    def check_resumed(self, record: SiteRecord) -> None:
        """Raises ValueError unless these are the data with which a directory's run began."""
        self._check_facts(record.roster)
        if record.data_digest not in ("", self.digest):
            raise changed_data(record.roster)

    def check_joined(self, roster: Entries) -> None:
        """Raises ValueError unless a site without a run directory may take part in an agreed run."""
        self._check_facts(roster)
        agreed = roster[self._connection.site]
        if not agreed["keyed_digest"]:
            reason = "that run has recorded no digest of them"
        elif agreed["certificate"] != self.entry["certificate"]:
            reason = "this site's key has changed since that run began"
        elif not self.has_digest_of(agreed):
            raise changed_data(roster)
        elif agreed.get("validation", "") not in ("", self._keyed_validation(agreed["salt"])):
            raise changed_data(roster, ": its validation data differ")
        else:
            self.check_workdir(agreed, f"the run {frames.checksum(roster)}")
            return
        raise ValueError(
            f"Another site is continuing the run {frames.checksum(roster)}. This site cannot verify "
            f"that its data are unchanged, because {reason}. Restore this site's run directory, or "
            f"{_NEW_RUN}."
        )

    def has_digest_of(self, entry: Mapping[str, Any]) -> bool:
        """Whether an entry of a roster was made from these data, with the same key."""
        return entry["keyed_digest"] == self._keyed_digest(entry["salt"])

    def _keyed_digest(self, salt: str) -> str:
        return self._sign("ccl_jax data digest", salt, self.digest)

    def _keyed_validation(self, salt: str) -> str:
        return self._validation and self._sign("ccl_jax validation digest", salt, self._validation)

    def _sign(self, *texts: str) -> str:
        message = frames.encode_json(texts)
        return hmac.digest(identity.secret_of(self._connection.key), message, "sha256").hex()

    def _check_facts(self, roster: Entries) -> None:
        check_agents(roster, self._connection)
        agreed, facts = roster[self._connection.site]["facts"], self.entry["facts"]
        changes = [
            f"{name} was {agreed.get(key)} and is now {facts.get(key)}"
            for key, name in self._fact_names.items()
            if facts.get(key) != agreed.get(key)
        ]
        if changes:
            raise changed_data(roster, f": {'; '.join(changes)}")


def with_saved_agents(connection: Connection, directory: RunDirectory) -> Connection:
    """Uses the other sites' numbers of agents in a stored run, which need not be this site's."""
    record = _read_record(directory, lambda facts: "agents" in facts)
    if record is None or len(record.roster) != len(connection.entries):
        return connection
    agents = [entry["facts"]["agents"] for entry in record.roster]
    agents[connection.site] = connection.agents[connection.site]
    return dataclasses.replace(connection, agents=agents)


def check_agents(roster: Entries, connection: Connection) -> None:
    """Raises ValueError if the number of agents of a site has changed since the run began."""
    # This site comes first, because a site file applies its --agents to all sites.
    for site in (connection.site, *range(len(roster))):
        before, now = roster[site]["facts"]["agents"], connection.agents[site]
        if before != now:
            raise ValueError(
                f"The run began with --agents={before} at {connection.entries[site].name}, but it is "
                f"now {now}. Pass --agents={before} at that site."
            )


def changed_data(roster: Entries, details: str = "") -> ValueError:
    """Returns the error for a site whose data are not those with which the run began."""
    return ValueError(
        f"This site's examples or labels have changed since the run {frames.checksum(roster)} began"
        f"{details}. To continue that run, pass the original data. To train on the changed data, stop "
        f"all sites, and {_NEW_RUN}."
    )


def saved_flags(directory: RunDirectory) -> dict[str, Any]:
    """Returns the flags that connected the site of a run directory; {} if none are saved."""
    try:
        return directory.read_json(SITE_FILE).get("flags", {})
    except (OSError, ValueError):  # The flags can also be passed again.
        return {}
