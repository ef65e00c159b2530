"""Removes folders, user names and host names from a report."""

import contextlib
import getpass
import os
import re
import socket
from typing import Any

# The folders of an absolute path. Within quotes, as in a traceback, they may contain spaces.
_FOLDERS = re.compile(r"""(?<=["'])/[^"'\n]*/|(?<![\w.])/[^\s"']*/""")


def anonymize(value: Any) -> Any:
    """Returns a copy of nested dictionaries in whose strings these names are replaced."""
    if isinstance(value, dict):
        return {key: anonymize(entry) for key, entry in value.items()}
    if not isinstance(value, str):
        return value
    text = _FOLDERS.sub(".../", value)
    for name in sorted(_private_names(), key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", "<name>", text, flags=re.I)
    return text


def _private_names() -> set[str]:
    host = socket.gethostname()
    names = {host, host.partition(".")[0], os.path.basename(os.path.expanduser("~"))}
    with contextlib.suppress(KeyError, OSError):  # The user of a container may have no name.
        names.add(getpass.getuser())
    return names - {""}
