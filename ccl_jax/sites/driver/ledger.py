"""A site's record of everything that has left it, across runs, and its total privacy cost.

The file has one JSON object per line. It is replaced as a whole, under a lock, so it survives a kill and
can be shared by concurrent runs.
"""

import contextlib
import dataclasses
import datetime
import json
import math
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import filelock
from boltons.fileutils import atomic_save

from ccl_jax import privacy
from ccl_jax._core import limits, user_folders
from ccl_jax.runs.storage import formats, permissions
from ccl_jax.runs.storage.directory import plain

SUFFIX = ".jsonl"


class Entry(NamedTuple):
    """One run, sum or check.

    Attributes:
      site: The name of the site.
      subject: "run", "sum" or "check".
      id: The identifier that all sites have for it. It is random if the sites have not begun it.
      directory: The absolute path of its run directory.
      recipients: The names of the other sites.
      date: The time at which the site first connected for it.
      label: The label of a sum.
      has_begun: Whether all sites have agreed to it.
      protections: The result of `Disclosure.protections`.
      is_exact: Whether differential privacy does not cover some of its messages.
      spending: Its privacy cost, if it has one.
      private_steps: The number of private steps that have used the data.
      messages: The names of the messages that were sent.
      bytes: The bytes that were sent, without TLS and TCP headers.
      unfinished: The number of its processes that still run or were killed, and lack their last counts.
    """

    site: str
    subject: str
    id: str
    directory: str
    recipients: list[str]
    date: str
    label: str = ""
    has_begun: bool = False
    protections: Mapping[str, str] = {}
    is_exact: bool = False
    spending: privacy.Spending | None = None
    private_steps: int = 0
    messages: tuple[str, ...] = ()
    bytes: int = 0
    unfinished: int = 0

    @property
    def key(self) -> tuple[str, str]:
        """Identifies the entry within a ledger."""
        return self.site, self.id


Entries = dict[tuple[str, str], Entry]


class Balance(NamedTuple):
    """The privacy of a ledger's patients, if each of them is in all of its entries.

    Attributes:
      since: The date of the first entry.
      exact: The first entry that differential privacy does not cover; None if there is none.
      totals: Without such an entry, the guarantee for each unit.
    """

    since: str
    exact: Entry | None
    totals: list[privacy.Total]

    @property
    def epsilon(self) -> float:
        """The epsilon of all entries together, which is infinite if no guarantee covers them."""
        if self.exact is not None or len(self.totals) > 1:
            return math.inf
        return self.totals[0].epsilon if self.totals else 0.0

    def describe(self) -> str:
        """Returns the total in words."""
        start = f"Total since {self.since[:10]}:"
        if self.exact is not None:
            return (
                f"{start} no guarantee, because differential privacy does not cover the "
                f"{self.exact.subject} of {self.exact.date[:10]} in {self.exact.directory}."
            )
        if not self.totals:
            return f"{start} only public information has left this site."
        phrases = [
            f"{total.describe()} ({total.runs} run{'s' * (total.runs > 1)})"
            for total in self.totals
        ]
        text = f"{start} {'; and '.join(phrases)}. This assumes that the runs share their patients."
        if len(self.totals) > 1:
            text += " The runs protect different units, so no guarantee covers all of them."
        return text

    def to_json(self) -> dict[str, Any]:
        """Returns the entry "privacy_total" of summary.json."""
        return {"totals": [total._asdict() for total in self.totals], "statement": self.describe()}


def balance(entries: Entries) -> Balance:
    """Composes the costs of a ledger's entries, of which there must be at least one."""
    since = min(entry.date for entry in entries.values())
    if exact := next((entry for entry in entries.values() if entry.is_exact), None):
        return Balance(since, exact, [])
    runs, sums = {}, {}
    for entry in entries.values():
        if (cost := entry.spending) is not None and entry.subject == "sum":
            sums[cost.statistics] = cost  # It includes the earlier statistics of the same run.
        elif cost is not None:
            runs[entry.id] = cost
    for cost in runs.values():
        sums.pop(cost.statistics, None)
    return Balance(since, None, privacy.totals([*runs.values(), *sums.values()]))


def default_folder() -> Path:
    """Returns the folder of the default ledgers, each of which is named after its site."""
    if (folder := user_folders.state()) is None:
        raise ValueError("There is no home directory for the ledger. Pass a file as --ledger.")
    return folder / "ccl_jax" / "ledgers"


def path_of(name: str, given: str | os.PathLike | None) -> Path:
    """Returns the ledger of the site with this name, unless another is `given`."""
    if given is None:
        return default_folder() / f"{name}{SUFFIX}"
    if not isinstance(given, str | os.PathLike) or not os.fspath(given):
        raise ValueError(f"--ledger is {given!r}. Pass the path of a file.")
    path = Path(os.path.expanduser(given)).resolve()
    if os.path.exists(path) and not path.is_file():
        raise ValueError(f"--ledger={given} is not a regular file. Pass the path of a file.")
    return path


def read(path: Path) -> Entries:
    """Returns the entries in the order in which they were added; none if the file does not exist."""
    try:
        with path.open("rb") as file:
            lines = iter(lambda: file.readline(limits.SETTINGS_BYTES), b"")
            entries = [_from_json(limits.parse(json.loads, line)) for line in lines if line.strip()]
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise ValueError(
            f"The ledger {path} cannot be read ({error.strerror}). Pass a readable file as --ledger."
        ) from None
    except (ValueError, TypeError, KeyError, AttributeError):
        raise ValueError(
            f"{path} is not a ledger, is damaged, or is from a later release. Restore it, or pass "
            "another file as --ledger."
        ) from None
    return {entry.key: entry for entry in entries}


@contextlib.contextmanager
def editing(path: Path) -> Iterator[Entries]:
    """Yields the entries, and saves them to the disk unless the context raises an exception."""
    path = path.resolve()  # Otherwise, the new file would replace a symbolic link.
    try:
        path.parent.mkdir(mode=permissions.FOLDER_MODE, parents=True, exist_ok=True)
        with filelock.FileLock(path.with_name(f".{path.name}.lock")):
            entries = read(path)
            yield entries
            lines = [json.dumps(_to_json(entry)) + "\n" for entry in entries.values()]
            mode = None if path.exists() else permissions.FILE_MODE
            partial = f".{path.name}.partial"
            with atomic_save(path, file_perms=mode, part_file=partial, overwrite_part=True) as file:
                file.write("".join(lines).encode())
    except OSError as error:
        raise ValueError(
            f"The ledger {path} cannot be written ({error.strerror}). Make its folder writable, free "
            "some space, or pass another file as --ledger."
        ) from None


def now() -> str:
    """Returns the local time with its offset from UTC."""
    return datetime.datetime.now().astimezone().isoformat(timespec="seconds")


def _to_json(entry: Entry) -> dict[str, Any]:
    fields = {"made_with": {"format": formats.FORMAT}, **entry._asdict()}
    if (spending := entry.spending) is not None:
        mechanism = plain(dataclasses.asdict(spending.mechanism))
        fields["spending"] = spending._asdict() | {"mechanism": mechanism}
    return fields


def _from_json(stored: dict[str, Any]) -> Entry:
    entry = Entry(**formats.ledger_entry(stored))
    if (spending := stored["spending"]) is None:
        return entry
    mechanism = privacy.Mechanism(**spending["mechanism"])
    return entry._replace(spending=privacy.Spending(**spending | {"mechanism": mechanism}))
