"""The roster: one entry with the public facts of each site, such as its class names.

Sites forward entries to their neighbours until everyone has all of them. While the roster is
incomplete, a site that is restarted replaces its own entry. A complete roster is final, and a site that
rejoins later receives it from any neighbour.
"""

import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from ccl_jax.sites._transport.frames import Refused


class Roster:
    """The entries that this site knows.

    Args:
      size: The number of sites.
      is_valid: Checks the structure of an entry that a neighbour has sent.
    """

    def __init__(self, size: int, is_valid: Callable[[Any], bool]) -> None:
        self._size, self._is_valid = size, is_valid
        self._lock = threading.Lock()
        # By the number of the site, as a string: the time of the entry, and the entry.
        self._entries: dict[str, list[Any]] = {}

    def set_own(self, site: int, entry: Any) -> None:
        """Adds this site's entry."""
        self.merge({str(site): [time.time_ns(), entry]}, is_final=False)

    def restore(self, entries: Sequence[Any]) -> None:
        """Sets the final roster of a resumed run."""
        self.merge({str(site): [0, entry] for site, entry in enumerate(entries)}, is_final=True)

    def missing(self) -> list[int]:
        """Returns the sites whose entries are unknown."""
        with self._lock:
            return [site for site in range(self._size) if str(site) not in self._entries]

    def entries(self) -> list[Any]:
        """Returns the entries of a complete roster."""
        with self._lock:
            return [self._entries[str(site)][1] for site in range(self._size)]

    def to_fields(self) -> dict[str, Any]:
        """Returns the arguments for a neighbour's `merge`."""
        with self._lock:
            return {"entries": dict(self._entries), "is_final": len(self._entries) == self._size}

    def merge(self, entries: dict[str, Any], is_final: bool) -> bool:
        """Adds a neighbour's entries, and returns whether the roster has changed."""
        numbers = set(map(str, range(self._size)))
        for site, dated in entries.items():
            is_pair = isinstance(dated, list) and len(dated) == 2 and type(dated[0]) is int
            if site not in numbers or not is_pair or not self._is_valid(dated[1]):
                raise Refused("an invalid description of a site")
        with self._lock:
            if len(self._entries) == self._size:
                return False
            newer = {
                site: dated
                for site, dated in entries.items()
                if is_final or site not in self._entries or dated[0] > self._entries[site][0]
            }
            self._entries |= newer
            return bool(newer)
