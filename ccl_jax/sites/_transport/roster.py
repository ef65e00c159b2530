"""The roster: one entry with the public facts of each site, such as its class names.

Before a run begins, each site publishes a status that contains its entry, and sites forward the newest
status of every site to their neighbours. When the run begins, the entries are agreed and never change
again. Their checksum is the identifier of the run. A site that rejoins later receives the agreed
entries from any neighbour.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.frames import Refused


class Status(NamedTuple):
    """The state of a site that waits for the run to begin.

    Attributes:
      entry: Its entry.
      instance: The random name of its process.
      started_ms: The time at which its process started, by its own clock.
      connected: The instances of the neighbours to which it is connected.
      prepared_for: The checksum of the facts for which it has compiled its step; "" before.
      values: The settings that it has derived from these facts, which must be equal at all sites.
      token: A random text while it is ready to train, and otherwise "".
      confirms: The checksum of all sites' entries and tokens, if it has seen all of them ready.
    """

    entry: dict[str, Any]
    instance: str
    started_ms: int
    connected: list[str]
    prepared_for: str
    values: dict[str, Any]
    token: str
    confirms: str


_STATUS_TYPES = dict(zip(Status._fields, (dict, str, int, list, str, dict, str, str), strict=True))


class Roster:
    """The statuses or the agreed entries that this site knows.

    Args:
      size: The number of sites.
      is_valid: Checks the structure of an entry that a neighbour has sent.

    Attributes:
      agreed: The entries of all sites, once the run has begun; empty before.
    """

    def __init__(self, size: int, is_valid: Callable[[Any], bool]) -> None:
        self._size, self._is_valid = size, is_valid
        self._lock = threading.Lock()
        # By the number of the site, as a string: the version of its status, and the status.
        self._statuses: dict[str, list[Any]] = {}
        self.agreed: list[Any] = []

    @property
    def run_id(self) -> str | None:
        """The identifier of the run, or None before it has begun."""
        return frames.checksum(self.agreed) if self.agreed else None

    def publish(self, site: int, status: Status) -> bool:
        """Sets this site's status, and returns whether the roster has changed.

        A restarted site may receive the status of its earlier process. The next call replaces it.
        """
        with self._lock:
            version, current = self._statuses.get(str(site), (0, None))
            if self.agreed or current == status._asdict():
                return False
            self._statuses[str(site)] = [version + 1, status._asdict()]
            return True

    def agree(self, entries: Sequence[Any]) -> bool:
        """Fixes the entries unless others are agreed already; returns whether the roster has changed."""
        with self._lock:
            if self.agreed:
                return False
            self.agreed, self._statuses = list(entries), {}
            return True

    def statuses(self) -> dict[int, Status]:
        """Returns the newest known status of each site, which may have left since."""
        with self._lock:
            return {int(site): Status(**dated[1]) for site, dated in self._statuses.items()}

    def to_fields(self) -> dict[str, Any]:
        """Returns the arguments for a neighbour's `merge`."""
        with self._lock:
            return {"statuses": dict(self._statuses), "agreed": self.agreed}

    def merge(self, statuses: dict[str, Any], agreed: list[Any]) -> bool:
        """Adds a neighbour's roster, and returns whether this one has changed."""
        numbers = set(map(str, range(self._size)))
        is_valid = (
            statuses.keys() <= numbers
            and all(map(self._is_valid_status, statuses.values()))
            and len(agreed) in (0, self._size)
            and all(map(self._is_valid, agreed))
        )
        if not is_valid:
            raise Refused("an invalid description of a site")
        if agreed:
            return self.agree(agreed)
        with self._lock:
            if self.agreed:
                return False
            newer = {
                site: dated
                for site, dated in statuses.items()
                if site not in self._statuses or _order(dated) > _order(self._statuses[site])
            }
            self._statuses |= newer
            return bool(newer)

    def _is_valid_status(self, dated: Any) -> bool:
        return (
            isinstance(dated, list)
            and len(dated) == 2
            and type(dated[0]) is int
            and frames.has_fields(dated[1], _STATUS_TYPES)
            and all(type(instance) is str for instance in dated[1]["connected"])
            and self._is_valid(dated[1]["entry"])
        )


def _order(dated: list[Any]) -> tuple[int, str]:
    """Two processes of one site may have used the same version, and all sites must prefer the same."""
    return dated[0], frames.checksum(dated[1])
