"""Checks that the classes of several sites fit together."""

import collections
import itertools
from collections.abc import Mapping, Sequence

from ccl_jax.data.sets import spelling

_MOST_LISTED = 5


def check_spellings(classes_by_site: Mapping[str, Sequence[str]]) -> None:
    """Raises ValueError if sites spell one class in different ways, such as "Dark red" and "dark_red".

    Names that occur together at one site are different classes, for example the letters a and A.
    """
    conflicts = []
    for spellings in _similar_names(classes_by_site):
        if not set.intersection(*map(set, spellings.values())):
            described = [f"{name!r} at {sites[0]}" for name, sites in spellings.items()]
            conflicts.append(" and ".join(described))
    if conflicts:
        raise ValueError(
            f"Class names differ only in case, spaces or underscores: {'; '.join(conflicts)}. Use the "
            "same name at all sites."
        )


def notes(classes_by_site: Mapping[str, Sequence[str]]) -> list[str]:
    """Returns warnings about similar class names, and about sites with no class in common."""
    lines = [
        f"The classes {' and '.join(map(repr, spellings))} differ only in case, spaces or underscores. "
        "They are trained as separate classes; rename them if they are the same."
        for spellings in _similar_names(classes_by_site)
    ]
    disjoint = [
        f"{one} and {other}"
        for one, other in itertools.combinations(classes_by_site, 2)
        if not set(classes_by_site[one]) & set(classes_by_site[other])
    ]
    if disjoint:
        more = len(disjoint) - _MOST_LISTED
        listed = "; ".join(disjoint[:_MOST_LISTED]) + (
            f"; and {more} more pairs" if more > 0 else ""
        )
        lines.append(
            f"These sites have no class in common: {listed}. Classes are matched by name, so check that "
            "the sites use the same names."
        )
    return lines


def _similar_names(classes_by_site: Mapping[str, Sequence[str]]) -> list[dict[str, list[str]]]:
    """For each class with several spellings, the sites that use each spelling."""
    by_key: dict[str, dict[str, list[str]]] = collections.defaultdict(dict)
    for site, names in classes_by_site.items():
        for name in names:
            key = spelling.key(name)
            by_key[key].setdefault(name, []).append(site)
    return [spellings for spellings in by_key.values() if len(spellings) > 1]
