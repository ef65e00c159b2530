"""Finds the files that a plan names in the plan's own folder, if the working directory has none.

The identity of a run must not depend on where its study was started. Such a file is therefore passed to
the run as FOLDER/./PATH, from which `as_written` recovers the text of the plan.
"""

import os
import re
from pathlib import Path
from typing import Any

from ccl_jax.models import model_files

_SEPARATOR = "/./"

# A path is a whole setting, or follows "file:" in the name of a graph.
_FOLDER = re.compile(rf"(?:^|(?<=file:))/(?:(?!file:).)*?{re.escape(_SEPARATOR)}")

_PATH_SETTINGS = ("data_dir", "init_from", "latency_ms", "schema")


def locate(table: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Returns the tables of a plan, with `folder` before each path that exists only there."""
    located = dict(table)
    for key, value in table.items():
        if isinstance(value, dict):
            located[key] = locate(value, folder)
        elif isinstance(value, str) and key in _PATH_SETTINGS:
            located[key] = _prefix([value], folder) + value
        elif isinstance(value, str) and key == "model" and model_files.is_file(value):
            located[key] = _prefix([model_files.split(value)[0]], folder) + value
        elif isinstance(value, str) and key == "topology":
            located[key] = _locate_graphs(value, folder)
    return located


def as_written(value: Any) -> Any:
    """Undoes `locate` in a setting or in a table of settings."""
    if isinstance(value, dict):
        return {key: as_written(item) for key, item in value.items()}
    return _FOLDER.sub("", value) if isinstance(value, str) else value


def _locate_graphs(topology: str, folder: Path) -> str:
    first, *others = topology.split("file:")
    located = [first]
    for text in others:
        # In a graph that is made of others, a further graph or a probability follows the path.
        paths = [text, *(text[: match.start()] for match in re.finditer("[+:]", text))]
        located.append(_prefix(paths, folder) + text)
    return "file:".join(located)


def _prefix(paths: list[str], folder: Path) -> str:
    """Returns the text to put before the first of the paths that exists."""
    for path in filter(None, paths):
        if os.path.exists(os.path.expanduser(path)):
            break
        if os.path.exists(folder / path):
            return f"{folder.resolve()}{_SEPARATOR}"
    return ""
