"""Compares the values that must be equal at all sites, and names those that differ."""

from collections.abc import Mapping, Sequence
from typing import Any

from ccl_jax.sites._transport import frames

# About a thousand times the rounding error of float32.
_TOLERANCE = 1e-4

_MAX_SHOWN = 6


def fingerprint(checksum: str, numbers: Sequence[float]) -> dict[str, Any]:
    """Returns a value whose checksum must be equal, and whose numbers may differ by rounding."""
    return {"checksum": checksum, "numbers": list(numbers)}


def differences(here: str, own: Mapping[str, Any], there: str, other: Mapping[str, Any]) -> str:
    """Lists the values that both sides have and that differ; `here` is a phrase like "at oslo"."""
    phrases = []
    for name, value in own.items():
        theirs = other.get(name, value)
        if _is_fingerprint(value) and _is_fingerprint(theirs):
            if not _are_close(value, theirs):
                phrases.append(f"{name} is not the same {here} as {there}")
        elif theirs != value:
            shown = frames.printable(repr(theirs), 200)
            phrases.append(f"{name} is {value!r:.200} {here} and {shown} {there}")
    if len(phrases) > _MAX_SHOWN:
        phrases[_MAX_SHOWN:] = [f"and {len(phrases) - _MAX_SHOWN} more"]
    return "; ".join(phrases)


def describe_difference(
    here: str, own: Mapping[str, Any], there: str, other: Mapping[str, Any]
) -> str | None:
    """Returns an error message on the `differences` between two sites, or None if there are none."""
    if not (listed := differences(f"at {here}", own, f"at {there}", other)):
        return None
    return (
        f"The sites differ: {listed}. Start all sites with the same settings, code, site file and "
        "versions."
    )


def _is_fingerprint(value: Any) -> bool:
    has_fields = frames.has_fields(value, {"checksum": str, "numbers": list})
    return has_fields and all(type(number) is float for number in value["numbers"])


def _are_close(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    if one["checksum"] != other["checksum"] or len(one["numbers"]) != len(other["numbers"]):
        return False
    pairs = zip(one["numbers"], other["numbers"], strict=True)
    return all(abs(x - y) <= _TOLERANCE for x, y in pairs)
