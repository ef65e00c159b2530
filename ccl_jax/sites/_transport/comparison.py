"""Compares the values that must be equal at all sites, and names those that differ."""

from collections.abc import Mapping, Sequence
from typing import Any

from ccl_jax.sites._transport import frames, labels

# About a thousand times the rounding error of float32.
_TOLERANCE = 1e-4

_MAX_SHOWN = 6


def fingerprint(checksum: str, numbers: Sequence[float]) -> dict[str, Any]:
    """Returns a value whose checksum must be equal, and whose numbers may differ by rounding."""
    return {"checksum": checksum, "numbers": list(numbers)}


def differing_keys(own: Mapping[str, Any], other: Mapping[str, Any]) -> list[str]:
    """Returns the keys whose values differ, and then the keys that only one side has."""
    unequal = [key for key in own if key in other and not _are_equal(own[key], other[key])]
    return unequal + sorted(own.keys() ^ other.keys())


def differences(here: str, own: Mapping[str, Any], there: str, other: Mapping[str, Any]) -> str:
    """Describes the `differing_keys`; `here` is a phrase like "at oslo"."""
    phrases = []
    for key in differing_keys(own, other):
        name = labels.of(key)
        if key not in own or key not in other:
            phrases.append(f"{name} is missing {there if key in own else here}")
        elif _is_fingerprint(own[key]) and _is_fingerprint(other[key]):
            phrases.append(f"{name} is not the same {here} as {there}")
        else:
            shown = frames.printable(repr(other[key]), 200)
            phrases.append(f"{name} is {own[key]!r:.200} {here} and {shown} {there}")
    if len(phrases) > _MAX_SHOWN:
        phrases[_MAX_SHOWN:] = [f"and {len(phrases) - _MAX_SHOWN} more"]
    return "; ".join(phrases)


def describe_difference(
    here: str, own: Mapping[str, Any], there: str, other: Mapping[str, Any]
) -> str | None:
    """Returns an error message on the `differences` between two sites, or None if there are none.

    Sites run the same code, so a site omits a key only on purpose, for example if it has yet to choose
    the value. Such keys are not compared.
    """
    own = {key: value for key, value in own.items() if key in other}
    other = {key: other[key] for key in own}
    if not (listed := differences(f"at {here}", own, f"at {there}", other)):
        return None
    return (
        f"The sites differ: {listed}. Start all sites with the same settings, code, site file and "
        "versions."
    )


def _is_fingerprint(value: Any) -> bool:
    has_fields = frames.has_fields(value, {"checksum": str, "numbers": list})
    return has_fields and all(type(number) is float for number in value["numbers"])


def _are_equal(one: Any, other: Any) -> bool:
    if not (_is_fingerprint(one) and _is_fingerprint(other)):
        return one == other
    if one["checksum"] != other["checksum"] or len(one["numbers"]) != len(other["numbers"]):
        return False
    pairs = zip(one["numbers"], other["numbers"], strict=True)
    return all(abs(x - y) <= _TOLERANCE for x, y in pairs)
