"""The user's folders for caches and for state, by the XDG Base Directory Specification."""

import os
from pathlib import Path


def cache() -> Path | None:
    """Returns the folder for files that can be made again; None without a home directory."""
    return _find("XDG_CACHE_HOME", "~/.cache")


def state() -> Path | None:
    """Returns the folder for records that must last; None without a home directory."""
    return _find("XDG_STATE_HOME", "~/.local/state")


def _find(variable: str, default: str) -> Path | None:
    # The specification says to ignore a relative path.
    places = (os.environ.get(variable, ""), os.path.expanduser(default))
    return next((Path(place) for place in places if os.path.isabs(place)), None)
