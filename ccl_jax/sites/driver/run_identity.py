"""Ties a real site's directory and data to one run.

Each site contributes a random salt to the roster, whose checksum identifies the run. A site also records
a digest of its examples and labels twice:

  * The plain digest stays in its run directory, and is compared when the site resumes.
  * The roster, which all sites store, has an HMAC of it under the site's private key. Other sites can
    neither test a guess of the data nor see whether they differ between runs. The site itself can
    compute it again if it rejoins with an empty directory.

The roster also has an HMAC of the site's --workdir. A site that has lost its directory repeats its
command and may rejoin. A site with another --workdir wants a new run, and must not join the old one.
This HMAC has no salt, so that such a site can find its call among a neighbour's `outcomes`.
"""

import hmac
import os
import secrets
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames, identity
from ccl_jax.sites.driver import balancing
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.connection import Connection

SITE_FILE = "site.json"

_NEW_RUN = "start a new run with a new --workdir at every site"

_ENTRY_TYPES: dict[str, type] = {"salt": str, "keyed_digest": str, "certificate": str}
# The entries of sums and of stored runs may lack these.
_OPTIONAL_TYPES: dict[str, type] = {
    "facts": dict,
    "format": int,
    "workdir": str,
    "validation": str,
    "balances": bool,
    "speed": dict,
    "old_checkpoints": list,
}
_FACT_NAMES = {"examples": "the number of examples", "colluders": "the choice of shared noise"}

Entries = Sequence[Mapping[str, Any]]


class SiteRecord(NamedTuple):
    """The content of site.json in the run directory of a real site.

    Attributes:
      flags: The flags that connect the site.
      roster: The agreed entries of all sites.
      data_digest: The plain digest of the site's data; "" if it is unknown.
      site_batch_size: The length of the batches that the site computes; None for whole batches.
    """

    flags: dict[str, Any]
    roster: Entries
    data_digest: str
    site_batch_size: int | None = None


def resumed_record(directory: RunDirectory, connection: Connection) -> SiteRecord | None:
    """Returns the record of a run that has begun, after checking that its files are of one run."""
    try:
        record = SiteRecord(**formats.site_record(directory.read_json(SITE_FILE)))
    except (OSError, ValueError, KeyError, TypeError):
        record = SiteRecord({}, [], "")
    saved = SiteCheckpoints(directory.checkpoints)
    step = saved.choose("last") if saved.steps() else None
    remedy = "or move the directory away so that this site rejoins without it"
    if not (record.roster and all(map(is_valid_entry, record.roster)) and has_facts(record.roster)):
        if step is not None:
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


def is_valid_entry(entry: Any) -> bool:
    """Whether a value from another site could be the `entry` of an `OwnData`."""
    if not isinstance(entry, dict):
        return False
    optional = {name: kind for name, kind in _OPTIONAL_TYPES.items() if name in entry}
    has_fields = frames.has_fields(entry, _ENTRY_TYPES | optional)
    return has_fields and ("speed" not in entry or balancing.is_valid_speed(entry["speed"]))


def has_facts(roster: Entries) -> bool:
    """Whether each entry states the number of its site's examples, as in the roster of a run."""
    sizes = [entry.get("facts", {}).get("examples") for entry in roster]
    return all(type(size) is int and 0 < size < 2**31 for size in sizes)


class OwnData:
    """A site's data, as a run records them.

    Args:
      digest: The SHA-256 of the data.
      facts: Everything that the other sites learn about the data.
      connection: The site's connection, with its private key.
      directory: Its run directory.
      validation: The SHA-256 of the validation data, if these select the best model.

    Attributes:
      digest: The plain digest, which never leaves the site.
      entry: The site's entry for the roster of a new run.
    """

    def __init__(
        self,
        digest: str,
        facts: dict[str, Any],
        connection: Connection,
        directory: RunDirectory,
        validation: str = "",
    ) -> None:
        self.digest, self._connection, self._validation = digest, connection, validation
        self._workdir = os.path.normpath(directory.path)
        salt = secrets.token_hex(16)
        self.entry: dict[str, Any] = {
            "facts": facts,
            "salt": salt,
            "keyed_digest": self._keyed_digest(salt),
            "certificate": identity.fingerprint(connection.entries[connection.site].certificate),
            "format": formats.FORMAT,
            "validation": self._keyed_validation(salt),
            "workdir": self._keyed_workdir(salt=""),
        }

    def check_workdir(self, agreed: Mapping[str, Any], subject: str) -> None:
        """Raises ValueError if this site had another directory in the run or sum of an entry."""
        keyed = self._keyed_workdir(formats.salt_of_workdir(agreed))
        if agreed.get("workdir", keyed) != keyed:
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
        if len(roster) != len(self._connection.entries) or not has_facts(roster):
            raise ValueError(
                f"Another site is continuing a run of other sites. Stop it, or {_NEW_RUN}."
            )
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

    def _keyed_workdir(self, salt: str) -> str:
        return self._sign("ccl_jax workdir", salt, self._workdir)

    def _sign(self, *texts: str) -> str:
        message = frames.encode_json(texts)
        return hmac.digest(identity.secret_of(self._connection.key), message, "sha256").hex()

    def _check_facts(self, roster: Entries) -> None:
        agreed, facts = roster[self._connection.site]["facts"], self.entry["facts"]
        changes = [
            f"{name} was {agreed.get(key)} and is now {facts.get(key)}"
            for key, name in _FACT_NAMES.items()
            if facts.get(key) != agreed.get(key)
        ]
        if changes:
            raise changed_data(roster, f": {'; '.join(changes)}")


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
