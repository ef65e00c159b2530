"""The files sum-LABEL.json in a run directory, each of which holds one sum over all sites."""

import contextlib
import functools
import json
from pathlib import Path
from typing import Any, NamedTuple

from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames


class StoredSum(NamedTuple):
    """The content of one file.

    Attributes:
      shared: The part that is identical at all sites, and that a neighbour can receive.
      digest: The plain digest of this site's values, which never leaves the site.
      is_confirmed: Whether no neighbour needs this site to wait for it any more.
      is_exact: Whether this site needs its consent to send the sum.
    """

    shared: dict[str, Any]
    digest: str
    is_confirmed: bool
    is_exact: bool


_TYPES: dict[str, type] = dict(zip(StoredSum._fields, (dict, str, bool, bool), strict=True))


def path_of(directory: RunDirectory, label: str) -> Path:
    """Returns the file of a sum."""
    return directory.path / f"sum-{label}.json"


def read(directory: RunDirectory, label: str) -> StoredSum | None:
    """Returns a stored sum, or None if there is none. Raises ValueError if its file is damaged."""
    path = path_of(directory, label)
    if not path.exists():
        return None
    with contextlib.suppress(OSError, frames.Refused):
        content = frames.decode_json(path.read_bytes())
        checksum = content.pop("checksum", None) if isinstance(content, dict) else None
        if checksum == frames.checksum(content):
            fields = formats.site_sum(content)
            if frames.has_fields(fields, _TYPES):
                return StoredSum(**fields)
    raise ValueError(
        f"{path} is damaged. Restore it, or delete it so that this site receives the sum from a "
        "neighbour that is training."
    )


def write(directory: RunDirectory, label: str, stored: StoredSum) -> None:
    """Writes the file of a sum, whole or not at all."""
    content = stored._asdict()
    text = json.dumps(content | {"checksum": frames.checksum(content)})
    directory.write_text(path_of(directory, label).name, text + "\n")


class Origin(NamedTuple):
    """The small parts of a stored sum: the entries of its roster, and `StoredSum.is_exact`."""

    roster: list[Any]
    is_exact: bool


def origins(directory: RunDirectory) -> dict[str, Origin]:
    """Returns the origin of every intact sum, by label."""
    found = {}
    for path in sorted(directory.path.glob("sum-*.json")):
        label, status = path.stem.removeprefix("sum-"), path.stat()
        version = (status.st_ino, status.st_mtime_ns, status.st_size)
        if (origin := _origin(directory.path.absolute(), label, version)) is not None:
            found[label] = origin
    return found


@functools.lru_cache(maxsize=1024)
def _origin(directory: Path, label: str, version: tuple[int, ...]) -> Origin | None:
    """Every call needs all earlier sums, which can be large, so each version of a file is read once."""
    with contextlib.suppress(ValueError):  # Only the call that needs this sum reports the damage.
        if (stored := read(RunDirectory(directory), label)) is not None:
            return Origin(stored.shared["entries"], stored.is_exact)
    return None
