"""Compares the values that must be equal at all sites, and names those that differ."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from ccl_jax.sites._transport import frames, labels

# About a thousand times the rounding error of float32.
_TOLERANCE = 1e-4

_MAX_SHOWN = 30
_MAX_SHOWN_COLUMNS = 10

_COLUMN_ADVICE = (
    "Columns are matched by position, so select the same ones in the same order everywhere, for example "
    "with table[columns]. If only their names differ, rename them."
)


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
    return _joined(phrases)


def describe_sites(settings: Mapping[str, Mapping[str, Any]]) -> str | None:
    """Returns an error message on all differences between the sites' settings; None if there are none.

    Sites run the same code, so a site omits a key only on purpose, for example if its data have no
    names for their columns. Each key is compared among the sites that have it.
    """
    sites = sorted(settings)
    causes: list[str] = []
    effects: list[str] = []
    sentences: list[str] = []
    for key in dict.fromkeys(key for site in sites for key in settings[site]):
        values = {site: settings[site][key] for site in sites if key in settings[site]}
        if key.startswith(labels.COLUMNS):
            name, pairs = (
                key.removeprefix(labels.COLUMNS),
                itertools.combinations(values.items(), 2),
            )
            problems = (_describe_sent_columns(name, *one, *other) for one, other in pairs)
            sentences += itertools.islice(filter(None, problems), 1)
        elif len(parties := _parties(values)) > 1:
            phrase = _describe_parties(labels.of(key), parties)
            (effects if key.startswith(labels.DERIVED) else causes).append(phrase)
    if phrases := causes or effects:
        sentences.append(
            f"The sites differ: {_joined(phrases)}. Start all sites with the same settings, code, site "
            "file and versions."
        )
    return frames.printable(" ".join(sentences), 4000) or None


def _parties(values: Mapping[str, Any]) -> list[tuple[Any, list[str]]]:
    """Returns each distinct value with the sites that have it."""
    parties: list[tuple[Any, list[str]]] = []
    for site, value in values.items():
        sites = next((sites for known, sites in parties if _are_equal(known, value)), None)
        if sites is None:
            parties.append((value, [site]))
        else:
            sites.append(site)
    return parties


def _describe_parties(name: str, parties: Sequence[tuple[Any, list[str]]]) -> str:
    places = [f"at {', '.join(sites)}" for _, sites in parties]
    if any(_is_fingerprint(value) for value, _ in parties):
        return f"{name} is not the same {places[0]} as {' or '.join(places[1:])}"
    pairs = zip(parties, places, strict=True)
    return f"{name} is " + " and ".join(f"{value!r:.200} {place}" for (value, _), place in pairs)


def _joined(phrases: list[str]) -> str:
    omitted = len(phrases) - _MAX_SHOWN
    return "; ".join(phrases[:_MAX_SHOWN] + [f"and {omitted} more"] * (omitted > 0))


def describe_columns(
    name: str, here: str, own: Sequence[str], there: str, other: Sequence[str]
) -> str | None:
    """Returns an error message if an array has other columns in two places, such as "at oslo"."""
    are_numbered = {all(column.isdecimal() for column in columns) for columns in (own, other)}
    if list(own) == list(other) or len(are_numbered) == 2:  # A table without a header has no names.
        return None
    phrases = []
    for where, columns, absent in ((here, own, set(other)), (there, other, set(own))):
        if extra := [column for column in columns if column not in absent]:
            phrases.append(f"{_listed(extra)} only {where}")
    problem = f"differ: there are {', and '.join(phrases)}"
    if not phrases:
        pairs = enumerate(itertools.zip_longest(own, other))
        first = next(number for number, (x, y) in pairs if x != y)
        start = first if max(len(own), len(other)) > _MAX_SHOWN_COLUMNS else 0
        problem = (
            f"are in another order{f' from column {start} on' if start else ''}: "
            f"{_listed(own[start:])} {here}, but {_listed(other[start:])} {there}"
        )
    return f"The columns of {name} {problem}. {_COLUMN_ADVICE}"


def _describe_sent_columns(name: str, here: str, own: Any, there: str, other: Any) -> str | None:
    for value in (own, other):
        has_fields = frames.has_fields(value, {"checksum": str, "names": list})
        if not has_fields or not all(type(column) is str for column in value["names"]):
            return f"The names of the columns of {name} are invalid. Use the same version at all sites."
    if own["names"] and other["names"]:
        return describe_columns(name, f"at {here}", own["names"], f"at {there}", other["names"])
    if own["checksum"] == other["checksum"]:
        return None
    return f"The columns of {name} differ between {here} and {there}. {_COLUMN_ADVICE}"


def _listed(columns: Sequence[str]) -> str:
    shown = str([frames.printable(column, 60) for column in columns[:_MAX_SHOWN_COLUMNS]])
    omitted = len(columns) - _MAX_SHOWN_COLUMNS
    return f"{shown} and {omitted:,} more" if omitted > 0 else shown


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
