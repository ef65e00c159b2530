"""Recognises cells that hold several labels, such as `Effusion|Mass`."""

import re
from collections.abc import Collection

from ccl_jax.data.sets import spelling


def certain(labels: Collection[str]) -> str | None:
    """Returns a cell that clearly combines classes, or None."""
    classes = set(map(spelling.key, labels))
    for label in sorted(labels):
        parts = _parts(label, "[|;,]")
        # Commas also occur in single names, such as "carcinoma, ductal" next to "carcinoma".
        if (parts and parts <= classes) or _parts(label, "[|;]") & classes:
            return label
    return None


def suspected(labels: Collection[str]) -> str | None:
    """Returns a cell that may combine classes, or None."""
    classes = set(map(spelling.key, labels))
    for label in sorted(labels):
        parts = _parts(label, r"[,/+&]|\band\b") or _parts(label, r"\s")
        is_list = label.startswith("[") and "," in label
        if (parts and parts <= classes) or _parts(label, "[|;]") or is_list:
            return label
    return None


def _parts(label: str, separator: str) -> set[str]:
    """The spelling-independent parts of a cell; empty if it has only one."""
    parts = [part.strip() for part in re.split(separator, label) if part.strip()]
    return set(map(spelling.key, parts)) if len(parts) > 1 else set()
