"""Compares two records of inputs."""

import hashlib
import itertools
import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

Parts = dict[str, Any]
"""The checksums of one input, by the name of each part."""

Inputs = dict[str, Parts]

UNKNOWN = "-"
"""Stands for a word of a checksum that could not be computed. It equals any other word."""

DEFINITION = "definition"
"""The part that covers all of a user's code and constants that a component refers to."""

VALUES = "values"
"""The part that covers the numbers and texts that such code reads from closures and attributes."""

IN_SCRIPT = "script "
"""Begins these two checksums for a script or a notebook, where they are computed in another way."""

# For parts that are numbers: about a hundred times the rounding error of float32.
_TOLERANCE = 1e-5


class Change(NamedTuple):
    """A part of an input whose checksum differs. `now` is None if the part no longer exists."""

    name: str
    part: str
    before: Any
    now: Any

    def __str__(self) -> str:
        return f"{self.part} of {self.name}"

    @property
    def is_built_in(self) -> bool:
        """Whether the change is in the code of ccl_jax."""
        return is_built_in(self.part)

    @property
    def is_edit(self) -> bool:
        """Whether a user's component has changed, and not only moved between a script and a module."""
        if self.part not in (DEFINITION, VALUES) or self.now is None:
            return False
        return self.before.startswith(IN_SCRIPT) == self.now.startswith(IN_SCRIPT)

    @property
    def is_users_file(self) -> bool:
        """Whether the change is in a file of the user's code."""
        return self.part.endswith(".py") and not self.is_built_in


def is_built_in(part: str) -> bool:
    """Whether the name of a part refers to the code of ccl_jax."""
    return part.startswith(("ccl_jax/", "ccl_jax "))


def changes(
    recorded: Mapping[str, Parts],
    now: Mapping[str, Parts],
    equivalents: Mapping[str, str] | None = None,
) -> list[Change]:
    """Returns the recorded parts that differ now.

    An input that only one record has is skipped, and so is a part that was not recorded.

    Args:
      recorded: The earlier record.
      now: The later record.
      equivalents: Translates checksums that earlier formats computed in another way.
    """
    found = []
    for name in sorted(recorded.keys() & now.keys()):
        parts = translate(now[name], equivalents or {})
        for part, before in translate(recorded[name], equivalents or {}).items():
            if part in parts:
                is_same = _is_same(before, parts[part])
            else:
                # A user may rename a file. A module of ccl_jax drops out only if its importer changes.
                is_same = before in parts.values() or part.startswith("ccl_jax/")
            if not is_same:
                found.append(Change(name, part, before, parts.get(part)))
    return found


def describe(found: Iterable[Change]) -> str:
    """Lists changes for a message. A changed definition is named only if no file explains it."""
    found = list(found)
    explained = {change.name for change in found if change.part != DEFINITION}
    shown = [x for x in found if x.part != DEFINITION or x.name not in explained]
    return "; ".join(dict.fromkeys(map(str, shown)))


def translate(parts: Parts, equivalents: Mapping[str, str]) -> Parts:
    """Replaces the checksums that have an equivalent."""
    return {part: equivalents.get(str(checksum), checksum) for part, checksum in parts.items()}


def digest(value: Any) -> str:
    """Returns a short checksum of a JSON value."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]


def _is_same(before: Any, now: Any) -> bool:
    if isinstance(before, list):
        return len(before) == len(now) and np.allclose(before, now, rtol=0, atol=_TOLERANCE)
    words = itertools.zip_longest(before.split(), now.split())
    return all(x == y or UNKNOWN in (x, y) for x, y in words)
